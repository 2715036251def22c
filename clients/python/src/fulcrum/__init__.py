"""Client for Fulcrum, a distributed key-value store. Start with `connect`, or with `fulcrum.aio` for asyncio.

Each call names the errors that are special to it. `fulcrum.errors` has those that every call raises.
"""

from fulcrum import aio, errors
from fulcrum._codecs import BYTES, JSON, TEXT, Codec
from fulcrum._keys import Float, Key, Partition, decode_key, encode_key, partition
from fulcrum._keyspace import DELETE_KEY, DeleteKey
from fulcrum._results import Appended, Batch, Change, Counter, Deleted, Entry, HeldLock, Receipt, Row, Written
from fulcrum._scope import outside_transaction
from fulcrum._settings import Tls
from fulcrum._sync import Client, Keyspace, Lease, Lock, Mirror, Scan, Snapshot, Transaction, Watch, connect
from fulcrum._wire import BatchOptions, Condition, Range, ReadOptions, ScanOptions, SnapshotScanOptions, WriteOptions
from fulcrum.errors import (
    BatchError,
    CompactedError,
    ConditionFailedError,
    ConflictError,
    DecodeError,
    FulcrumError,
    InvalidError,
    LeaseLostError,
    TransactionAbortedError,
    UnavailableError,
    UnknownOutcomeError,
)

# The reference lists the names in this order.
# fmt: off
__all__ = [  # noqa: RUF022
    "aio", "errors", "connect", "Tls", "outside_transaction",
    "Client", "Keyspace", "Transaction", "Snapshot", "Scan", "Watch", "Mirror", "Lease", "Lock",
    "Key", "partition", "Partition", "Float", "encode_key", "decode_key", "Codec", "BYTES", "TEXT", "JSON",
    "ReadOptions", "BatchOptions", "Range", "ScanOptions", "SnapshotScanOptions",
    "Condition", "WriteOptions", "DELETE_KEY", "DeleteKey",
    "Row", "Entry", "Written", "Appended", "Counter", "Batch", "Deleted", "Change", "HeldLock", "Receipt",
    "FulcrumError", "InvalidError", "CompactedError", "UnavailableError", "UnknownOutcomeError",
    "TransactionAbortedError", "ConditionFailedError", "ConflictError", "DecodeError", "BatchError", "LeaseLostError",
]

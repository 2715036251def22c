"""Client for Fulcrum, a distributed key-value store. Start with `connect`, or with `fulcrum.aio` for asyncio."""

from fulcrum import aio
from fulcrum._config import Tls
from fulcrum._results import Batch, Change, Counter, Deleted, Entry, Receipt, Row, Written
from fulcrum._sync import Client, Keyspace, Lease, Lock, Scan, Transaction, Watch, connect
from fulcrum.errors import (
    AuthError,
    BatchError,
    CompactedError,
    ConditionFailedError,
    ConflictError,
    FulcrumError,
    HistoryLostError,
    InvalidError,
    LeaseLostError,
    LockTimeoutError,
    TransactionAbortedError,
    UnavailableError,
    UnknownOutcomeError,
)

__all__ = [
    "AuthError",
    "Batch",
    "BatchError",
    "Change",
    "Client",
    "CompactedError",
    "ConditionFailedError",
    "ConflictError",
    "Counter",
    "Deleted",
    "Entry",
    "FulcrumError",
    "HistoryLostError",
    "InvalidError",
    "Keyspace",
    "Lease",
    "LeaseLostError",
    "Lock",
    "LockTimeoutError",
    "Receipt",
    "Row",
    "Scan",
    "Tls",
    "Transaction",
    "TransactionAbortedError",
    "UnavailableError",
    "UnknownOutcomeError",
    "Watch",
    "Written",
    "aio",
    "connect",
]

"""Errors. The client has already repeated every attempt that was safe to repeat, until the timeout.

The documentation of each call names the errors that are special to it. Every call also raises:

- `TypeError` for an unknown option or an argument of the wrong type, and `InvalidError` for a wrong value. The client
  sends nothing then.
- `InvalidError` if the cluster rejects the request, for example with `UNKNOWN_KEYSPACE` or `PERMISSION_DENIED`.
"""

from collections.abc import Sequence
from typing import Any

from fulcrum.v1 import kv_pb2 as _kv, transactions_pb2 as _txn, types_pb2 as _pb


class FulcrumError(Exception):
    """Base class of all errors of this package."""

    code: str = "FAILED"
    """Stable name of the error, as in the API reference. For example `UNKNOWN_KEYSPACE`."""
    nothing_applied: bool = True
    """Whether it is certain that the request changed nothing."""
    details: _pb.Error | None = None
    """The server's description, if a server rejected the request."""

    def __init__(self, message: str, **fields: object) -> None:
        super().__init__(message)
        vars(self).update(fields)


class InvalidError(FulcrumError):
    """The same request would fail again, except after `HISTORY_LOST` and `NOT_WHOLE`. `code` gives the reason."""

    code = "INVALID"


class CompactedError(InvalidError):
    """The changes that a watch needs are no longer stored. Start a new watch with `include_current`."""


class UnavailableError(FulcrumError):
    """The cluster could not serve the request, or a lock was not free, before the timeout. A retry is safe."""

    code = "UNREACHABLE"


class UnknownOutcomeError(FulcrumError):
    """The request may have been applied. Before a retry, call `Client.outcome`, or read the key."""

    code = "UNKNOWN"
    nothing_applied = False
    appended_keys: Sequence[bytes] = ()
    """The keys of the request's appends, after `Client.outcome` has returned true."""
    _commit: _txn.CommitRequest | None = None
    _write: _kv.GetOutcomeRequest | None = None
    _sessions: Any = ()


class TransactionAbortedError(FulcrumError):
    """Every attempt of a transaction or update was aborted until the timeout."""

    code = "ABORTED"


class ConditionFailedError(FulcrumError):
    """A condition, or a bound of an increment, does not hold for `key`."""

    code = "CONDITION_FAILED"
    keyspace: str
    key: bytes
    current_version: int | None
    """The version of the key, or `None` if it has no value."""
    expires_at_ms: int | None = None
    """If a bound has refused `Keyspace.increment`: the expiry of the counter, as in `Counter`."""


class ConflictError(FulcrumError):
    """A key of a `leaderless` keyspace has siblings: several values that were written concurrently."""

    code = "CONFLICT"


class DecodeError(FulcrumError):
    """The codec of the handle cannot decode the value of `key`. The exception of the codec is the cause."""

    code = "CODEC"
    key: bytes


class BatchError(FulcrumError):
    """Some writes of a batch failed, or their conditions did not hold. All other writes were applied.

    `append_many` instead stops at its first failure. `errors` then has that failure under the prefix.
    """

    code = "BATCH"
    errors: dict[bytes, FulcrumError]
    """The error of each key that failed."""
    appended_keys: Sequence[bytes] = ()
    """The keys of the first values, which `append_many` has appended before the failure."""


class LeaseLostError(FulcrumError):
    """The lease or lock has expired or was replaced. Another client may hold its keys."""

    code = "LEASE_LOST"

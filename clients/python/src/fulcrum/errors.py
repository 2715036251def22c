"""Errors. The client has already repeated every attempt that was safe to repeat, until the timeout."""

from typing import TYPE_CHECKING

from fulcrum.v1 import kv_pb2 as kv
from fulcrum.v1 import transactions_pb2 as txn
from fulcrum.v1 import types_pb2 as pb

if TYPE_CHECKING:
    from fulcrum._results import Entry


class FulcrumError(Exception):
    """Base class of all errors of this package."""

    code: str = "FAILED"
    """Stable name of the error, as in the API reference. For example `UNKNOWN_KEYSPACE`."""
    nothing_applied: bool = True
    """Whether it is certain that the request changed nothing."""
    details: pb.Error | None = None
    """The server's description, if a server rejected the request."""

    def __init__(self, message: str, code: str | None = None) -> None:
        super().__init__(message)
        self.code = code or self.code


class InvalidError(FulcrumError):
    """The request is wrong. A retry fails again."""

    code = "INVALID"


class AuthError(FulcrumError):
    """The token is missing or invalid, or lacks a right."""


class UnavailableError(FulcrumError):
    """The cluster could not serve the request before the timeout. A retry is safe."""

    code = "UNREACHABLE"


class UnknownOutcomeError(FulcrumError):
    """The write or transaction may have been applied. Call `Client.outcome`, or read the key, before a retry."""

    code = "UNKNOWN"
    nothing_applied = False
    _lookup: kv.GetOutcomeRequest | txn.TransactionOutcomeRequest | None = None


class TransactionAbortedError(FulcrumError):
    """Every attempt of a transaction or update was aborted until the timeout."""

    code = "ABORTED"


class ConditionFailedError(FulcrumError):
    """A condition, or the lower bound of an increment, does not hold for `key`."""

    code = "CONDITION_FAILED"
    keyspace: str
    key: bytes
    current_version: int | None
    """The version of the key, or `None` if it has no value."""


class ConflictError(FulcrumError):
    """A key of a `leaderless` keyspace has siblings: several values that were written concurrently."""

    code = "CONFLICT"
    entry: "Entry | None" = None
    """The siblings and their context, if `get` raised the error."""


class BatchError(FulcrumError):
    """Some writes of a batch failed. All other writes were applied."""

    code = "BATCH"
    nothing_applied = False
    errors: dict[bytes, FulcrumError]
    """The error of each key that failed."""


class LeaseLostError(FulcrumError):
    """The lease or lock has expired or was replaced. Another client may hold its keys."""

    code = "LEASE_LOST"


class LockTimeoutError(FulcrumError):
    """The lock was not acquired before the timeout."""

    code = "LOCK_TIMEOUT"


class HistoryLostError(FulcrumError):
    """A failover of an `async` keyspace lost writes that this client has seen. Later calls work again."""


class CompactedError(FulcrumError):
    """The changes that a watch needs are no longer stored. Start a new watch with `include_current`."""


_BY_CODE = {
    "UNAUTHENTICATED": AuthError,
    "PERMISSION_DENIED": AuthError,
    "HISTORY_LOST": HistoryLostError,
    "COMPACTED": CompactedError,
    "ABORTED": TransactionAbortedError,
}
_BY_ACTION = {
    pb.ERROR_ACTION_REDIRECT: UnavailableError,
    pb.ERROR_ACTION_RETRY: UnavailableError,
    pb.ERROR_ACTION_FIX_REQUEST: InvalidError,
    pb.ERROR_ACTION_OPERATOR: FulcrumError,
}


def from_wire(details: pb.Error) -> FulcrumError:
    kind = _BY_CODE.get(details.code) or _BY_ACTION.get(details.action, UnknownOutcomeError)
    error = kind(details.message, details.code)
    error.details = details
    return error


def condition_failed(keyspace: str, key: bytes, current_version: int | None) -> ConditionFailedError:
    error = ConditionFailedError(f"the condition on {key!r} in '{keyspace}' does not hold; nothing was applied")
    error.keyspace, error.key, error.current_version = keyspace, key, current_version
    return error


def conflict(key: bytes, siblings: int) -> ConflictError:
    return ConflictError(f"{key!r} has {siblings} siblings; read them with `siblings`, or merge them with `update`")

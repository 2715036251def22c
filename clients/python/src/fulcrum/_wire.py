"""The methods of the gRPC API, the options of calls, and the conversion of options and errors."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Generic, Literal, TypedDict, TypeVar

from google.protobuf.message import Message

from fulcrum import errors
from fulcrum.errors import InvalidError
from fulcrum.v1 import admin_pb2 as admin, kv_pb2 as kv, transactions_pb2 as txn, types_pb2 as pb

R = TypeVar("R", bound=Message)
Data = str | bytes
"""A key or value. Text is encoded as UTF-8."""
Seconds = float | None
"""A time. `None` selects the default."""
Level = Literal["linearizable", "session", "eventual"]
BATCH_MAX = 1024


@dataclass(frozen=True, eq=False)
class Method(Generic[R]):
    name: str
    response: type[R]
    pipeline: "Method[kv.PipelineResponse] | Method[txn.TransactionPipelineResponse] | None" = None
    field: str = ""
    """The field of the request in a message of the pipeline."""


KV_PIPELINE = Method("Kv/Pipeline", kv.PipelineResponse)
OPEN_SESSION = Method("Kv/OpenSession", kv.OpenSessionResponse)
GET = Method("Kv/Get", kv.GetResponse, KV_PIPELINE, "get")
PUT = Method("Kv/Put", kv.WriteResponse, KV_PIPELINE, "put")
DELETE = Method("Kv/Delete", kv.WriteResponse, KV_PIPELINE, "delete")
INCREMENT = Method("Kv/Increment", kv.WriteResponse, KV_PIPELINE, "increment")
BATCH_GET = Method("Kv/BatchGet", kv.BatchGetResponse, KV_PIPELINE, "batch_get")
BATCH_WRITE = Method("Kv/BatchWrite", kv.BatchWriteResponse, KV_PIPELINE, "batch_write")
SCAN = Method("Kv/Scan", kv.ScanPage)
DELETE_RANGE = Method("Kv/DeleteRange", kv.DeleteRangeProgress)
AWAIT_LOCK = Method("Kv/AwaitLock", kv.AwaitLockResponse)
WATCH = Method("Kv/Watch", kv.WatchResponse)

TRANSACTION_PIPELINE = Method("Transactions/Pipeline", txn.TransactionPipelineResponse)
READ = Method("Transactions/Read", txn.TransactionReadResponse, TRANSACTION_PIPELINE, "read")
COMMIT = Method("Transactions/Commit", txn.CommitResponse, TRANSACTION_PIPELINE, "commit")
TRANSACTION_OUTCOME = Method("Transactions/GetOutcome", txn.TransactionOutcomeResponse)

CREATE_KEYSPACE = Method("Admin/CreateKeyspace", admin.Keyspace)
GET_KEYSPACE = Method("Admin/GetKeyspace", admin.Keyspace)
DROP_KEYSPACE = Method("Admin/DropKeyspace", admin.DropKeyspaceResponse)


class ReadOptions(TypedDict, total=False):
    level: Level
    """The consistency level. Default: that of the keyspace."""
    max_stale: float
    """Selects the level `bounded`: the value is at most this many seconds stale."""
    accept: Sequence[Level | float]
    """Weaker levels or staleness bounds for when the level cannot arrive in time, best first."""
    within: float
    """With `accept`: the read gets the strongest level that can arrive in this many seconds. Default: `timeout`."""
    timeout: float
    """Seconds for the call with all its retries, or for each page of a scan."""


class Range(TypedDict, total=False):
    start: Data
    """The first key."""
    end: Data
    """The end of the range, which is excluded."""
    reverse: bool
    limit: int | None
    """Maximum number of keys."""


class ScanOptions(Range, ReadOptions, total=False):
    keys_only: bool
    """Returns empty values."""


class Condition(TypedDict, total=False):
    """At most one condition. If it does not hold, the call raises `ConditionFailedError`."""

    if_absent: bool
    if_exists: bool
    if_version: int
    if_value: Data


class WriteOptions(Condition, total=False):
    context: bytes
    """`leaderless`: replaces only the values of the read that returned this causal context."""
    blind: bool
    """`leaderless`: sends no context. A put then adds a sibling, and a delete removes nothing."""
    timeout: float
    """Seconds for the call with all its retries."""


def to_bytes(data: Data) -> bytes:
    if isinstance(data, bytes):
        return data
    if isinstance(data, str):
        return data.encode()
    raise TypeError(f"keys and values must be str or bytes, not {type(data).__name__}")


def ttl_ms(ttl: Seconds) -> int:
    if ttl is not None and ttl <= 0:
        raise InvalidError(f"the time to live is {ttl} s; the write was not sent; use a positive time or None")
    return math.ceil((ttl or 0) * 1000)


def check_names(options: Mapping[str, object], allowed: frozenset[str]) -> None:
    """A misspelled condition must not turn into an unconditional write."""
    if unknown := options.keys() - allowed:
        raise TypeError(f"unknown options: {', '.join(sorted(unknown))}")


def bounds(options: Range) -> tuple[bytes, bytes, bool]:
    return to_bytes(options.get("start", b"")), to_bytes(options.get("end", b"")), options.get("reverse", False)


def condition(options: Condition) -> pb.Condition | None:
    conditions = []
    if options.get("if_absent"):
        conditions.append(pb.Condition(absent={}))
    if options.get("if_exists"):
        conditions.append(pb.Condition(exists={}))
    if "if_version" in options:
        conditions.append(pb.Condition(version=int(options["if_version"])))
    if "if_value" in options:
        conditions.append(pb.Condition(value=to_bytes(options["if_value"])))

    if len(conditions) > 1:
        raise InvalidError("a write has at most one condition; it was not sent; use a transaction")
    return conditions[0] if conditions else None


def within_us(seconds: float | None) -> int:
    if seconds is None:
        return 0
    if not 0 < seconds < 1e9:
        raise InvalidError(f"`within` is {seconds}; the read was not sent; pass a positive number of seconds")
    return max(1, round(seconds * 1e6))


def consistency(level: Level | float) -> pb.Consistency:
    if not isinstance(level, str):
        return pb.Consistency(bounded_ms=int(level * 1000))
    if level not in _LEVELS:
        raise InvalidError(f"'{level}' is not a level; use linearizable, session, eventual, or `max_stale`")
    return _LEVELS[level]


_LEVELS = {
    "linearizable": pb.Consistency(linearizable={}),
    "session": pb.Consistency(session={}),
    "eventual": pb.Consistency(eventual={}),
}
_ERRORS: dict[str | int, type[errors.FulcrumError]] = {
    "COMPACTED": errors.CompactedError,
    "ABORTED": errors.TransactionAbortedError,
    pb.ERROR_ACTION_REDIRECT: errors.UnavailableError,
    pb.ERROR_ACTION_RETRY: errors.UnavailableError,
    pb.ERROR_ACTION_FIX_REQUEST: InvalidError,
    pb.ERROR_ACTION_OPERATOR: errors.FulcrumError,
}


def error_of(details: pb.Error) -> errors.FulcrumError:
    kind = _ERRORS.get(details.code) or _ERRORS.get(details.action, errors.UnknownOutcomeError)
    return kind(details.message, code=details.code, details=details)


def condition_failed(keyspace: str, key: bytes, version: int) -> errors.ConditionFailedError:
    reason = f"the condition on {key!r} in '{keyspace}' does not hold; nothing was applied"
    return errors.ConditionFailedError(reason, keyspace=keyspace, key=key, current_version=version or None)

"""The methods of the gRPC API, the options of calls, and the conversion of options and errors."""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Literal, TypedDict, TypeVar

from google.protobuf.message import Message

from fulcrum import errors
from fulcrum._keys import Key, encode_key, shown
from fulcrum.errors import InvalidError
from fulcrum.v1 import admin_pb2 as admin, kv_pb2 as kv, transactions_pb2 as txn, types_pb2 as pb

R = TypeVar("R", bound=Message)
Data = str | bytes
"""A value of a handle without a codec. Text is encoded as UTF-8."""
Duration = float | timedelta
"""A number of seconds, or a `timedelta`."""
Seconds = Duration | None
"""A duration. `None` selects the default."""
Level = Literal["linearizable", "session", "eventual"]
BATCH_MAX = 1024
# nginx accepts 1 MiB in all requests of a call.
CALL_BYTES_MAX = 900 << 10
# About 3,000 years.
SECONDS_MAX = 1e11


@dataclass(frozen=True, eq=False)
class Method[R: Message]:
    name: str
    response: type[R]
    pipeline: Method[kv.PipelineResponse] | Method[txn.TransactionPipelineResponse] | None = None
    field: str = ""
    """The field of the request in a message of the pipeline."""

    @property
    def path(self) -> str:
        return f"/fulcrum.v1.{self.name}"


KV_PIPELINE = Method("Kv/Pipeline", kv.PipelineResponse)
OPEN_SESSION = Method("Kv/OpenSession", kv.OpenSessionResponse)
GET = Method("Kv/Get", kv.GetResponse, KV_PIPELINE, "get")
PUT = Method("Kv/Put", kv.WriteResponse, KV_PIPELINE, "put")
DELETE = Method("Kv/Delete", kv.WriteResponse, KV_PIPELINE, "delete")
INCREMENT = Method("Kv/Increment", kv.WriteResponse, KV_PIPELINE, "increment")
APPEND = Method("Kv/Append", kv.WriteResponse, KV_PIPELINE, "append")
BATCH_GET = Method("Kv/BatchGet", kv.BatchGetResponse, KV_PIPELINE, "batch_get")
BATCH_WRITE = Method("Kv/BatchWrite", kv.BatchWriteResponse, KV_PIPELINE, "batch_write")
SCAN = Method("Kv/Scan", kv.ScanPage, KV_PIPELINE, "scan")
DELETE_RANGE = Method("Kv/DeleteRange", kv.DeleteRangeProgress)
AWAIT_LOCK = Method("Kv/AwaitLock", kv.AwaitLockResponse)
WRITE_LOCK = Method("Kv/WriteLock", kv.WriteResponse, KV_PIPELINE, "write_lock")
GET_LOCK = Method("Kv/GetLock", kv.GetLockResponse)
LIST_LOCKS = Method("Kv/ListLocks", kv.ListLocksResponse)
GET_OUTCOME = Method("Kv/GetOutcome", kv.GetOutcomeResponse)
WATCH = Method("Kv/Watch", kv.WatchResponse)
MIRROR = Method("Kv/Mirror", kv.MirrorResponse)
BEGIN_SNAPSHOT = Method("Kv/BeginSnapshot", kv.BeginSnapshotResponse)
KEEP_SNAPSHOT = Method("Kv/KeepSnapshot", kv.KeepSnapshotResponse)
END_SNAPSHOT = Method("Kv/EndSnapshot", kv.EndSnapshotResponse)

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
    max_stale: Duration
    """Selects the level `bounded`: the value is at most this many seconds stale."""
    accept: Sequence[Level | Duration]
    """Weaker levels or staleness bounds for when the level cannot arrive in time, best first."""
    within: Duration
    """With `accept`: the read gets the strongest level that can arrive in this many seconds. Default: `timeout`."""
    timeout: Duration
    """Seconds for the call with all its retries, or for each page of a scan."""


class BatchOptions(ReadOptions, total=False):
    allow_torn: bool
    """Accepts parts of transactions. The read then needs no snapshot, and never fails with `NOT_WHOLE`."""


class Range(TypedDict, total=False):
    start: Key
    """The first key. Like `end`, it is a whole key that begins with the prefix."""
    end: Key
    """The end of the range, which is excluded."""
    after: Key | None
    """Continues after this key, in the direction of the scan. It never widens the range. `None` is the first page."""
    reverse: bool
    limit: int | None
    """Maximum number of keys."""


class ScanOptions(Range, BatchOptions, total=False):
    keys_only: bool
    """Returns empty values."""


class SnapshotScanOptions(Range, total=False):
    keys_only: bool
    """Returns empty values."""
    timeout: Duration
    """Seconds for each page with all its retries."""


class Condition(TypedDict, total=False):
    """At most one condition. If it does not hold, the call raises `ConditionFailedError`."""

    if_absent: bool
    if_exists: bool
    if_version: int
    if_value: Any
    """Compares the encoded bytes."""


class WriteOptions(Condition, total=False):
    context: bytes
    """`leaderless`: replaces only the values of the read that returned this causal context."""
    blind: bool
    """`leaderless`: sends no context. A put then adds a sibling, and a delete removes nothing."""
    timeout: Duration
    """Seconds for the call with all its retries."""


def seconds(name: str, value: Duration, *, may_be_zero: bool = False) -> float:
    """Checks a duration, and returns it in seconds. It can be infinite."""
    if isinstance(value, timedelta):
        value = value.total_seconds()
    if isinstance(value, bool) or not isinstance(value, (int, float)):
        raise TypeError(f"`{name}` must be a number of seconds or a timedelta, not {type(value).__name__}")
    if not (value > 0 or (may_be_zero and value == 0)):
        raise InvalidError(f"`{name}` is {value}; nothing was sent; pass a positive number of seconds")
    return value


def patience(timeout: Seconds) -> float:
    """Checks the timeout of a wait that raises no error at its end. As for `threading.Event`, it can be negative."""
    if timeout is None:
        return math.inf
    if isinstance(timeout, timedelta):
        timeout = timeout.total_seconds()
    return 0 if isinstance(timeout, int | float) and timeout <= 0 else seconds("timeout", timeout)


def integer(name: str, value: int, lowest: int = 0) -> int:
    if isinstance(value, bool) or not isinstance(value, int):
        raise TypeError(f"`{name}` must be an int, not {type(value).__name__}")
    if not lowest <= value < lowest + 2**64:
        raise InvalidError(f"`{name}` is {value}; nothing was sent; pass a 64-bit integer of at least {lowest}")
    return value


def flag(name: str, value: object) -> bool:
    if not isinstance(value, bool):
        raise TypeError(f"`{name}` must be True or False, not {type(value).__name__}")
    return value


def opaque(name: str, value: object) -> bytes:
    if not isinstance(value, bytes):
        raise TypeError(f"`{name}` must be the bytes that the client has returned, not {type(value).__name__}")
    return value


def ttl_ms(ttl: Seconds) -> int:
    if ttl is None:
        return 0
    ttl = seconds("ttl", ttl)
    if ttl > SECONDS_MAX:
        raise InvalidError(f"`ttl` is {ttl} s; nothing was sent; pass None for a value that never expires")
    return math.ceil(ttl * 1000)


def expiry(ttl: Seconds, keep_expiry: bool) -> dict[str, Any]:
    """Returns the fields of a put that decide its expiry."""
    if not flag("keep_expiry", keep_expiry):
        return {} if ttl is None else {"ttl_ms": ttl_ms(ttl)}
    if ttl is not None:
        raise InvalidError("`keep_expiry` contradicts `ttl`; nothing was written; pass only one of them")
    return {"keep_expiry": True}


def check_names(options: Mapping[str, object], allowed: frozenset[str]) -> None:
    """A misspelled condition must not turn into an unconditional write."""
    if unknown := options.keys() - allowed:
        raise TypeError(f"unknown options: {', '.join(sorted(unknown))}; expected {', '.join(sorted(allowed))}")


def bounds(prefix: bytes, options: Range) -> tuple[bytes, bytes, bool, int | None]:
    """Returns `start`, `end`, `reverse` and `limit`. The bounds leave out the keys up to `after`."""
    start = encode_key(options.get("start", b""))
    end = encode_key(options.get("end", b""))
    reverse = flag("reverse", options.get("reverse", False))
    limit = options.get("limit")

    last = options.get("after")
    if after := b"" if last is None else encode_key(last):
        if not after.startswith(prefix):
            outside = f"`after` is {shown(after)}, which lies outside the prefix {shown(prefix)}"
            raise InvalidError(f"{outside}; nothing was read; pass the whole `key` of the last row")
        # A key beyond the range leaves it empty.
        if reverse:
            end = min(max(after, start), end) if end else max(after, start)
        else:
            start = max(min(after + b"\0", end) if end else after + b"\0", start)
    return start, end, reverse, None if limit is None else integer("limit", limit)


def increment(by: int, ttl: Seconds, at_least: int | None, at_most: int | None) -> dict[str, Any]:
    """Returns the fields of an increment."""
    lower = None if at_least is None else integer("at_least", at_least, -(2**63))
    upper = None if at_most is None else integer("at_most", at_most, -(2**63))
    return {"by": integer("by", by, -(2**63)), "ttl_ms": ttl_ms(ttl), "at_least": lower, "at_most": upper}


def condition(options: Condition, encode: Callable[[Any], bytes]) -> pb.Condition | None:
    conditions = []
    if flag("if_absent", options.get("if_absent", False)):
        conditions.append(pb.Condition(absent={}))
    if flag("if_exists", options.get("if_exists", False)):
        conditions.append(pb.Condition(exists={}))
    if "if_version" in options:
        conditions.append(pb.Condition(version=integer("if_version", options["if_version"])))
    if "if_value" in options:
        conditions.append(pb.Condition(value=encode(options["if_value"])))

    if len(conditions) > 1:
        raise InvalidError("a write has at most one condition; it was not sent; use a transaction")
    return conditions[0] if conditions else None


def attach_conditions(
    writes: Sequence[pb.Write], conditions: Mapping[Any, Condition], encode: Callable[[Any], bytes]
) -> None:
    """A misspelled key or option must not leave a write unconditional."""
    if not (isinstance(conditions, Mapping) and all(isinstance(each, Mapping) for each in conditions.values())):
        raise TypeError("`conditions` must be a dict of keys and conditions, such as {key: {'if_absent': True}}")

    by_key = {write.key: write for write in writes}
    if len(by_key) < len(writes):
        raise InvalidError("a batch with conditions has one key in two forms; nothing was sent; use one form")
    for key, options in conditions.items():
        check_names(options, Condition.__optional_keys__)
        write = by_key.get(encode_key(key))
        if write is None:
            advice = "nothing was sent; give conditions only for keys of the batch"
            raise InvalidError(f"the batch does not write {key!r}, which has a condition; {advice}")
        if required := condition(options, encode):
            write.condition.CopyFrom(required)


def within_us(within: Seconds) -> int:
    return 0 if within is None else max(1, round(min(seconds("within", within), SECONDS_MAX) * 1e6))


def consistency(level: Level | Duration) -> pb.Consistency:
    if not isinstance(level, str):
        bound = min(seconds("max_stale", level, may_be_zero=True), SECONDS_MAX)
        return pb.Consistency(bounded_ms=int(bound * 1000))
    if level not in _LEVELS:
        raise InvalidError(f"'{level}' is not a level; use linearizable, session, eventual, or `max_stale` in seconds")
    return _LEVELS[level]


def batches(sizes: Sequence[int]) -> Iterator[slice]:
    """Divides items with these sizes in bytes into requests."""
    start = 0
    while start < len(sizes):
        end = min(start + BATCH_MAX, len(sizes))
        while end > start + 1 and sum(sizes[start:end]) > CALL_BYTES_MAX:
            end = (start + end) // 2
        yield slice(start, end)
        start = end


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


def condition_failed(keyspace: str, key: bytes, version: int, expires_at_ms: int = 0) -> errors.ConditionFailedError:
    reason = f"the condition on {shown(key)} in '{keyspace}' does not hold; nothing was applied"
    return errors.ConditionFailedError(
        reason, keyspace=keyspace, key=key, current_version=version or None, expires_at_ms=expires_at_ms or None
    )

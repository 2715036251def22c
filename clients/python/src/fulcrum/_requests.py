"""Options of calls, and their conversion to messages."""

import math
from collections.abc import Sequence
from typing import Literal, TypedDict

from fulcrum.errors import InvalidError
from fulcrum.v1 import kv_pb2 as kv
from fulcrum.v1 import types_pb2 as pb

Data = str | bytes
"""A key or value. Text is encoded as UTF-8."""
Level = Literal["linearizable", "session", "eventual"]


class ReadOptions(TypedDict, total=False):
    level: Level
    """The consistency level. Default: that of the keyspace."""
    max_stale: float
    """Selects the level `bounded`: the value is at most this many seconds stale."""
    accept: Sequence[Level | float]
    """Weaker levels or staleness bounds for when the level is unavailable, best first."""
    quorum: int
    """`leaderless`: the number of replicas that must answer."""
    timeout: float
    """Seconds for the call with all its retries, or for each page of a scan."""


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
    quorum: int
    """`leaderless`: the number of replicas that must store the write."""
    timeout: float
    """Seconds for the call with all its retries."""


def to_bytes(data: Data) -> bytes:
    if isinstance(data, bytes):
        return data
    if isinstance(data, str):
        return data.encode()
    raise TypeError(f"keys and values must be str or bytes, not {type(data).__name__}")


def ttl_ms(ttl: float | None) -> int:
    if ttl is not None and ttl <= 0:
        raise InvalidError(f"the time to live is {ttl} s; the write was not sent; use a positive time or None")
    return 0 if ttl is None else math.ceil(ttl * 1000)


def check_names(options: Condition | ReadOptions, allowed: frozenset[str]) -> None:
    """A misspelled condition must not turn into an unconditional write."""
    if not options.keys() <= allowed:
        raise TypeError(f"unknown options: {', '.join(sorted(options.keys() - allowed))}")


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


def read_options(options: ReadOptions) -> kv.ReadOptions:
    check_names(options, ReadOptions.__optional_keys__)
    if "level" in options and "max_stale" in options:
        raise InvalidError("a read has either `level` or `max_stale`; it was not sent; omit one")
    level = options.get("level", options.get("max_stale"))
    return kv.ReadOptions(
        consistency=None if level is None else _level(level),
        acceptable=[_level(weaker) for weaker in options.get("accept", ())],
        read_quorum=options.get("quorum"),
    )


def _level(level: Level | float) -> pb.Consistency:
    if not isinstance(level, str):
        return pb.Consistency(bounded_ms=int(level * 1000))
    if level not in ("linearizable", "session", "eventual"):
        raise InvalidError(f"'{level}' is not a level; use linearizable, session, eventual, or `max_stale`")
    message = pb.Consistency()
    getattr(message, level).SetInParent()
    return message

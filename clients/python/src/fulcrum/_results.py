"""Results of calls. They keep the messages of the response, and decode a field only when it is used."""

import copy
import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, TypeVar

from fulcrum._codecs import BYTES, Codec, V
from fulcrum._keys import decode_key, shown
from fulcrum.errors import ConflictError, DecodeError
from fulcrum.v1 import kv_pb2 as kv, types_pb2 as pb

T = TypeVar("T")


@dataclass(frozen=True)
class Receipt:
    """The guarantee that a response had, and its proof."""

    mode: str
    """The mode of the keyspace: `sync`, `async`, `raft`, `paxos` or `leaderless`."""
    asked: str | None
    """The requested level: `linearizable`, `bounded:500ms`, `session`, `eventual` or `snapshot`."""
    achieved: str | None
    """The level of the response. It differs from `asked` only if the read accepted a weaker level."""
    lowered: str | None
    """Why the read got a weaker level: `distance`, `silence` or `lag`."""
    staleness: float | None
    """Upper bound of the staleness of a read in seconds, or `None` if the replica could not prove one."""
    basis: str | None
    """The proof of `staleness`, for example `lease` or `mirror`."""
    replica: int
    """The shard-node that answered, or 0 for a mirror."""
    zone: str | None
    """The zone of that shard-node, if it has one."""
    acknowledged_by: list[int]
    """The shard-nodes that had stored the write."""
    durable: bool
    """Whether the write was on disk at each of these shard-nodes."""
    whole: bool
    """Whether a batch or a scan shows no part of a transaction. That holds only if all its receipts say so."""
    message: pb.Receipt = field(repr=False)
    """All fields of the API reference."""


def receipt_of(message: pb.Receipt, age: float | None = None) -> Receipt:
    """The reads of a mirror share one message. Each has its own `age`."""
    if age is not None:
        message = copy.deepcopy(message)
        message.staleness_us = math.ceil(max(age, 0) * 1e6)

    def name(level: pb.Consistency) -> str | None:
        return f"bounded:{level.bounded_ms}ms" if level.HasField("bounded_ms") else level.WhichOneof("level")

    return Receipt(
        mode=pb.Mode.Name(message.mode).removeprefix("MODE_").lower(),
        asked=name(message.asked),
        achieved=name(message.achieved),
        lowered=pb.LoweredBy.Name(message.lowered).removeprefix("LOWERED_BY_").lower() if message.lowered else None,
        staleness=message.staleness_us / 1e6 if message.HasField("staleness_us") else None,
        basis=pb.StalenessBasis.Name(message.basis).removeprefix("STALENESS_BASIS_").lower() if message.basis else None,
        replica=message.replica,
        zone=message.zone or None,
        acknowledged_by=list(message.acknowledged_by),
        durable=message.durable,
        whole=message.whole,
        message=message,
    )


def _decode(codec: Codec[V], key: bytes, data: bytes) -> V:
    try:
        return codec.decode(data)
    except Exception as error:
        reason = f"cannot decode the value of {shown(key)} ({type(error).__name__}: {error})"
        raise DecodeError(f"{reason}; read it with another codec, or replace it", key=key) from error


@dataclass(frozen=True)
class HeldLock[V = bytes]:
    """A lock that a client holds."""

    key: bytes
    """The name of the lock."""
    holder: str
    """Names the client, by default as `HOST:PID`."""
    token: int
    """The fencing token."""
    age: float
    """Seconds since the client has acquired the lock."""
    _data: bytes = field(repr=False)
    _codec: Codec[V] = field(repr=False, compare=False)

    @property
    def value(self) -> V | None:
        """The value, or `None` if it has no bytes. Raises `DecodeError` if the codec fails."""
        return _decode(self._codec, self.key, self._data) if self._data else None


def held_lock_of(message: kv.HeldLock, codec: Codec[V]) -> HeldLock[V]:
    return HeldLock(message.name, message.holder, message.token, message.age_ms / 1000, message.value, codec)


@dataclass(slots=True, repr=False)
class Row[V = bytes]:
    """A key with its value.

    In a `leaderless` keyspace, a key can have several values, called siblings. `value`, `version`, `expires_at_ms` and
    `written_at_ms` then raise `ConflictError`.
    """

    key: bytes
    _values: Sequence[pb.Value]
    _codec: Codec[Any] = field(compare=False)
    context: bytes = b""
    """In a `leaderless` keyspace, a write with this causal context replaces exactly these values."""
    _decoded: list[V] | None = field(default=None, compare=False)

    @property
    def parts(self) -> tuple[Any, ...]:
        """The parts of a tuple key. Raises `InvalidError` for any other key."""
        return decode_key(self.key)

    @property
    def value(self) -> V:
        """The value. Raises `ConflictError` if the key has siblings, and `DecodeError` if the codec fails."""
        values = self._values
        stored = values[0] if len(values) == 1 else self._only()
        if self._codec is BYTES:
            return stored.value  # type: ignore[return-value]
        if self._decoded is None:
            self._decoded = [_decode(self._codec, self.key, stored.value)]
        return self._decoded[0]

    @property
    def values(self) -> list[V]:
        """All values, oldest first. Raises `DecodeError` if the codec fails."""
        if self._decoded is None:
            self._decoded = [_decode(self._codec, self.key, stored.value) for stored in self._values]
        return list(self._decoded)

    @property
    def siblings(self) -> list[Row[V]]:
        """One row per value, oldest first. Their `context` covers all values."""
        return [Row(self.key, (stored,), self._codec, self.context) for stored in self._values]

    @property
    def version(self) -> int:
        """Grows with each write of the key. 0 in `leaderless` keyspaces, and for uncommitted writes."""
        return self._only().version

    @property
    def expires_at_ms(self) -> int | None:
        """The expiry in milliseconds since the Unix epoch, or `None` if the value has no time to live."""
        return self._only().expires_at_ms or None

    @property
    def written_at_ms(self) -> int | None:
        """`leaderless`: when a replica accepted the write, in milliseconds since the Unix epoch."""
        return self._only().written_at_ms or None

    def _only(self) -> pb.Value:
        if len(self._values) != 1:
            advice = "read them with `siblings`, or merge them with `update`"
            raise ConflictError(f"{shown(self.key)} has {len(self._values)} siblings; {advice}")
        return self._values[0]

    def __repr__(self) -> str:
        return f"{type(self).__name__}(key={shown(self.key)}, values={[one.value for one in self._values]})"


def values_of(found: kv.GetResponse | kv.ScanPage.Row) -> Sequence[pb.Value]:
    return (found.value,) if found.HasField("value") else tuple(found.siblings)


def rows_of(page: kv.ScanPage, codec: Codec[V]) -> Iterator[Row[V]]:
    """Creates each row on demand. Thousands at once would start the garbage collector again and again."""
    # Only a `leaderless` key can have siblings or a context. Each field that is read costs time.
    if page.receipts and page.receipts[0].mode != pb.MODE_LEADERLESS:
        return (Row(row.key, (row.value,), codec) for row in page.rows)
    return (Row(row.key, values_of(row), codec, row.context) for row in page.rows)


class _WithReceipt:
    _receipt: pb.Receipt
    _age: float | None = None

    @property
    def receipt(self) -> Receipt:
        """The receipt of the response."""
        return receipt_of(self._receipt, self._age)


class Entry(Row[V], _WithReceipt):
    """The result of reading one key."""


class Counter(int, _WithReceipt):
    """The value of a counter after an increment."""

    expires_at_ms: int | None = None
    """The expiry in milliseconds since the Unix epoch, or `None` if the counter has no time to live."""


@dataclass
class Written(_WithReceipt):
    """The result of a put or delete."""

    version: int
    """The version of the write. 0 in `leaderless` keyspaces."""
    existed: bool
    """Whether the key had a value before. Always false in `leaderless` keyspaces."""
    context: bytes
    """`leaderless`: the causal context for the next write of the key."""
    siblings: int
    """`leaderless`: the number of values that the key now has on the replica that accepted the write."""
    _receipt: pb.Receipt = field(repr=False)


@dataclass
class Appended(Written):
    """The result of an append."""

    key: bytes
    """The prefix, followed by the integer part that the group has chosen."""


class Batch(list[T]):
    """A list of results."""

    _age: float | None = None

    def __init__(self, items: Iterable[T] = (), receipts: Iterable[pb.Receipt] = ()) -> None:
        self += items
        self._receipts = list(receipts)

    @property
    def receipts(self) -> list[Receipt]:
        """The receipts of the groups that answered."""
        return [receipt_of(receipt, self._age) for receipt in self._receipts]


@dataclass(frozen=True)
class Deleted:
    """The result of a range delete. After a broken stream, the counts are lower bounds."""

    deleted: int
    skipped: int
    """Keys that remain because they were written during the call."""
    receipts: list[Receipt]
    """The receipts of the last page."""


@dataclass(slots=True, unsafe_hash=True)
class Change[V = bytes]:
    """An event of a watch. `current_complete` follows the last `current` value. Like `progress`, it has no key."""

    kind: Literal["current", "current_complete", "put", "deleted", "expired", "progress"]
    _codec: Codec[V] = field(compare=False, repr=False)
    group: int | None = None
    """The shard group that reported the event. Only the changes of one group are in order."""
    key: bytes = b""
    version: int = 0
    _data: bytes = b""
    expires_at_ms: int | None = None
    """The expiry of the value in milliseconds since the Unix epoch. The renewal of a lease extends it unreported."""
    time_ms: int | None = None
    """The group's time of a change, or of its `progress` if known, in milliseconds since the Unix epoch."""
    transaction: str | None = None
    """The id of the transaction that made the change. It is the same in all groups, and `None` for a plain write."""
    ends_entry: bool = False
    """Whether this is the last change of its log entry that the watch reports."""
    staleness: float | None = None
    """Upper bound of the staleness of `progress` in seconds, if the replica could prove one."""
    _decoded: tuple[V] | None = field(default=None, compare=False, repr=False)

    @property
    def parts(self) -> tuple[Any, ...]:
        """The parts of a tuple key, or `()` for an event without a key. Raises `InvalidError` for any other key."""
        return decode_key(self.key) if self.key else ()

    @property
    def value(self) -> V | Any:
        """The value of `current` and `put`. Other events have `None`, or `b""` without a codec.

        Raises `DecodeError` if the codec fails. The watch can continue.
        """
        if self.kind not in ("current", "put"):
            return b"" if self._codec is BYTES else None
        self._decoded = self._decoded or (_decode(self._codec, self.key, self._data),)
        return self._decoded[0]

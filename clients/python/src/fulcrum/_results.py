"""Results of calls. They keep the messages of the response, and decode a field only when it is used."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Literal, TypeVar

from fulcrum.errors import conflict
from fulcrum.v1 import kv_pb2 as kv
from fulcrum.v1 import types_pb2 as pb

T = TypeVar("T")


def _level(level: pb.Consistency) -> str | None:
    name = level.WhichOneof("level")
    return f"bounded:{level.bounded_ms}ms" if name == "bounded_ms" else name


class Receipt:
    """The guarantee that a response had, and its proof. `message` has all fields of the API reference."""

    __slots__ = ("message",)

    def __init__(self, message: pb.Receipt) -> None:
        self.message = message

    @property
    def mode(self) -> str:
        """The mode of the keyspace: `sync`, `async`, `raft`, `paxos` or `leaderless`."""
        return pb.Mode.Name(self.message.mode).removeprefix("MODE_").lower()

    @property
    def asked(self) -> str | None:
        """The requested level: `linearizable`, `bounded:500ms`, `session` or `eventual`."""
        return _level(self.message.asked)

    @property
    def achieved(self) -> str | None:
        """The level of the response. It differs from `asked` only if the read accepted a weaker level."""
        return _level(self.message.achieved)

    @property
    def staleness(self) -> float | None:
        """Upper bound of the staleness of a read in seconds, or `None` if the replica could not prove one."""
        return self.message.staleness_us / 1e6 if self.message.HasField("staleness_us") else None

    @property
    def basis(self) -> str | None:
        """The proof of `staleness`, for example `lease`."""
        name = pb.StalenessBasis.Name(self.message.basis)
        return name.removeprefix("STALENESS_BASIS_").lower() if self.message.basis else None

    @property
    def replica(self) -> int:
        """The shard-node that answered."""
        return self.message.replica

    @property
    def acknowledged_by(self) -> list[int]:
        """The shard-nodes that had stored the write."""
        return list(self.message.acknowledged_by)

    @property
    def durable(self) -> bool:
        """Whether the write was on disk at each of these shard-nodes."""
        return self.message.durable

    def __repr__(self) -> str:
        names = ("mode", "achieved", "staleness", "basis", "replica", "acknowledged_by", "durable")
        fields = ((name, getattr(self, name)) for name in names)
        shown = (f"{name}={value!r}" for name, value in fields if value or isinstance(value, float))
        return f"Receipt({', '.join(shown)})"


class Row:
    """A key with its value. In a `leaderless` keyspace, a key can have several values, called siblings."""

    __slots__ = ("_values", "context", "key")

    def __init__(self, key: bytes, values: Sequence[pb.Value], context: bytes = b"") -> None:
        self.key = key
        self._values = values
        self.context = context
        """In a `leaderless` keyspace, a write with this causal context replaces exactly these values."""

    @property
    def value(self) -> bytes:
        """The value. Raises `ConflictError` if the key has siblings."""
        return self._only().value

    @property
    def values(self) -> list[bytes]:
        """All values, oldest first."""
        return [value.value for value in self._values]

    @property
    def version(self) -> int:
        """Grows with each write of the key. 0 in `leaderless` keyspaces, and for uncommitted writes."""
        return self._only().version

    @property
    def expires_at_ms(self) -> int | None:
        """The expiry in milliseconds since the Unix epoch, or `None` if the value has no time to live."""
        return self._only().expires_at_ms or None

    def _only(self) -> pb.Value:
        if len(self._values) != 1:
            raise conflict(self.key, len(self._values))
        return self._values[0]

    def __repr__(self) -> str:
        return f"{type(self).__name__}(key={self.key!r}, values={self.values!r})"


class Entry(Row):
    """The result of reading one key."""

    __slots__ = ("receipt",)

    def __init__(self, key: bytes, response: kv.GetResponse) -> None:
        self.key = key
        self._values = (response.value,) if response.HasField("value") else tuple(response.siblings)
        self.context = response.context
        self.receipt = Receipt(response.receipt)


class Written:
    """The result of a put or delete."""

    __slots__ = ("_response",)

    def __init__(self, response: kv.WriteResponse) -> None:
        self._response = response

    @property
    def version(self) -> int:
        """The version of the write. 0 in `leaderless` keyspaces."""
        return self._response.outcome.applied.version

    @property
    def existed(self) -> bool:
        """Whether the key had a value before. Always false in `leaderless` keyspaces."""
        return self._response.outcome.applied.existed

    @property
    def receipt(self) -> Receipt:
        return Receipt(self._response.receipt)

    def __repr__(self) -> str:
        return f"Written(version={self.version}, existed={self.existed})"


class Counter(int):
    """The value of a counter after an increment."""

    receipt: Receipt


class Batch(list[T]):
    """A list of results, with the receipts of the groups that answered."""

    def __init__(self, items: Iterable[T], receipts: Iterable[pb.Receipt]) -> None:
        super().__init__(items)
        self.receipts = [Receipt(receipt) for receipt in receipts]


@dataclass(frozen=True, slots=True)
class Deleted:
    """The result of a range delete. After a router failure, the counts can lack the keys of some pages."""

    deleted: int
    skipped: int
    """Keys that remain because they were written during the call."""
    receipts: list[Receipt]
    """The receipts of the last page."""


@dataclass(frozen=True, slots=True)
class Change:
    """An event of a watch. `current_complete` follows the last `current` value, and has no key."""

    kind: Literal["current", "current_complete", "put", "deleted", "expired"]
    key: bytes = b""
    value: bytes = b""
    version: int = 0

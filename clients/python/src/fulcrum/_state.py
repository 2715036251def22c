"""What a client remembers between calls: its client id, and the session and causal contexts of each keyspace."""

from collections import OrderedDict

from fulcrum._runtime import now
from fulcrum.v1 import admin_pb2 as admin
from fulcrum.v1 import kv_pb2 as kv
from fulcrum.v1 import types_pb2 as pb

# Groups accept a client id for at least 30 minutes.
RENEW_ID_AFTER = 60.0
CONTEXT_BYTES_MAX = 8 << 20
CONTEXT_OVERHEAD_BYTES = 200


class ClientId:
    """A client id and its sequence numbers. Groups keep the outcomes of all writes from the lowest unfinished one."""

    def __init__(self, issued: kv.OpenSessionResponse) -> None:
        self.client = issued.client
        self._issued_at_ms = issued.issued_at_ms
        self._opened = now()
        self.renew_at = self._opened + RENEW_ID_AFTER
        self._last = self._low_water = 0
        self._unfinished: set[int] = set()

    def begin_write(self, key: pb.IdempotencyKey) -> int:
        """Fills `key` and returns its number. The number holds back the low-water mark until `finish_write`."""
        self._last = sequence = self._last + 1
        self._unfinished.add(sequence)
        while self._low_water not in self._unfinished:
            self._low_water += 1
        key.low_water = self._low_water
        key.client, key.issued_at_ms, key.sequence, key.tracked = self.client, self._issued_at_ms, sequence, True
        return sequence

    def finish_write(self, sequence: int) -> None:
        self._unfinished.discard(sequence)

    def begin_transaction(self) -> pb.TransactionId:
        self._last = sequence = self._last + 1
        begun_at_ms = self._issued_at_ms + int((now() - self._opened) * 1000)
        return pb.TransactionId(begun_at_ms=begun_at_ms, client=self.client, sequence=sequence)


class KeyspaceState:
    def __init__(self) -> None:
        self.mode: int | None = None
        """The mode in the last response. If it is `None`, the next call asks for it."""
        self.reads_in_session = False
        """Whether `session` is the default level."""
        self.has_all_receipts = True
        """If false, reads carry no session token, and the primaries serve them."""
        self._map_version = 0
        self._positions: dict[int, tuple[int, int]] = {}
        self._clocks: dict[int, dict[int, int]] = {}
        self._token: pb.SessionToken | None = None
        self._contexts: OrderedDict[bytes, bytes] = OrderedDict()
        self._context_bytes = 0

    def describe(self, options: admin.KeyspaceOptions) -> None:
        self.reads_in_session = options.default_consistency.HasField("session")
        self.mode = options.mode

    def observe(self, receipt: pb.Receipt) -> None:
        """Adds a receipt to the session."""
        group, position, map_version = receipt.group, (receipt.epoch, receipt.index), receipt.map_version
        if map_version > self._map_version:
            self._map_version, self._token = map_version, None
        if position > self._positions.get(group, (0, 0)):
            self._positions[group], self._token = position, None
        elif receipt.HasField("quorum"):
            clock = self._clocks.setdefault(group, {})
            for dot in receipt.quorum.clock:
                if dot.counter > clock.get(dot.actor, 0):
                    clock[dot.actor], self._token = dot.counter, None

    def forget_group(self, group: int) -> None:
        self._positions.pop(group, None)
        self._clocks.pop(group, None)
        self._token = None

    def token(self) -> pb.SessionToken | None:
        if not self.has_all_receipts:
            return None
        if self._token is None:
            token = pb.SessionToken(map_version=self._map_version)
            for group, (epoch, index) in self._positions.items():
                position = token.groups[group]
                position.epoch, position.index = epoch, index
            for group, clock in self._clocks.items():
                for actor, counter in clock.items():
                    token.clocks[group].dots.add(actor=actor, counter=counter)
            self._token = token
        return self._token

    def swap_context(self, key: bytes, context: bytes | None) -> bytes | None:
        """Stores or removes the causal context of a key, and returns the previous one. Forgetting one costs a read."""
        previous = self._contexts.pop(key, None)
        if previous is not None:
            self._context_bytes -= len(key) + len(previous) + CONTEXT_OVERHEAD_BYTES
        if context is not None:
            self._contexts[key] = context
            self._context_bytes += len(key) + len(context) + CONTEXT_OVERHEAD_BYTES
        while self._context_bytes > CONTEXT_BYTES_MAX:
            self._context_bytes -= sum(map(len, self._contexts.popitem(last=False))) + CONTEXT_OVERHEAD_BYTES
        return previous

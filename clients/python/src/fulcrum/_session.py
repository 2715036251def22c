"""What a client remembers between calls: its client id, and the session and causal contexts of each keyspace."""

from collections.abc import Iterable

from fulcrum._runtime import now
from fulcrum.v1 import kv_pb2 as kv, types_pb2 as pb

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
        self._last_sequence = 0
        self._low_water = 0
        self.unfinished: set[int] = set()

    def begin_write(self, key: pb.IdempotencyKey) -> int:
        """Fills `key` and returns its number. The number holds back the low-water mark while it is `unfinished`."""
        self._last_sequence += 1
        self.unfinished.add(self._last_sequence)
        while self._low_water not in self.unfinished:
            self._low_water += 1

        key.sequence = self._last_sequence
        key.client = self.client
        key.issued_at_ms = self._issued_at_ms
        key.low_water = self._low_water
        key.tracked = True
        return self._last_sequence

    def begin_transaction(self) -> pb.TransactionId:
        self._last_sequence += 1
        begun_at_ms = self._issued_at_ms + int((now() - self._opened) * 1000)
        return pb.TransactionId(begun_at_ms=begun_at_ms, client=self.client, sequence=self._last_sequence)


class Session:
    """What this client has seen of one keyspace. A `session` read returns nothing older."""

    def __init__(self) -> None:
        self.mode: int | None = None
        """The mode in the last receipt."""
        self.is_default_level = True
        """Whether `session` may be the default level of the keyspace."""
        self.seen = pb.SessionToken()
        self.unknown_groups: set[int] = set()
        """Groups that have committed a write of this client at an unknown position."""
        self.contexts: dict[bytes, bytes] = {}
        """The last causal contexts of `leaderless` keys. Forgetting one only costs a read."""
        self._context_bytes = 0

    def token(self) -> pb.SessionToken | None:
        """Without a token, the primaries serve the session."""
        return self.seen if self.seen.map_version and not self.unknown_groups else None

    def observe(self, receipts: Iterable[pb.Receipt]) -> None:
        for receipt in receipts:
            self.mode = receipt.mode
            self.seen.map_version = max(self.seen.map_version, receipt.map_version)
            if self.unknown_groups and receipt.role == pb.ROLE_PRIMARY:
                self.unknown_groups.discard(receipt.group)

            if self.mode == pb.MODE_LEADERLESS:
                self._advance_clock(receipt)
            else:
                self._advance_position(receipt)

    def _advance_clock(self, receipt: pb.Receipt) -> None:
        dots = self.seen.clocks[receipt.group].dots
        for dot in receipt.quorum.clock:
            known = next((own for own in dots if own.actor == dot.actor), None)
            if known is None:
                known = dots.add(actor=dot.actor)
            known.counter = max(known.counter, dot.counter)

    def _advance_position(self, receipt: pb.Receipt) -> None:
        position = self.seen.groups[receipt.group]
        if (receipt.epoch, receipt.index) > (position.epoch, position.index):
            position.epoch = receipt.epoch
            position.index = receipt.index

    def remember_context(self, key: bytes, context: bytes) -> None:
        self._context_bytes += len(key) + len(context) + CONTEXT_OVERHEAD_BYTES
        if self._context_bytes > CONTEXT_BYTES_MAX:
            self.contexts = {}
            self._context_bytes = 0
        self.contexts[key] = context

    def forget_contexts(self, keys: Iterable[bytes]) -> None:
        if not self.contexts:
            return
        for key in keys:
            self.contexts.pop(key, None)

"""What a client remembers between calls: the session and causal contexts of each keyspace."""

import base64
import contextlib
import re
from collections.abc import Iterable

from google.protobuf.message import DecodeError, Message

from fulcrum.errors import FulcrumError, InvalidError
from fulcrum.v1 import types_pb2 as pb

CONTEXT_BYTES_MAX = 8 << 20
CONTEXT_OVERHEAD_BYTES = 200
BASE64URL = re.compile(r"[A-Za-z0-9_-]*")


def format_token(token: Message) -> str:
    """The text form of session tokens and watch tokens that all packages share."""
    return base64.urlsafe_b64encode(token.SerializeToString(deterministic=True)).rstrip(b"=").decode()


def parse_token(text: str, token: Message) -> bool:
    """Fills `token` from its text form. Returns whether the text has that form."""
    with contextlib.suppress(ValueError, DecodeError):
        if BASE64URL.fullmatch(text):
            token.MergeFromString(base64.urlsafe_b64decode(text + "=="))
            return True
    return False


class Session:
    """What a client or one of its users has seen of one keyspace. A `session` read returns nothing older.

    Event loops in several threads share a session without a lock, which a fork or a finalizer could find held. No call
    stands between a comparison and its assignment, so the interpreter does not switch threads there.
    """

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
        """Without a token, the primaries serve `session` reads."""
        return self.seen if self.seen.map_version and not self.unknown_groups else None

    def export(self) -> str:
        """The text form that all packages share. The position 0.0 marks a group whose position is unknown."""
        token = pb.SessionToken()
        token.CopyFrom(self.seen)
        for group in list(self.unknown_groups):
            token.groups[group].Clear()
        return format_token(token)

    @staticmethod
    def parse(text: str) -> Session:
        session = Session()
        seen = session.seen
        is_valid = parse_token(text, seen)
        seen.DiscardUnknownFields()
        if not is_valid or (text and not seen.ByteSize()):
            raise InvalidError("the session token is malformed; pass the result of `session_token`, or None")
        return session

    def observe_error(self, error: FulcrumError) -> None:
        """The caller learns of lost writes once. Otherwise, all later requests to the group would fail."""
        if error.code == "HISTORY_LOST" and error.details:
            self.seen.groups.pop(error.details.group, None)

    def observe(self, receipts: Iterable[pb.Receipt]) -> None:
        for receipt in receipts:
            self.mode = receipt.mode
            if receipt.map_version > self.seen.map_version:
                self.seen.map_version = receipt.map_version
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
            if dot.counter > known.counter:
                known.counter = dot.counter

    def _advance_position(self, receipt: pb.Receipt) -> None:
        needs_primary = receipt.group in self.seen.groups or receipt.basis == pb.STALENESS_BASIS_READ_LEASE
        position = self.seen.groups[receipt.group]
        # The position of a local read can precede acknowledged writes, so it must not be the first one. It leaves the
        # unknown position 0.0, which only the primary replaces.
        if not position.index and needs_primary and receipt.role != pb.ROLE_PRIMARY:
            return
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

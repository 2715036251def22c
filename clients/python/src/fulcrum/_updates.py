"""Writes that depend on the current value of their key: `update` and `touch`."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any

from fulcrum import _reads as reads, _wire as wire
from fulcrum._access import Access, Handle
from fulcrum._core import backoff
from fulcrum._history import History
from fulcrum._keys import shown
from fulcrum._results import Entry, Row, Written
from fulcrum._runtime import now, sleep
from fulcrum._session import Session
from fulcrum._transaction import rewrite_in_transaction
from fulcrum._writes import READ_BEFORE_DELETE, store
from fulcrum.errors import ConditionFailedError, TransactionAbortedError
from fulcrum.v1 import kv_pb2 as kv, types_pb2 as pb

# An update continues as a transaction after this many lost attempts of compare-and-set.
COMPARE_AND_SET_ATTEMPTS = 2


@dataclass
class Update:
    keyspace: Handle[Any]
    key: bytes
    change: Callable[[Row[Any]], Awaitable[bytes | None]]
    """Returns the new value, or `None` for a deletion."""
    expiry: dict[str, Any]
    deadline: float
    _begun: float = field(default_factory=now)
    _lost: int = 0

    async def attempt(self) -> Written:
        access = self.keyspace._access
        entry = await reads.get(access, self.key, {}, self.deadline)
        value = await self.change(entry)
        receipt = entry._receipt
        if value is None and receipt.mode == pb.MODE_LEADERLESS and not receipt.achieved.HasField("session"):
            entry = await reads.get(access, self.key, READ_BEFORE_DELETE, self.deadline)
            value = await self.change(entry)
        try:
            return await _rewrite(access, entry, value, self.expiry, self.deadline)
        except ConditionFailedError:
            self._lost += 1
            if receipt.mode == pb.MODE_ASYNC or self._lost < COMPARE_AND_SET_ATTEMPTS:
                raise
            written = await rewrite_in_transaction(self.keyspace, self.key, self._write, self._begun, self.deadline)
            if not written:
                raise
            return written

    async def _write(self, row: Row[Any]) -> pb.Write:
        value = await self.change(row)
        return pb.Write(delete={}) if value is None else pb.Write(put={"value": value, **self.expiry})


async def touch(access: Access, key: bytes, ttl_ms: int, deadline: float) -> bool:
    # Without a token, the primary serves a `session` read. In `leaderless`, a quorum does.
    mode = await access.mode(deadline)
    reader = Access(access.core, access.name, access.codec, Session()) if mode == pb.MODE_ASYNC else access
    level: wire.Level = "session" if mode in (pb.MODE_ASYNC, pb.MODE_LEADERLESS) else "linearizable"
    entry = await reads.get(reader, key, {"level": level}, deadline)
    access.session.observe((entry._receipt,))
    if not entry._values:
        return False

    stored = entry._only()
    if 0 < stored.expires_at_ms < (await access.core.client_id(deadline)).time_ms() + ttl_ms:
        await _rewrite(access, entry, stored.value, {"ttl_ms": ttl_ms}, deadline)
    return True


async def _rewrite(
    access: Access, entry: Entry[Any], value: bytes | None, expiry: dict[str, Any], deadline: float
) -> Written:
    """Replaces exactly the values of `entry`. Raises `ConditionFailedError` if an ordered key has changed."""
    condition = None
    if entry._receipt.mode != pb.MODE_LEADERLESS:
        condition = pb.Condition(version=entry.version) if entry._values else pb.Condition(absent={})
    elif "keep_expiry" in expiry:
        # Merged siblings live as long as the last of them. 0 means forever.
        expiries = [stored.expires_at_ms for stored in entry._values]
        expiry = {"expires_at_ms": max(expiries, default=0) if all(expiries) else 0}

    key: dict[str, Any] = {"keyspace": access.name, "key": entry.key, "condition": condition, "context": entry.context}
    request = kv.DeleteRequest(**key) if value is None else kv.PutRequest(**key, value=value, **expiry)
    return await store(access, request, deadline, History())


async def until_unchanged[T](key: bytes, attempt: Callable[[], Awaitable[T]], deadline: float) -> T:
    """Repeats a read and its conditional write until no other write comes between them."""
    failures = 0
    while True:
        try:
            return await attempt()
        except ConditionFailedError as error:
            # The function of an update can raise this error for another key.
            if error.key != key:
                raise

        failures += 1
        pause = backoff(failures)
        if now() + 2 * pause >= deadline:
            raise TransactionAbortedError(f"{shown(key)} kept changing; nothing was applied; retry later")
        await sleep(pause)

"""Leases and locks. The rules are in the section on locks of the API reference."""

import asyncio
import contextlib
import logging
import math
import os
from typing import Any, Self, Unpack, cast

from fulcrum._access import Access
from fulcrum._core import Retries, backoff
from fulcrum._results import Written
from fulcrum._runtime import now, spawn
from fulcrum._wire import AWAIT_LOCK, BATCH_MAX, BATCH_WRITE, Condition, Data, WriteOptions, to_bytes, ttl_ms
from fulcrum.errors import ConditionFailedError, FulcrumError, InvalidError, LeaseLostError, UnavailableError
from fulcrum.v1 import kv_pb2 as kv, types_pb2 as pb

DEFAULT_TTL, TTL_MIN = 10.0, 5.0
PAUSE_AFTER_FAILURE = 0.1
# Shares of the time to live.
RENEW_AFTER, RENEWAL_TIMEOUT, LOST_AFTER = 1 / 3, 1 / 4, 0.9

log = logging.getLogger("fulcrum")


class Lease:
    """Keys that exist while the client renews them. A `with` block raises `LeaseLostError` at its end after a loss."""

    def __init__(self, access: Access, ttl: float) -> None:
        if ttl < TTL_MIN:
            raise InvalidError(f"a lease of {ttl:g} s would not outlast a failover; use at least {TTL_MIN:g} s")
        self.keyspace = access.name
        self._access, self._ttl, self._pid = access, ttl, os.getpid()
        self._versions: dict[bytes, int] = {}
        # Every key lives at least `ttl` from this time.
        self._renewed_at = math.inf
        # Puts, renewals and the release take turns, so that each has the current versions.
        self._turn, self._ended = asyncio.Lock(), asyncio.Event()
        self._is_lost = self._is_released = False

    @property
    def lost(self) -> bool:
        """Whether a key was replaced, or could expire soon. It never becomes false again. A forked child sees true."""
        if not self._is_released and (now() >= self._due(LOST_AFTER) or os.getpid() != self._pid):
            self._is_lost = True
        return self._is_lost

    async def wait_lost(self, timeout: float | None = None) -> bool:
        """Waits for the loss, the release or the timeout, and returns `lost`."""
        if not self.lost:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._ended.wait(), timeout)
        return self.lost

    async def put(self, key: Data, value: Data, **condition: Unpack[Condition]) -> Written:
        """Puts a key that lives as long as the lease. A lease has at most 1,024 keys."""
        key, value = to_bytes(key), to_bytes(value)
        request = kv.PutRequest(keyspace=self.keyspace, key=key, value=value, ttl_ms=ttl_ms(self._ttl))
        async with self._turn:
            if self.lost or self._is_released:
                raise LeaseLostError("the lease has ended; the put was not sent; take a new lease")
            if len(self._versions) >= BATCH_MAX and key not in self._versions:
                raise InvalidError(f"the lease has {BATCH_MAX} keys; the put was not sent; take another lease")
            if await self._access.mode(self._access.core.deadline()) in (pb.MODE_ASYNC, pb.MODE_LEADERLESS):
                self._access.session.mode = None
                reason = f"'{self.keyspace}' has no leases or locks; nothing was applied; use sync, raft or paxos"
                raise InvalidError(reason, code="NOT_IN_MODE")
            sent, written = now(), await self._access.replace(request, cast(WriteOptions, condition))
            if not self._versions:
                spawn(self._keep_alive())
            self._versions[key] = written.version
            # After a late response, the key may have expired already. Waiting puts must not delay a renewal either.
            since = min(self._renewed_at, sent)
            if now() < since + self._ttl * RENEW_AFTER or not await self._renew():
                self._renewed_at = since
        if self.lost:
            raise LeaseLostError("the lease was lost during the put; take a new lease", nothing_applied=False)
        return written

    async def release(self) -> None:
        """Stops the renewals and deletes the keys. If a delete fails, its key expires. A forked child does nothing."""
        if self._is_released or os.getpid() != self._pid:
            return
        self._is_lost, self._is_released = self.lost, True
        self._ended.set()
        async with self._turn:
            if self._versions and not await self._write_all({"delete": {}}, now() + self._ttl):
                log.warning("cannot release all keys of a lease in '%s'; they expire by themselves", self.keyspace)

    def _due(self, share: float) -> float:
        return self._renewed_at + self._ttl * share

    async def _keep_alive(self) -> None:
        while True:
            pause = min(max(self._due(RENEW_AFTER) - now(), PAUSE_AFTER_FAILURE), self._ttl * RENEW_AFTER)
            if await self.wait_lost(pause) or self._is_released:
                break
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._due(LOST_AFTER) - now()), self._turn:
                    await self._renew()
        if not self._is_released:
            log.warning("lost a lease in '%s': a key was replaced, or no renewal succeeded in time", self.keyspace)
        self._ended.set()

    async def _renew(self) -> bool:
        sent, renewal = now(), {"renew": {"ttl_ms": ttl_ms(self._ttl)}}
        # A response after the end of the lease does not revive it.
        if is_renewed := await self._write_all(renewal, sent + self._ttl * RENEWAL_TIMEOUT) and not self.lost:
            self._renewed_at = sent
        return is_renewed

    async def _write_all(self, mutation: dict[str, Any], deadline: float) -> bool:
        """Returns whether the mutation was applied to all keys. A key with another version ends the lease."""
        request = kv.BatchWriteRequest(keyspace=self.keyspace)
        for key, version in self._versions.items():
            request.writes.add(key=key, condition={"version": version}, **mutation)
        try:
            response, _ = await self._access.send(BATCH_WRITE, request, deadline)
        except FulcrumError as error:
            log.info("cannot write the keys of a lease in '%s': %s", self.keyspace, error)
            return False
        self._access.session.observe(response.receipts)
        self._is_lost |= any(item.outcome.HasField("condition_failed") for item in response.items)
        return all(item.HasField("outcome") for item in response.items)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, failure: object, *_: object) -> None:
        was_released = self._is_released
        await self.release()
        if self._is_lost and not was_released and failure is None and os.getpid() == self._pid:
            reason = "the lease was lost during the block, so another client may have held its keys"
            raise LeaseLostError(reason, nothing_applied=False)


class Lock(Lease):
    """A lock that this client has acquired. A paused client can lose it unnoticed, so use `Transaction.fence`."""

    key: bytes
    token: int
    """The fencing token. Each holder of the key has a higher one than the holder before."""


async def try_acquire(lock: Lock, key: bytes, value: Data) -> Lock | None:
    try:
        lock.key, lock.token = key, (await asyncio.shield(spawn(lock.put(key, value, if_absent=True)))).version
    except BaseException as error:
        # After a cancellation, the put may still take the lock. The release waits for it.
        spawn(lock.release())
        if isinstance(error, ConditionFailedError | LeaseLostError):
            return None
        raise
    return lock


async def acquire(access: Access, key: bytes, value: Data, ttl: float, timeout: float | None) -> Lock:
    request = kv.AwaitLockRequest(keyspace=access.name, key=key)
    deadline, failures, cause = math.inf if timeout is None else now() + timeout, 0, None
    while now() < deadline:
        lock = Lock(access, ttl)
        try:
            # The stream stays open during the put. Closing it gives the turn to the next client.
            async with contextlib.aclosing(access.core.stream(AWAIT_LOCK, request, Retries(deadline))) as turns:
                if await anext(turns) and await try_acquire(lock, key, value):
                    return lock
        except FulcrumError as error:
            # A put with an unknown outcome expires by itself.
            if error.nothing_applied and not isinstance(error, UnavailableError):
                raise
            cause = error
        failures += 1
        await asyncio.sleep(backoff(failures))
    reason = f"the lock {key!r} was not acquired within {timeout:g} s; wait longer"
    raise UnavailableError(reason, code="LOCK_TIMEOUT") from cause

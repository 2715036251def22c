"""Leases and locks. The rules are in the section on locks of the API reference."""

import asyncio
import contextlib
import logging
import math
import os
from dataclasses import dataclass
from typing import Self, Unpack, cast

from fulcrum._access import BATCH_MAX, Access
from fulcrum._core import LONGEST_PAUSE, backoff
from fulcrum._requests import Condition, Data, WriteOptions, to_bytes, ttl_ms
from fulcrum._results import Written
from fulcrum._router import AWAIT_LOCK, BATCH_WRITE, DELETE, PUT, Stream
from fulcrum._runtime import now, spawn
from fulcrum.errors import (
    ConditionFailedError,
    FulcrumError,
    InvalidError,
    LeaseLostError,
    LockTimeoutError,
    UnavailableError,
    UnknownOutcomeError,
)
from fulcrum.v1 import kv_pb2 as kv
from fulcrum.v1 import types_pb2 as pb

DEFAULT_TTL, TTL_MIN = 10.0, 5.0
# Shares of the time to live.
RENEW_AFTER, RENEWAL_TIMEOUT, LOST_AFTER = 1 / 3, 1 / 4, 0.9

log = logging.getLogger("fulcrum")


@dataclass
class _LeasedKey:
    version: int
    sent: float
    """The time before the last put or renewal that succeeded. The key lives at least `ttl` from then."""


def _check_ttl(ttl: float) -> None:
    if ttl < TTL_MIN:
        raise InvalidError(f"a lease of {ttl:g} s would not outlast a failover; use at least {TTL_MIN:g} s")


class Lease:
    """Keys that exist while this client renews them. A `with` block raises `LeaseLostError` at its end after a loss."""

    def __init__(self, access: Access, ttl: float) -> None:
        _check_ttl(ttl)
        self.keyspace = access.name
        self._access, self._core, self._ttl = access, access.core, ttl
        self._keys: dict[bytes, _LeasedKey] = {}
        self._pid = os.getpid()
        self._ended = asyncio.Event()
        self._is_lost = self._is_released = self._is_renewing = False

    @property
    def lost(self) -> bool:
        """Whether a key was replaced, or could expire soon. It never becomes false again. A forked child sees true."""
        if not self._is_released and (now() >= self._due(LOST_AFTER) or os.getpid() != self._pid):
            self._is_lost = True
        return self._is_lost

    async def wait_lost(self, timeout: float | None = None) -> bool:
        """Waits for the loss, the release or the timeout, and returns `lost`."""
        if not self.lost:
            await self._has_ended_within(timeout)
        return self.lost

    async def put(self, key: Data, value: Data, **condition: Unpack[Condition]) -> Written:
        """Puts a key that lives as long as the lease. A lease has at most 1,024 keys."""
        key = to_bytes(key)
        if self.lost or self._is_released:
            raise LeaseLostError("the lease has ended; the put was not sent; take a new lease")
        if len(self._keys) >= BATCH_MAX and key not in self._keys:
            raise InvalidError(f"the lease has {BATCH_MAX} keys; the put was not sent; take another lease")
        if await self._access.mode(self._core.deadline(None)) in (pb.MODE_ASYNC, pb.MODE_LEADERLESS):
            self._access.state.mode = None
            reason = f"'{self.keyspace}' has no leases or locks; nothing was applied; use the mode sync, raft or paxos"
            raise InvalidError(reason, "NOT_IN_MODE")
        request = kv.PutRequest(keyspace=self.keyspace, key=key, value=to_bytes(value), ttl_ms=ttl_ms(self._ttl))
        # A renewal of the previous version can fail meanwhile. That is not a loss.
        previous, sent = self._keys.pop(key, None), now()
        try:
            written = Written(await self._access.replace(PUT, request, cast(WriteOptions, condition)))
        except BaseException:
            if previous:
                self._keys[key] = previous
            raise
        leased = _LeasedKey(written.version, sent)
        # After a late response, the key may have expired already.
        if now() > sent + self._ttl * RENEW_AFTER and await self._renew({key: leased}, math.inf) != {key: True}:
            error = LeaseLostError(f"the put of {key!r} was applied, but the key may have expired; repeat the put")
            error.nothing_applied = False
            raise error
        self._keys[key] = leased
        if not self._is_renewing:
            self._is_renewing = True
            spawn(self._keep_alive())
        return written

    async def _has_ended_within(self, timeout: float | None) -> bool:
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._ended.wait(), timeout)
        return self._ended.is_set()

    def _due(self, share: float) -> float:
        return min((leased.sent for leased in self._keys.copy().values()), default=now()) + self._ttl * share

    async def _keep_alive(self) -> None:
        try:
            # The shortest pause applies after a renewal has failed.
            while not await self._has_ended_within(max(self._due(RENEW_AFTER) - now(), LONGEST_PAUSE / 2)):
                if self.lost:
                    log.warning("lost a lease in '%s': no renewal succeeded in time", self.keyspace)
                    return
                keys = self._keys.copy()
                for key, is_renewed in (await self._renew(keys, self._due(LOST_AFTER))).items():
                    if not is_renewed and self._keys.get(key) is keys[key] and not self._is_released:
                        log.warning("lost a lease in '%s': %r was replaced or has expired", self.keyspace, key)
                        self._is_lost = True
                        return
        finally:
            self._ended.set()

    async def _renew(self, keys: dict[bytes, _LeasedKey], lost_at: float) -> dict[bytes, bool]:
        """Returns whether each key was renewed. A key whose renewal failed with an error is missing."""
        request = kv.BatchWriteRequest(keyspace=self.keyspace)
        for key, leased in keys.items():
            request.writes.add(key=key, condition={"version": leased.version}, renew={"ttl_ms": ttl_ms(self._ttl)})
        sent = now()
        try:
            response = await self._core.read(BATCH_WRITE, request, min(sent + self._ttl * RENEWAL_TIMEOUT, lost_at))
        except FulcrumError as error:
            log.info("cannot renew a lease in '%s': %s", self.keyspace, error)
            return {}
        items = zip(keys, response.items, strict=True)
        renewed = {key: item.outcome.HasField("applied") for key, item in items if item.HasField("outcome")}
        for key, is_renewed in renewed.items():
            if is_renewed:
                keys[key].sent = sent
        return renewed

    async def release(self) -> None:
        """Stops the renewals and deletes the keys. If a delete fails, its key expires. A forked child does nothing."""
        if self._is_released or os.getpid() != self._pid:
            return
        self._is_lost, self._is_released = self.lost, True
        self._ended.set()
        deadline = now() + self._ttl
        for key, leased in self._keys.copy().items():
            request = kv.DeleteRequest(keyspace=self.keyspace, key=key, condition={"version": leased.version})
            try:
                await self._access.write(DELETE, request, deadline)
            except ConditionFailedError:
                self._is_lost = True
            except FulcrumError as error:
                log.warning("cannot release %r; it expires within %g s: %s", key, self._ttl, error)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, failure: object, *_: object) -> None:
        was_released = self._is_released
        await self.release()
        if self._is_lost and not was_released and failure is None and os.getpid() == self._pid:
            error = LeaseLostError("the lease was lost during the block, so another client may have held its keys")
            error.nothing_applied = False
            raise error


class Lock(Lease):
    """A lock that this client has acquired. A paused client can lose it unnoticed, so use `Transaction.fence`."""

    key: bytes
    token: int
    """The fencing token. Each holder of the key has a higher one than the holder before."""
    failed_attempts = 0
    """The number of puts that failed before this client got the lock."""


async def try_acquire(access: Access, key: bytes, value: bytes, ttl: float) -> Lock | None:
    lock = Lock(access, ttl)
    put = spawn(lock.put(key, value, if_absent=True))
    try:
        written = await asyncio.shield(put)
    except asyncio.CancelledError:
        # The put may still take the lock, which would then stay taken.
        put.add_done_callback(lambda _: put.cancelled() or put.exception() or spawn(lock.release()))
        raise
    except (ConditionFailedError, LeaseLostError):
        return None
    lock.key, lock.token = key, written.version
    return lock


async def acquire(access: Access, key: bytes, value: bytes, ttl: float, timeout: float | None) -> Lock:
    core, request = access.core, kv.AwaitLockRequest(keyspace=access.name, key=key)
    deadline = math.inf if timeout is None else now() + timeout
    _check_ttl(ttl)
    failures = puts = 0
    cause: FulcrumError | None = None
    while now() < deadline:
        router = core.router()
        try:
            # The stream stays open during the put. Closing it gives the turn to the next client.
            with contextlib.closing(Stream(router, AWAIT_LOCK, request)) as turn:
                if await turn.poll(deadline) is None:
                    break
                puts += 1
                if lock := await try_acquire(access, key, value, ttl):
                    lock.failed_attempts = puts - 1
                    return lock
        except (UnavailableError, UnknownOutcomeError) as error:
            core.observe_error(error, router)
            cause = error
        failures += 1
        await asyncio.sleep(backoff(failures))
    raise LockTimeoutError(f"the lock {key!r} was not acquired within {timeout:g} s; wait longer") from cause

"""Leases and locks. The rules are in the section on locks of the API reference."""

import asyncio
import contextlib
import logging
import math
import os
import socket
import threading
import weakref
from collections.abc import Callable
from typing import Any, NamedTuple, Self, Unpack

from fulcrum import _wire as wire
from fulcrum._access import Access
from fulcrum._core import Retries, backoff
from fulcrum._history import History
from fulcrum._keys import Key, encode_key, shown
from fulcrum._results import HeldLock, Written, held_lock_of
from fulcrum._runtime import Pending, cancel, deferred, detach, now, spawn
from fulcrum._wire import AWAIT_LOCK, BATCH_MAX, BATCH_WRITE, Condition, Duration, Seconds, ttl_ms
from fulcrum._writes import send, store
from fulcrum.errors import FulcrumError, InvalidError, LeaseLostError, UnavailableError
from fulcrum.v1 import kv_pb2 as kv, types_pb2 as pb

DEFAULT_TTL = 10.0
TTL_MIN = 5.0
TTL_MAX = 600.0
VERSION_MAX = 2**64 - 1
PAUSE_AFTER_FAILURE = 0.1
# Seconds between two checks of `wait_lost`. An event of asyncio would serve only one event loop.
LOSS_CHECK_EVERY = 0.05
# A cancelled attempt waits this many seconds for its release, because its event loop may end next.
CLEANUP_TIME = 1.0
# A lock with a shorter timeout starts with an attempt, because the queue may not even answer in time.
QUEUE_TIME_MIN = 1.0
# Seconds for reading the holder of a lock after a timeout.
HOLDER_TIMEOUT = 1.0

# Shares of the time to live.
RENEW_AFTER = 1 / 3
RENEWAL_TIMEOUT = 1 / 4
LOST_AFTER = 0.9

log = logging.getLogger("fulcrum")


class Lease:
    """Keys that exist while the client renews them. A `with` block raises `LeaseLostError` at its end after a loss.

    The event loop of the first put renews the keys. The lease is lost if that loop ends.
    """

    def __init__(self, access: Access, ttl: Duration) -> None:
        ttl = wire.seconds("ttl", ttl)
        if ttl < TTL_MIN:
            raise InvalidError(f"a lease of {ttl:g} s would not outlast a failover; use at least {TTL_MIN:g} s")
        if ttl > TTL_MAX:
            raise InvalidError(f"a lease of {ttl:g} s is too long; use at most {TTL_MAX:g} s")

        self.keyspace = access.name
        self._access = access
        self._ttl = ttl
        self._pid = os.getpid()

        self._versions: dict[bytes, int] = {}
        # Every key lives at least `ttl` from this time.
        self._renewed_at = math.inf
        # Puts, renewals and the release take turns, so that each has the current versions.
        self._turn = asyncio.Lock()
        self._renewals: asyncio.Future[None] | None = None
        self._is_lost = False
        self._is_released = False

    @property
    def lost(self) -> bool:
        """Whether a key was replaced, or could expire soon. It never becomes false again. A forked child sees true."""
        if not self._is_released and (now() >= self._due(LOST_AFTER) or os.getpid() != self._pid):
            self._is_lost = True
        return self._is_lost

    async def wait_lost(self, timeout: Seconds = None) -> bool:
        """Waits for the loss, the release or the timeout, and returns `lost`. Raises no error of the cluster."""
        deadline = now() + wire.patience(timeout)
        while True:
            if self.lost or self._is_released or now() >= deadline:
                return self.lost
            await asyncio.sleep(min(LOSS_CHECK_EVERY, deadline - now()))

    def put(self, key: Key, value: Any, **condition: Unpack[Condition]) -> Pending[Written]:
        """Puts a key that lives as long as the lease, with the codec of the handle. A lease has at most 1,024 keys.

        Raises `LeaseLostError` if the lease has ended, and the errors of `Keyspace.put`.
        """
        if isinstance(self, Lock):
            raise TypeError("a lock has no keys, because its release would delete them; call `put` of the keyspace")
        wire.check_names(condition, Condition.__optional_keys__)
        encode = self._access.codec.encode
        # Groups protect a put against steps of wall clocks only if it has a condition. This default always holds.
        must = wire.condition(condition, encode) or pb.Condition(unchanged_since=VERSION_MAX)
        request = kv.PutRequest(keyspace=self.keyspace, key=encode_key(key), value=encode(value), condition=must)
        request.ttl_ms = ttl_ms(self._ttl)
        return deferred("Lease.put", lambda: self._put(request))

    async def _put(self, request: kv.PutRequest) -> Written:
        async with self._turn:
            await self._check_can_add(request.key)

            sent = now()
            written = await store(self._access, request, self._access.core.deadline(), History())
            self._versions[request.key] = written.version
            await self._renew_from(sent)

        if self.lost:
            raise LeaseLostError("the lease was lost during the put; take a new lease", nothing_applied=False)
        return written

    async def release(self) -> None:
        """Stops the renewals and deletes the keys. A forked child does nothing.

        Raises nothing: if a delete fails, its key expires. After a cancellation, the deletes continue.
        """
        if self._is_released or os.getpid() != self._pid:
            return

        # Whether the lease was lost is final from now on.
        self._is_lost = self.lost
        self._is_released = True
        if self._renewals:
            cancel(self._renewals)
        await asyncio.shield(spawn(self._delete_keys()))

    async def _delete_keys(self) -> None:
        # The lease's own event loop may be paused or gone, so a release from another loop does not wait for its turn.
        is_elsewhere = self._renewals and self._renewals.get_loop() is not asyncio.get_running_loop()
        async with contextlib.nullcontext() if is_elsewhere else self._turn:
            deadline = min(now() + self._ttl, self._access.core.deadline())
            is_deleted = await self._write_all({"delete": {}}, deadline)
            if not is_deleted:
                log.warning("cannot release all keys of a lease in '%s'; they expire by themselves", self.keyspace)

    async def _check_can_add(self, key: bytes) -> None:
        if self.lost or self._is_released:
            raise LeaseLostError("the lease has ended; the put was not sent; take a new lease")
        if len(self._versions) >= BATCH_MAX and key not in self._versions:
            raise InvalidError(f"the lease has {BATCH_MAX} keys; the put was not sent; take another lease")

        mode = await self._access.mode(self._access.core.deadline())
        if mode in (pb.MODE_ASYNC, pb.MODE_LEADERLESS):
            # The next call asks again, because the keyspace may be created again in another mode.
            self._access.session.mode = None
            reason = f"'{self.keyspace}' has no leases or locks; nothing was applied; use sync, raft or paxos"
            raise InvalidError(reason, code="NOT_IN_MODE")

    def _due(self, share: float) -> float:
        """The time at which this share of the time to live has passed since the last renewal."""
        return self._renewed_at + self._ttl * share

    async def _keep_alive(self) -> None:
        while True:
            pause = min(max(self._due(RENEW_AFTER) - now(), PAUSE_AFTER_FAILURE), self._ttl * RENEW_AFTER)
            await asyncio.sleep(pause)
            if self.lost or self._is_released:
                break

            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._due(LOST_AFTER) - now()), self._turn:
                    await self._renew()

        if not self._is_released:
            log.warning("lost a lease in '%s': a key was replaced, or no renewal succeeded in time", self.keyspace)

    async def _renew_from(self, put_sent_at: float) -> None:
        if not (self._renewals or self._is_released):
            self._renewals = detach(self._keep_alive())

        # After a late response, the key may have expired already. Waiting puts must not delay a renewal either.
        oldest_write_at = min(self._renewed_at, put_sent_at)
        if now() >= oldest_write_at + self._ttl * RENEW_AFTER:
            is_renewed = await self._renew()
            if is_renewed:
                return
        self._renewed_at = oldest_write_at

    async def _renew(self) -> bool:
        sent = now()
        renewal = {"renew": {"ttl_ms": ttl_ms(self._ttl)}}
        is_applied = await self._write_all(renewal, sent + self._ttl * RENEWAL_TIMEOUT)

        # A response after the end of the lease does not revive it.
        if not is_applied or self.lost:
            return False
        self._renewed_at = sent
        return True

    async def _write_all(self, mutation: dict[str, Any], deadline: float) -> bool:
        """Returns whether the mutation was applied to all keys. A key with another version ends the lease."""
        if not self._versions:
            return True
        request = kv.BatchWriteRequest(keyspace=self.keyspace)
        for key, version in self._versions.items():
            request.writes.add(key=key, condition={"version": version}, **mutation)

        try:
            response, _ = await send(self._access, BATCH_WRITE, request, deadline, History())
        except FulcrumError as error:
            log.info("cannot write the keys of a lease in '%s': %s", self.keyspace, error)
            return False

        if any(item.outcome.HasField("condition_failed") for item in response.items):
            self._observe_change(mutation)
        return all(item.HasField("outcome") for item in response.items)

    def _observe_change(self, mutation: dict[str, Any]) -> None:
        # A renewal that the release has overtaken fails its condition too.
        self._is_lost |= "delete" in mutation or not self._is_released

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, failure: object, *_: object) -> None:
        was_released = self._is_released
        await self.release()

        was_lost_in_block = self._is_lost and not was_released
        if was_lost_in_block and failure is None and os.getpid() == self._pid:
            reason = "the lease was lost during the block, so another client may have held its keys"
            raise LeaseLostError(reason, nothing_applied=False)


class Claim(NamedTuple):
    """What a client stores in a lock."""

    key: bytes
    value: bytes
    holder: str


class Lock(Lease):
    """A lock that this client has acquired. A paused client can lose it unnoticed, so use `Transaction.fence`."""

    key: bytes
    """The name of the lock."""
    token: int = 0
    """The fencing token. Each holder of the lock has a higher one than the holder before."""

    async def _acquire(self, claim: Claim) -> bool:
        self.key = claim.key
        acquire = {"ttl_ms": ttl_ms(self._ttl), "holder": claim.holder, "value": claim.value}
        async with self._turn:
            sent = now()
            self.token = await write_lock(self._access, self.key, {"acquire": acquire}, self._access.core.deadline())
            if self.token:
                await self._renew_from(sent)
        return bool(self.token) and not self.lost

    async def _write_all(self, mutation: dict[str, Any], deadline: float) -> bool:
        is_applied = await super()._write_all(mutation, deadline)
        if not self.token:
            return is_applied

        held = {"token": self.token}
        action = {"renew": held | mutation["renew"]} if "renew" in mutation else {"release": held}
        try:
            is_held = await write_lock(self._access, self.key, action, deadline)
        except FulcrumError as error:
            log.info("cannot write the lock %s in '%s': %s", shown(self.key), self.keyspace, error)
            return False
        if not is_held:
            self._observe_change(mutation)
        return is_applied

    def _enter_block(self) -> None:
        _blocks[_block_of(self._access, self.key)] = self

    async def __aenter__(self) -> Self:
        self._enter_block()
        return self


async def write_lock(access: Access, name: bytes, action: dict[str, Any], deadline: float) -> int:
    """Acquires, renews or releases a lock. Returns the version of the write, or 0 if it was not applied."""
    request = kv.WriteLockRequest(keyspace=access.name, name=name, **action)
    response, _ = await send(access, wire.WRITE_LOCK, request, deadline, History())
    return response.outcome.applied.version


async def get_lock(access: Access, name: bytes, deadline: float, last_token: int | None = None) -> HeldLock[Any] | None:
    """With `last_token`, the router waits for another holder."""
    request = kv.GetLockRequest(keyspace=access.name, name=name, wait_while_token=last_token)
    response = await access.core.call(wire.GET_LOCK, request, Retries(deadline))
    return held_lock_of(response.lock, access.codec) if response.HasField("lock") else None


# The locks of `with` blocks. The end of a block releases its lock.
_blocks: weakref.WeakValueDictionary[tuple[object, ...], Lock] = weakref.WeakValueDictionary()


def _block_of(access: Access, key: bytes) -> tuple[object, ...]:
    loop = asyncio._get_running_loop()
    return access.core, access.name, key, threading.get_ident(), loop and asyncio.current_task(loop)


def limit_if_nested(access: Access, key: bytes, wait: Callable[[float], Pending[Lock]]) -> Pending[Lock]:
    """Waits without a limit, unless a `with` block of this thread or task holds the lock and so waits for this call.

    That wait ends after the client's timeout. It cannot fail at once, because the block may have lost its lock.
    """

    async def nested() -> Lock:
        try:
            return await wait(access.core.deadline() - now())
        except UnavailableError as error:
            reason = f"an enclosing `with` block holds the lock {shown(key)}, and locks are not reentrant"
            raise InvalidError(f"{reason}; it was not taken again; pass the held lock to the inner code") from error

    held = _blocks.get(_block_of(access, key))
    return nested() if held and not (held.lost or held._is_released) else wait(math.inf)


def holder_name(given: str | None) -> str:
    if given is None:
        return f"{socket.gethostname()}:{os.getpid()}"
    if not isinstance(given, str):
        raise TypeError(f"`holder` must be a str, not {type(given).__name__}")
    return given


async def try_acquire(lock: Lock, claim: Claim) -> Lock | None:
    """Makes one attempt to take the lock. Returns `None` if another client may hold it."""
    is_acquired = False
    try:
        is_acquired = await asyncio.shield(spawn(lock._acquire(claim)))
    finally:
        if not is_acquired:
            # After a cancellation, the write may still take the lock. The release waits for it.
            await asyncio.wait([spawn(lock.release())], timeout=CLEANUP_TIME)
    return lock if is_acquired else None


async def acquire(access: Access, claim: Claim, ttl: Duration, timeout: float) -> Lock:
    """Waits in the queue of the lock, and takes it. After a failed attempt, the client queues again."""
    request = kv.AwaitLockRequest(keyspace=access.name, name=claim.key)
    deadline = now() + timeout
    failures = 0
    cause = None

    if timeout < QUEUE_TIME_MIN and (acquired := await try_acquire(Lock(access, ttl), claim)):
        return acquired

    while now() < deadline:
        lock = Lock(access, ttl)
        try:
            # The stream stays open during the write. Closing it gives the turn to the next client.
            async with contextlib.aclosing(access.core.stream(AWAIT_LOCK, request, Retries(deadline))) as turns:
                await anext(turns)
                acquired = await try_acquire(lock, claim)
                if acquired:
                    return acquired
        except FulcrumError as error:
            # After an unknown outcome, the lock expires by itself.
            if error.nothing_applied and not isinstance(error, UnavailableError):
                raise
            cause = cause or error

        failures += 1
        await asyncio.sleep(min(backoff(failures), deadline - now()))

    why = str(cause or "the lock is held")
    if not cause or cause.code == "LOCK_TIMEOUT":
        with contextlib.suppress(FulcrumError):
            if held := await get_lock(access, claim.key, now() + HOLDER_TIMEOUT):
                why = f"the lock is held by {held.holder}, for {held.age:.1f} s now"

    reason = f"the lock {shown(claim.key)} was not acquired within {timeout:g} s ({why}); wait longer"
    raise UnavailableError(reason, code="LOCK_TIMEOUT") from cause

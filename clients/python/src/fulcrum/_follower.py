"""The copy of a mirror, and the loop that follows its prefix. `internals/mirror.md` has the algorithm.

The background loop alone changes a copy, and any thread reads it. As in `Session`, there is no lock that a fork or a
finalizer could find held. No call stands between a comparison and its assignment, and the order of statements matters.
"""

import asyncio
import logging
import math
import os
import random
import time
from collections.abc import Iterable
from copy import deepcopy
from dataclasses import dataclass
from typing import Any

from fulcrum import _wire as wire
from fulcrum._core import Core, Retries
from fulcrum._keys import shown
from fulcrum._runtime import now
from fulcrum._scanned import NO_END, span_of
from fulcrum._threads import in_background
from fulcrum.errors import InvalidError, UnavailableError
from fulcrum.v1 import kv_pb2 as kv, types_pb2 as pb

# Clocks can drift by 1 %.
DRIFT = 1.01
ENTRY_OVERHEAD_BYTES = 100
PENDING_MAX = 100_000
# Seconds for a call after the load, with its retries.
CALL_TIMEOUT = 3.0
FIRST_PAUSE = 0.1
LONGEST_PAUSE = 2.0
FAILURES_FOR_OUTAGE = 2

log = logging.getLogger("fulcrum")


@dataclass(slots=True, eq=False)
class Stored:
    """Stands for a `pb.Value`, which would keep its whole response in memory."""

    value: bytes
    version: int
    expires_at_ms: int
    written_at_ms = 0

    def __eq__(self, other: Any) -> bool:
        return isinstance(other, Stored | pb.Value) and (self.version, self.value) == (other.version, other.value)


class Copy:
    """The rows of one load, and their later changes. A reload fills a new copy."""

    def __init__(self) -> None:
        self.rows: dict[bytes, Any] = {}
        self.begun = now()
        """The load has every write that was acknowledged before this time."""
        self.size = 0
        self.token = b""
        self.receipt = pb.Receipt()
        self.proof = (-math.inf, -math.inf)
        """When the age was 0, on the clock `now` and on the wall clock."""
        self.cleared = -math.inf
        """The copy has all that the client wrote or read before this time. Only a proof advances it."""
        self._sorted: list[bytes] = []

    def sorted_keys(self) -> list[bytes]:
        """Sorts again after a key was added or removed. A mirror that is never scanned pays nothing."""
        keys = self._sorted
        if not keys:
            keys[:] = sorted(self.rows)
        return keys

    def apply(self, response: kv.MirrorResponse) -> None:
        # A child that is forked meanwhile loads the prefix again.
        self.token = b""
        rows = self.rows
        for row in response.rows:
            key = row.key
            old = rows.get(key)
            if row.HasField("value"):
                value = row.value
                data = value.value
                self.size += len(data) + (-len(old.value) if old else len(key) + ENTRY_OVERHEAD_BYTES)
                rows[key] = Stored(data, value.version, value.expires_at_ms)
                if not old:
                    self._sorted = []
            elif old:
                self.size -= len(old.value) + len(key) + ENTRY_OVERHEAD_BYTES
                del rows[key]
                self._sorted = []
        self.token = response.token


def age_of(proof: tuple[float, float]) -> float:
    """The wall clock covers a pause of the other clock, as in a restored virtual machine."""
    return DRIFT * max(now() - proof[0], time.time() - proof[1], 0.0)


class Follower:
    """The state of a mirror. Its loop has no reference to the `Mirror`, so the garbage collector can end both."""

    def __init__(self, core: Core, request: kv.MirrorRequest, max_bytes: int) -> None:
        self.prefix = request.prefix
        self.copy = Copy()
        self.pending: dict[bytes, tuple[float, int | None]] = {}
        """When the client wrote a key, or saw a version that the copy may lack. Read it before `copy` and `barrier`."""
        self.barrier = -math.inf
        """The same time for all keys."""
        self.fallback = kv.ReadOptions()
        self.silent_groups: list[int] = []
        self.responded_at = -math.inf
        self.is_outage = False
        self.has_ended = False
        self.hits = self.lowered = self.misses = 0

        self._core = core
        self._request = request
        self._max_bytes = max_bytes
        self._pid = 0

    async def load(self, timeout: wire.Seconds) -> None:
        """Returns at the first proof."""
        self._core.mirrors[self._request.keyspace].add(self)
        deadline = self._core.deadline(timeout)
        while self.copy.cleared == -math.inf:
            if now() >= deadline:
                reason = f"the router did not load {self._name()} in time; check `fulcrum status`, and retry"
                raise UnavailableError(reason, code="DEADLINE_EXCEEDED")
            if await self._poll(deadline):
                deadline = self._core.deadline(timeout)
            if self.copy.size > self._max_bytes:
                reason = f"{self._name()} has more than max_bytes ({self._max_bytes})"
                raise InvalidError(f"{reason}; mirror a smaller prefix, or raise max_bytes")

    def follow(self) -> None:
        """Starts the loop unless this process runs it. A forked child has only the state of its parent."""
        pid = os.getpid()
        if self._pid != pid:
            self._pid = pid
            self.hits = self.lowered = self.misses = 0
            in_background(self._follow())

    def end(self) -> None:
        """Frees the memory, in any thread. The loop ends after its call."""
        self.has_ended = True
        self.copy = Copy()
        self.pending.clear()
        self._core.mirrors[self._request.keyspace].discard(self)

    async def _follow(self) -> None:
        failures = 0
        while not self.has_ended:
            try:
                await self._poll(self._core.deadline(None if self.copy.cleared == -math.inf else CALL_TIMEOUT))
                failures = 0
            except Exception as error:
                # The application's function for the token can raise anything.
                if isinstance(error, InvalidError) and error.details:
                    self.copy = Copy()
                failures += 1
                self.is_outage |= failures >= FAILURES_FOR_OUTAGE
                log.debug("cannot follow %s; retrying: %s", self._name(), error)
                await asyncio.sleep(random.uniform(0, min(FIRST_PAUSE * 2 ** min(failures, 10), LONGEST_PAUSE)))

            if self.copy.size > self._max_bytes:
                self.end()
                advice = "its reads now go to a router; mirror a smaller prefix, or raise max_bytes"
                log.warning("the mirror of %s has outgrown max_bytes (%d); %s", self._name(), self._max_bytes, advice)

    async def _poll(self, deadline: float) -> bool:
        """Makes one call, and applies its response. Returns whether that had rows."""
        sent, sent_wall = now(), time.time()
        copy = self.copy
        if not copy.token:
            copy = self.copy = Copy()
        request = self._request
        request.token, request.hits, request.lowered, request.misses = copy.token, self.hits, self.lowered, self.misses

        response = await self._core.call(wire.MIRROR, request, Retries(deadline))
        self.hits -= request.hits
        self.lowered -= request.lowered
        self.misses -= request.misses
        self.fallback = deepcopy(response.fallback)
        if self.has_ended:
            return False

        copy.apply(response)
        copy.receipt = deepcopy(response.receipt)
        self.silent_groups = list(response.silent_groups)
        self.responded_at = now()
        self.is_outage = False
        if response.HasField("proven_us"):
            proven = response.proven_us / 1e6
            copy.proof = min((sent + proven / DRIFT, sent_wall + proven / DRIFT), copy.proof, key=age_of)
            copy.cleared = max(copy.cleared, copy.begun, sent + min(proven, 0))
            self._forget_before(copy.cleared)
        return bool(response.rows)

    def note_writes(self, keys: Iterable[bytes]) -> None:
        for key in keys:
            if key.startswith(self.prefix):
                self._add_pending(key, None)

    def note_range(self, start: bytes = b"", end: bytes = NO_END) -> None:
        """A change of an overlapping range sends all reads to the router, until the copy has it."""
        first, after_last = span_of(self.prefix, start, end)
        noted_at = now()
        if first < after_last and noted_at > self.barrier:
            self.barrier = noted_at

    def note_read(self, key: bytes, found: pb.Value | None, began: float) -> None:
        """Keeps a key at the router if that has returned something that the copy lacks."""
        entry = self.pending.get(key)
        copy = self.copy
        is_complete = self.barrier < copy.cleared
        own = copy.rows.get(key)
        version, own_version = found.version if found else 0, own.version if own else 0
        if not entry:
            if not (is_complete and (version == own_version or 0 < version < own_version)):
                self._add_pending(key, version)
        elif is_complete and own and own == found and entry[0] < began:
            # A higher version would prove nothing here, because it can belong to a lost history.
            self._forget(key, entry)
        elif entry[1] != version:
            self._add_pending(key, version)

    def _add_pending(self, key: bytes, version: int | None) -> None:
        pending = self.pending
        entry = now(), version
        if not self.has_ended and (key not in pending or pending[key][0] <= entry[0]):
            pending[key] = entry
        if len(pending) > PENDING_MAX:
            self.note_range()
            self._forget_before(self.barrier)

    def _forget_before(self, limit: float) -> None:
        for key, entry in self.pending.copy().items():
            if entry[0] < limit:
                self._forget(key, entry)

    def _forget(self, key: bytes, entry: object) -> None:
        """Another thread may have written the key again."""
        if key in self.pending and self.pending[key] is entry:
            del self.pending[key]

    def _name(self) -> str:
        return f"the prefix {shown(self.prefix)} of '{self._request.keyspace}'"

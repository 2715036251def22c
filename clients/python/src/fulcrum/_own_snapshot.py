"""The snapshot that a router takes for one long scan, count or batch.

Pages that a router has sent can still be lost, and the application takes them at its own pace. Only the client knows
whether the read goes on. Its requests use the background loop, because the caller's loop can block or end first.
"""

import atexit
import math
import os
import time
from collections.abc import Iterable, Iterator

from fulcrum import _wire as wire
from fulcrum._core import Core, Retries
from fulcrum._runtime import now
from fulcrum._threads import in_background
from fulcrum.v1 import kv_pb2 as kv

# Seconds between two renewals. No timer sends them, so the snapshot of an idle reader expires.
KEEP_EVERY = 60.0
# Seconds for which closing a client, or the end of the process, waits for releases that are in flight.
RELEASE_WAIT = 1.0
RELEASE_CHECK_EVERY = 0.002

# The snapshots whose release is in flight.
_releasing: set[OwnSnapshot] = set()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_releasing.clear)


class OwnSnapshot:
    """No method waits or fails. The next page reports a lost snapshot, and one that was not released expires."""

    token = b""
    _keep_at = math.inf

    def __init__(self, core: Core) -> None:
        self.core = core

    def observe(self, token: bytes) -> None:
        """Takes the field `snapshot` of a response."""
        if token:
            self.token = token
            self._keep_at = now() + KEEP_EVERY
            self._pid = os.getpid()

    def keep_if_due(self) -> None:
        if now() >= self._keep_at:
            self._keep_at = now() + KEEP_EVERY
            in_background(self._keep(kv.KeepSnapshotRequest(snapshot=self.token)))

    def keep_during[T](self, rows: Iterable[T]) -> Iterator[T]:
        for row in rows:
            # This comparison saves a call for each row.
            if now() >= self._keep_at:
                self.keep_if_due()
            yield row

    def end(self) -> None:
        """A forked child leaves the snapshot to its parent."""
        token, self.token = self.token, b""
        self._keep_at = math.inf
        if not token or self._pid != os.getpid():
            return
        _releasing.add(self)
        if not in_background(self._end(kv.EndSnapshotRequest(snapshot=token))):
            _releasing.discard(self)

    async def _keep(self, request: kv.KeepSnapshotRequest) -> None:
        await self.core.call(wire.KEEP_SNAPSHOT, request, Retries(self.core.deadline()))

    async def _end(self, request: kv.EndSnapshotRequest) -> None:
        try:
            await self.core.call(wire.END_SNAPSHOT, request, Retries(self.core.deadline()))
        finally:
            _releasing.discard(self)


def release_pauses(core: Core | None = None) -> Iterator[float]:
    """Yields pauses until the releases of a client have ended. A short program would otherwise never send them."""
    deadline = now() + RELEASE_WAIT
    while now() < deadline and any(core in (None, snapshot.core) for snapshot in list(_releasing)):
        yield RELEASE_CHECK_EVERY


@atexit.register
def wait_for_releases(core: Core | None = None) -> None:
    for pause in release_pauses(core):
        time.sleep(pause)

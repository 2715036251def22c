"""The reads of one attempt. After an abort, they use a snapshot or read locks, so the transaction cannot starve."""

import contextlib
from collections import defaultdict

from fulcrum import _wire as wire
from fulcrum._core import Core, Retries
from fulcrum._history import History
from fulcrum._runtime import spawn
from fulcrum._session import Session
from fulcrum.errors import FulcrumError
from fulcrum.v1 import transactions_pb2 as txn

Place = tuple[str, bytes]
"""The name of a keyspace, and a key in it."""
# Seconds for releasing read locks. They also expire.
RELEASE_TIMEOUT = 1.0


class Reader:
    def __init__(
        self, core: Core, commit: txn.CommitRequest, deadline: float, takes_locks: bool, history: History
    ) -> None:
        self.history = history
        self.is_snapshot = False
        """Whether all results came from one consistent read."""
        self.sessions: defaultdict[str, set[Session]] = defaultdict(set)
        """The sessions of the client and of the handles that the attempt has used, by keyspace."""
        self._core = core
        self._commit = commit
        self.deadline = deadline
        self.takes_locks = takes_locks

        self._keys: list[Place] = []
        self._ranges: list[txn.RangeRead] = []
        self._prefetched_keys: dict[Place, txn.Observed] = {}
        self._prefetched_ranges: list[tuple[txn.RangeRead, txn.RangeRows]] = []
        self._releases: list[txn.TransactionReadRequest] = []

    async def prefetch(self, aborted: Reader, consistent: bool) -> None:
        """Repeats the reads of an aborted attempt in one request. After a failure, the function sends its own."""
        keys = list(dict.fromkeys(aborted._keys))
        if not (keys or aborted._ranges):
            return

        self.sessions = aborted.sessions
        with contextlib.suppress(FulcrumError):
            response = await self._send(keys, aborted._ranges, consistent=consistent)
            self._prefetched_keys = dict(zip(keys, response.observed, strict=True))
            self._prefetched_ranges = list(zip(aborted._ranges, response.ranges, strict=True))
            self.is_snapshot = consistent

    async def get(self, keys: list[Place]) -> list[txn.Observed]:
        self._keys += keys
        if all(key in self._prefetched_keys for key in keys):
            return [self._prefetched_keys[key] for key in keys]
        return list((await self._send(keys, [])).observed)

    async def scan(self, read: txn.RangeRead) -> txn.RangeRows:
        self._ranges.append(read)
        for prefetched, rows in self._prefetched_ranges:
            if prefetched == read:
                return rows
        return (await self._send([], [read])).ranges[0]

    def release(self) -> None:
        """Releases the read locks in the background."""
        for request in self._releases:
            spawn(self._core.call(wire.READ, request, Retries(self._core.deadline(RELEASE_TIMEOUT))))

    async def _send(
        self, keys: list[Place], ranges: list[txn.RangeRead], consistent: bool = False
    ) -> txn.TransactionReadResponse:
        self.is_snapshot = False
        refs = [txn.KeyRef(keyspace=name, key=key) for name, key in keys]
        request = txn.TransactionReadRequest(id=self._commit.id, keys=refs, ranges=ranges, consistent=consistent)
        if self._commit.HasField("first_attempt"):
            request.first_attempt.CopyFrom(self._commit.first_attempt)

        # The release is recorded first, because a failed read may have taken locks too.
        if self.takes_locks:
            request.id.CopyFrom((await self._core.client_id(self.deadline)).begin_transaction())
            request.locking = request.LOCKING_ACQUIRE
            self._releases.append(
                txn.TransactionReadRequest(id=request.id, keys=refs, ranges=ranges, locking=request.LOCKING_RELEASE)
            )

        self.history.keyspace = self.history.keyspace or (refs or ranges)[0].keyspace
        response = await self._core.call(wire.READ, request, Retries(self.deadline, history=self.history))
        for name in {name for name, _ in keys} | {read.keyspace for read in ranges}:
            for session in list(self.sessions[name]):
                session.observe(response.receipts)
        return response

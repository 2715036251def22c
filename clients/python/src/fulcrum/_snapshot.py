"""Snapshots. Their reads are ordinary gets and scans that carry a token."""

import asyncio
import contextlib
import functools
import os
import weakref
from collections.abc import Iterable, Mapping
from typing import Any, Self, Unpack, cast

from fulcrum import _reads as reads, _wire as wire
from fulcrum._access import Access, Handle, access_of
from fulcrum._codecs import V
from fulcrum._core import Core, Retries
from fulcrum._keys import Key, encode_key, encode_keys
from fulcrum._results import Batch, Entry, Row
from fulcrum._runtime import Pending, cancel, deferred, detach, spawn
from fulcrum._scans import Cursor, Scan
from fulcrum._session import Session
from fulcrum._wire import BatchOptions, ScanOptions, Seconds, SnapshotScanOptions
from fulcrum.errors import FulcrumError, InvalidError
from fulcrum.v1 import kv_pb2 as kv

# Seconds for the release. A snapshot expires without it.
RELEASE_TIMEOUT = 2.0


class Snapshot:
    """Keyspaces at one cut. A keyspace is a name, or a handle that supplies its codec.

    The client renews the snapshot for up to 24 hours, until it is closed or garbage collected. It expires 60 s after
    its last renewal, so an asyncio program must not block the event loop that began it.
    """

    def __init__(self, core: Core, begun: kv.BeginSnapshotResponse) -> None:
        self._core = core
        self._token = begun.snapshot
        self._pid = os.getpid()
        self._is_closed = False
        self._renewals = detach(_renew(core, begun, weakref.ref(self)))

    async def get(self, keyspace: Handle[V] | str, key: Key, *, timeout: Seconds = None) -> Entry[V] | None:
        """Reads a key. Returns `None` if it had no value.

        Raises `InvalidError` with `SNAPSHOT_LOST` if the snapshot is closed or lost. Start again with a new one then.
        Raises `UnavailableError` after the timeout, and `InvalidError` for a keyspace outside the snapshot.
        """
        entry = await reads.get(_SnapshotAccess(self, keyspace), encode_key(key), {}, self._core.deadline(timeout))
        return entry if entry._values else None

    def get_many(
        self, keyspace: Handle[V] | str, keys: Iterable[Key], *, timeout: Seconds = None
    ) -> Pending[Batch[Row[V] | None]]:
        """Reads any number of keys, and returns a row or `None` for each. Raises the errors of `get`."""
        options: BatchOptions = {} if timeout is None else {"timeout": timeout}
        access = _SnapshotAccess(self, keyspace)
        encoded = encode_keys(keys)
        return deferred("Snapshot.get_many", lambda: reads.find_many(access, encoded, options))

    def scan(self, keyspace: Handle[V] | str, prefix: Key = b"", **options: Unpack[SnapshotScanOptions]) -> Scan[V]:
        """Yields the keys with a prefix, in order. The iteration raises the errors of `get`."""
        access = _SnapshotAccess(self, keyspace)
        return Scan(functools.partial(Cursor, access, encode_key(prefix), cast(ScanOptions, options)))

    async def count(
        self, keyspace: Handle[Any] | str, prefix: Key = b"", **options: Unpack[SnapshotScanOptions]
    ) -> int:
        """Counts the keys that `scan` would yield. Raises the errors of `get`."""
        return await Cursor(_SnapshotAccess(self, keyspace), encode_key(prefix), cast(ScanOptions, options)).count()

    async def close(self) -> None:
        """Releases the snapshot. A forked child does nothing. Raises nothing: after a failure, the snapshot expires."""
        if self._is_closed or os.getpid() != self._pid:
            return

        self._is_closed = True
        cancel(self._renewals)
        request = kv.EndSnapshotRequest(snapshot=self._token)
        retries = Retries(self._core.deadline(RELEASE_TIMEOUT))
        with contextlib.suppress(FulcrumError):
            await asyncio.shield(spawn(self._core.call(wire.END_SNAPSHOT, request, retries)))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class _SnapshotAccess(Access):
    """Has a session of its own, because the receipts of a snapshot say nothing about the keyspace's default level."""

    def __init__(self, snapshot: Snapshot, keyspace: Handle[Any] | str) -> None:
        named = access_of(snapshot._core, keyspace)
        super().__init__(snapshot._core, named.name, named.codec, Session())
        self._snapshot = snapshot

    def read_options(self, options: Mapping[str, object], names: frozenset[str] = frozenset()) -> kv.ReadOptions:
        wire.check_names(options, SnapshotScanOptions.__optional_keys__)
        if self._snapshot._is_closed:
            reason = "the snapshot is closed; nothing was read; finish all reads inside its `with` block"
            raise InvalidError(reason, code="SNAPSHOT_LOST")
        return kv.ReadOptions(snapshot=self._snapshot._token)


async def begin(core: Core, keyspaces: Iterable[Handle[Any] | str], keep_history: bool, timeout: Seconds) -> Snapshot:
    names = [access_of(core, keyspace).name for keyspace in keyspaces]
    request = kv.BeginSnapshotRequest(keyspaces=names, keep_history=wire.flag("keep_history", keep_history))
    return Snapshot(core, await core.call(wire.BEGIN_SNAPSHOT, request, Retries(core.deadline(timeout))))


async def _renew(core: Core, begun: kv.BeginSnapshotResponse, snapshot: weakref.ref[Snapshot]) -> None:
    """Ignores errors, because the next read reports a loss."""
    period = begun.keep_every_ms / 1000
    request = kv.KeepSnapshotRequest(snapshot=begun.snapshot)
    while True:
        await asyncio.sleep(period)
        if not snapshot() or core._is_closed:
            return
        with contextlib.suppress(FulcrumError):
            await core.call(wire.KEEP_SNAPSHOT, request, Retries(core.deadline(period)))

"""The reads of a mirror. `internals/mirror.md` says when the copy may serve them."""

import bisect
import dataclasses
import functools
import itertools
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Mapping
from typing import Any, Final, Self, Unpack, cast

from fulcrum import _reads as reads, _wire as wire
from fulcrum._access import Access
from fulcrum._codecs import Codec
from fulcrum._follower import DRIFT, Copy, Follower, age_of
from fulcrum._keys import OMITTED, Key, encode_key, encode_keys, shown
from fulcrum._results import Batch, Entry, Row, rows_of
from fulcrum._runtime import Pending, deferred, now
from fulcrum._scanned import check_bounds, contains, through
from fulcrum._scans import Cursor, Scan
from fulcrum._scope import current_scope
from fulcrum._session import Session
from fulcrum._wire import Duration, ScanOptions, Seconds, SnapshotScanOptions
from fulcrum.errors import FulcrumError, InvalidError, UnavailableError
from fulcrum.v1 import kv_pb2 as kv, types_pb2 as pb

MAX_STALE_MIN = 1.0
DEFAULT_MAX_BYTES = 64 << 20
# Seconds for which a read waits for the router if the copy could serve it, lowered.
LOWER_AFTER = 1.0
MISS: Final[Any] = object()


class Mirror[V = bytes]:
    """A copy of a prefix in memory, which a background thread keeps current. Keys are whole keys.

    Each read is `bounded`, and shows the acknowledged writes of this client. It asks a router if the copy cannot prove
    that. Like other weak reads, it can show a part of a transaction. Threads, event loops and forked children can share
    a mirror. It ends when it or its client is closed, or when it is garbage collected.
    """

    def __init__(self, access: Access, follower: Follower, max_stale: float, if_unreachable: float) -> None:
        self._core = access.core
        self._name = access.name
        self._follower = follower
        self._max_stale = max_stale
        self._if_unreachable = if_unreachable
        self._is_closed = False
        self.codec: Codec[V] = access.codec

    async def get(self, key: Key, *, timeout: Seconds = None) -> Entry[V] | None:
        """Reads a key. Returns `None` if it has no value. `timeout` applies if the read needs a router.

        Raises `InvalidError` for a key outside the prefix, and after `close`. Raises the errors of `Keyspace.get` if
        neither the copy nor a router can answer.
        """
        entry: Entry[V] | None = self._hit(key, timeout)
        if entry is not MISS:
            return entry

        encoded = self._inside(encode_key(key))

        def from_copy(copy: Copy, receipt: pb.Receipt, age: float) -> Entry[V]:
            entry: Entry[V] = Entry(encoded, (stored,) if (stored := copy.rows.get(encoded)) else (), self.codec)
            entry._receipt, entry._age = receipt, age
            return entry

        async def from_router(access: _Fallback) -> Entry[V]:
            entry = await reads.get(access, encoded, {}, self._core.deadline(access.timeout))
            access.note((entry,))
            return entry

        self._note_plain_reads((encoded,))
        entry = await self._read(lambda pending: encoded in pending, from_copy, from_router, timeout)
        return entry if entry._values else None

    def _hit(self, key: Key, timeout: Seconds) -> Any:
        """The usual get, with as few calls as possible. After `MISS`, `_read` decides."""
        if type(key) is not bytes:
            key = key.encode() if type(key) is str else encode_key(key)
        if timeout is not None:
            wire.seconds("timeout", timeout)
        follower = self._follower
        if key in follower.pending or current_scope():
            return MISS
        copy = follower.copy
        if follower.barrier >= copy.cleared:
            return MISS

        since, since_wall = copy.proof
        age, wall_age = now() - since, time.time() - since_wall
        age = DRIFT * (wall_age if wall_age > age else age)
        if age > self._max_stale:
            return MISS

        entry: Entry[V] | None = None
        if (stored := copy.rows.get(key)) is None:
            self._inside(key)
        else:
            entry = Entry(key, (stored,), self.codec)
            entry._receipt, entry._age = copy.receipt, age
        follower.hits += 1
        return entry

    def get_many(self, keys: Iterable[Key], *, timeout: Seconds = None) -> Pending[Batch[Row[V] | None]]:
        """Reads a list of keys, and returns a row or `None` for each. Raises the errors of `get`."""
        encoded = encode_keys(keys)
        return deferred("Mirror.get_many", lambda: self._get_many(encoded, timeout))

    async def _get_many(self, keys: list[bytes], timeout: Seconds) -> Batch[Row[V] | None]:
        if (batch := self._hit_many(keys, timeout)) is not None:
            return batch

        async def from_router(access: _Fallback) -> Batch[Row[V] | None]:
            rows = await reads.get_many(access, keys, {}, self._core.deadline(access.timeout))
            access.note(rows)
            return Batch([row if row._values else None for row in rows], rows._receipts)

        self._note_plain_reads([self._inside(key) for key in keys])
        from_copy = functools.partial(self._batch, keys)
        return await self._read(lambda pending: any(key in pending for key in keys), from_copy, from_router, timeout)

    def _hit_many(self, keys: list[bytes], timeout: Seconds) -> Batch[Row[V] | None] | None:
        follower = self._follower
        if timeout is not None:
            wire.seconds("timeout", timeout)
        if (follower.pending and not follower.pending.keys().isdisjoint(keys)) or current_scope():
            return None
        copy = follower.copy
        if follower.barrier >= copy.cleared or (age := age_of(copy.proof)) > self._max_stale:
            return None
        follower.hits += 1
        return self._batch(keys, copy, copy.receipt, age)

    def _batch(self, keys: list[bytes], copy: Copy, receipt: pb.Receipt, age: float) -> Batch[Row[V] | None]:
        find, codec = copy.rows.get, self.codec
        rows: list[Row[V] | None]
        rows = [Row(key, (stored,), codec) if (stored := find(key)) else self._absent(key) for key in keys]
        batch = Batch(rows, (receipt,))
        batch._age = age
        return batch

    def _absent(self, key: bytes) -> Row[V] | None:
        self._inside(key)
        return None

    def scan(self, prefix: Key = OMITTED, **options: Unpack[SnapshotScanOptions]) -> Scan[V]:
        """Yields the keys with a prefix, by default that of the mirror, in order. Raises the errors of `get`."""
        return Scan(functools.partial(_Cursor, self, prefix, cast(ScanOptions, options)))

    async def count(self, prefix: Key = OMITTED, **options: Unpack[SnapshotScanOptions]) -> int:
        """Counts the keys that `scan` would yield. Raises the errors of `get`."""
        return await _Cursor(self, prefix, cast(ScanOptions, options)).count()

    async def _read[T](
        self,
        is_pending: Callable[[Mapping[bytes, object]], bool],
        from_copy: Callable[[Copy, pb.Receipt, float], T],
        from_router: Callable[[_Fallback], Awaitable[T]],
        timeout: Seconds,
    ) -> T:
        """Chooses the source of a read."""
        follower = self._follower
        if self._is_closed:
            raise InvalidError("the mirror is closed; nothing was read; finish all reads inside its `with` block")
        follower.follow()

        def usable() -> tuple[Copy, float] | None:
            is_behind = is_pending(follower.pending)
            copy = follower.copy
            if is_behind or follower.barrier >= copy.cleared:
                return None
            return (copy, age) if (age := age_of(copy.proof)) <= self._if_unreachable else None

        found = usable()
        if not (found and (found[1] <= self._max_stale or follower.is_outage)):
            access = _Fallback(self, timeout, may_lower=found is not None)
            try:
                result = await from_router(access)
                follower.misses += 1
                return result
            except FulcrumError as error:
                is_silent = error.code == "GROUP_SILENT"
                is_rejected = isinstance(error, InvalidError) and not is_silent
                if found and not (is_silent or is_rejected) and follower.responded_at < access.began:
                    follower.is_outage = True
                if is_rejected or not (found := usable()):
                    follower.misses += 1
                    if is_silent:
                        raise UnavailableError(str(error), **vars(error)) from None
                    raise

        copy, age = found
        if age <= self._max_stale:
            follower.hits += 1
            return from_copy(copy, copy.receipt, age)
        follower.lowered += 1
        receipt = pb.Receipt(lowered=pb.LOWERED_BY_SILENCE)
        receipt.MergeFrom(copy.receipt)
        receipt.achieved.CopyFrom(wire.consistency(self._if_unreachable))
        return from_copy(copy, receipt, age)

    def _inside(self, key: bytes, may_be_empty: bool = False) -> bytes:
        prefix = self._follower.prefix
        if not (key.startswith(prefix) and (key or may_be_empty)):
            reason = f"{shown(key)} lies outside the mirror's prefix {shown(prefix)}" if key else "the key is empty"
            raise InvalidError(f"{reason}; nothing was read; pass a whole key that begins with the mirror's prefix")
        return key

    def _note_plain_reads(self, keys: Iterable[bytes]) -> None:
        if scope := current_scope():
            scope.plain_reads.keys.update((self._name, key) for key in keys)

    def close(self) -> None:
        """Frees the copy, and stops following the prefix. Raises nothing."""
        self._is_closed = True
        self._follower.end()

    def __del__(self) -> None:
        # The loop then ends, which frees the copy.
        self._follower.has_ended = True
        self._core.mirrors[self._name].discard(self._follower)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()


class _Fallback(Access):
    """One read at a router. It has the options that the router has chosen, and a session of its own."""

    def __init__(self, mirror: Mirror[Any], timeout: Seconds, may_lower: bool = False) -> None:
        super().__init__(mirror._core, mirror._name, mirror.codec, Session())
        self.began = now()
        self.timeout = min(self.core.deadline(timeout) - self.began, LOWER_AFTER) if may_lower else timeout
        self._follower = mirror._follower
        self._silent_groups = self._follower.silent_groups if may_lower else []

    def read_options(self, options: Mapping[str, object], names: frozenset[str] = frozenset()) -> kv.ReadOptions:
        wire.check_names(options, SnapshotScanOptions.__optional_keys__)
        read = kv.ReadOptions(silent_groups=self._silent_groups)
        read.MergeFrom(self._follower.fallback)
        return read

    def note(self, rows: Iterable[Row[Any]]) -> None:
        for row in rows:
            self._follower.note_read(row.key, row._values[0] if row._values else None, self.began)


class _Cursor(Cursor):
    """A pass with one page, so that one source serves all rows. A mirror that has ended streams those of a router."""

    def __init__(self, mirror: Mirror[Any], prefix: Key, options: ScanOptions) -> None:
        prefix = mirror._follower.prefix if prefix is OMITTED else mirror._inside(encode_key(prefix), True)
        super().__init__(_Fallback(mirror, None), prefix, options)
        check_bounds(prefix, self._request.start, self._request.end)
        self._mirror = mirror
        self._options = options

    async def count(self) -> int:
        def from_copy(copy: Copy, *_: object) -> int:
            return len(self._positions(copy.sorted_keys())[: self._limit])

        self._note(self._span)
        return await self._mirror._read(self._is_pending, from_copy, lambda at: self._at(at).count(), self._timeout)

    async def pages(self) -> AsyncGenerator[Batch[Row[Any]]]:
        if self._mirror._follower.has_ended and not self._mirror._is_closed:
            async for page in super().pages():
                yield page
            return

        page = await self._mirror._read(self._is_pending, self._from_copy, self._from_router, self._timeout)
        yield page
        if len(page) != self._limit:
            self._note(self._span)

    def rows_by_page(self) -> AsyncGenerator[Iterable[Row[Any]]]:
        return self.pages()

    def _is_pending(self, pending: Mapping[bytes, object]) -> bool:
        return any(contains(self._span, key) for key in list(pending))

    def _positions(self, keys: list[bytes]) -> range:
        start, end = (bisect.bisect_left(keys, bound) for bound in self._span)
        return range(start, end)[:: -1 if self._request.reverse else 1]

    def _from_copy(self, copy: Copy, receipt: pb.Receipt, age: float) -> Batch[Row[Any]]:
        keys = copy.sorted_keys()
        found = ((keys[at], stored) for at in self._positions(keys) if (stored := copy.rows.get(keys[at])))
        if self._request.keys_only:
            found = ((key, dataclasses.replace(stored, value=b"")) for key, stored in found)
        codec = self._mirror.codec
        page = Batch([Row(key, (stored,), codec) for key, stored in itertools.islice(found, self._limit)], (receipt,))
        page._age = age
        return page

    async def _from_router(self, access: _Fallback) -> Batch[Row[Any]]:
        rows: Batch[Row[Any]] = Batch()
        with self._at(access) as cursor:
            async for page in cursor._responses():
                rows += rows_of(page, access.codec)
                rows._receipts += page.receipts
        if self._limit == 0:
            return rows

        follower = self._mirror._follower
        span = through(self._span, rows[-1].key, self._request.reverse) if len(rows) == self._limit else self._span
        keys = follower.copy.sorted_keys()
        known = keys[bisect.bisect_left(keys, span[0]) : bisect.bisect_left(keys, span[1])]
        known += [key for key in list(follower.pending) if contains(span, key)]
        access.note(rows)
        for key in set(known).difference(row.key for row in rows):
            follower.note_read(key, None, access.began)
        return rows

    def _at(self, access: _Fallback) -> Cursor:
        cursor = Cursor(access, self._request.prefix, self._options)
        cursor._timeout = access.timeout
        return cursor


async def load(
    access: Access, prefix: bytes, max_stale: Duration, if_unreachable: Seconds, max_bytes: int, timeout: Seconds
) -> Mirror[Any]:
    max_stale = wire.seconds("max_stale", max_stale)
    if_unreachable = max_stale if if_unreachable is None else wire.seconds("if_unreachable", if_unreachable)
    if max_stale < MAX_STALE_MIN:
        raise InvalidError(f"`max_stale` is {max_stale:g} s; nothing was sent; pass at least {MAX_STALE_MIN:g} s")
    if if_unreachable < max_stale:
        raise InvalidError(f"`if_unreachable` is {if_unreachable:g} s; nothing was sent; pass at least `max_stale`")

    request = kv.MirrorRequest(keyspace=access.name, prefix=prefix, max_stale_ms=wire.consistency(max_stale).bounded_ms)
    follower = Follower(access.core, request, wire.integer("max_bytes", max_bytes, 1))
    try:
        await follower.load(timeout)
    except BaseException as error:
        follower.end()
        if isinstance(error, InvalidError) and str(error).startswith("UNIMPLEMENTED"):
            raise InvalidError("the router does not serve mirrors; upgrade the cluster to 0.3.0") from None
        raise
    follower.follow()
    return Mirror(access, follower, max_stale, if_unreachable)

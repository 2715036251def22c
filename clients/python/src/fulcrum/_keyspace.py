"""The calls on one keyspace. `_sync` derives the synchronous calls from these."""

import asyncio
import contextlib
import inspect
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Mapping
from typing import Unpack

from fulcrum import _wire as wire, errors
from fulcrum._access import Access
from fulcrum._core import Core, backoff
from fulcrum._lease import DEFAULT_TTL, Lease, Lock, acquire, try_acquire
from fulcrum._results import Batch, Counter, Deleted, Entry, Row, Written, receipt_of, values_of
from fulcrum._runtime import Opening, now
from fulcrum._watch import Watch
from fulcrum._wire import Data, ReadOptions, ScanOptions, Seconds, WriteOptions, to_bytes, ttl_ms
from fulcrum.v1 import kv_pb2 as kv, types_pb2 as pb

Merge = Callable[[list[bytes]], Data | Awaitable[Data | None] | None]
Values = Mapping[str, Data] | Mapping[bytes, Data]


class Keyspace:
    """A handle of a keyspace. Keys and values are bytes, or text that is encoded as UTF-8. Times are in seconds."""

    def __init__(self, core: Core, name: str) -> None:
        self.name = name
        self._core = core
        self._access = Access(core, name)

    async def get(self, key: Data, **options: Unpack[ReadOptions]) -> Entry | None:
        """Reads a key. Returns `None` if it has no value, and raises `ConflictError` if it has siblings."""
        entry = await self.siblings(key, **options)
        if not entry._values:
            return None
        entry._only()  # Raises if the key has siblings.
        return entry

    async def siblings(self, key: Data, **options: Unpack[ReadOptions]) -> Entry:
        """Reads all `values` of a key: none, one, or in a `leaderless` keyspace several."""
        return await self._access.get(to_bytes(key), options, self._core.deadline(options.get("timeout")))

    async def put(self, key: Data, value: Data, *, ttl: Seconds = None, **options: Unpack[WriteOptions]) -> Written:
        """Sets the value of a key. With `ttl`, the value expires.

        In a `leaderless` keyspace, the put replaces what this client has read. It reads first if it has read nothing.
        """
        request = kv.PutRequest(keyspace=self.name, key=to_bytes(key), value=to_bytes(value), ttl_ms=ttl_ms(ttl))
        return await self._access.replace(request, options)

    async def delete(self, key: Data, **options: Unpack[WriteOptions]) -> Written:
        """Deletes a key. In a `leaderless` keyspace, it removes the values that `put` would replace."""
        return await self._access.replace(kv.DeleteRequest(keyspace=self.name, key=to_bytes(key)), options)

    async def increment(
        self, key: Data, by: int = 1, *, ttl: Seconds = None, at_least: int | None = None, timeout: Seconds = None
    ) -> Counter:
        """Adds to a counter, and returns its new value. A key without a value counts as 0.

        `ttl` applies only if the increment creates the key. A result below `at_least` raises `ConditionFailedError`.
        """
        request = kv.IncrementRequest(
            keyspace=self.name, key=to_bytes(key), by=by, ttl_ms=ttl_ms(ttl), at_least=at_least
        )
        response = await self._access.write(wire.INCREMENT, request, self._core.deadline(timeout))

        counter = Counter(response.outcome.incremented.value)
        counter._receipt = response.receipt
        return counter

    async def update(self, key: Data, merge: Merge, *, ttl: Seconds = None, timeout: Seconds = None) -> Written:
        """Replaces the values of a key with `merge(values)`. A result of `None` deletes the key.

        A concurrent update is not lost. A `leaderless` keyspace keeps it as a sibling, which the next update merges.
        In other modes, the client calls `merge` again.
        """
        deadline = self._core.deadline(timeout)
        failures = 0
        while True:
            entry = await self.siblings(key, timeout=deadline - now())
            merged = merge(entry.values)
            value = await merged if inspect.isawaitable(merged) else merged

            # The write must replace only the values that `merge` has seen.
            options: WriteOptions = {"context": entry.context}
            if entry._receipt.mode != pb.MODE_LEADERLESS:
                options = {"if_version": entry.version} if entry.values else {"if_absent": True}
            options["timeout"] = deadline - now()

            write = self.delete(key, **options) if value is None else self.put(key, value, ttl=ttl, **options)
            with contextlib.suppress(errors.ConditionFailedError):
                return await write

            failures += 1
            pause = backoff(failures)
            if now() + 2 * pause >= deadline:
                raise errors.TransactionAbortedError(f"{key!r} kept changing; nothing was applied; retry later")
            await asyncio.sleep(pause)

    async def get_many(self, keys: Iterable[Data], **options: Unpack[ReadOptions]) -> Batch[Row | None]:
        """Reads keys in batches, and returns a row or `None` for each. The rows are not from one moment."""
        deadline = self._core.deadline(options.get("timeout"))
        rows = await self._access.get_many([to_bytes(key) for key in keys], options, deadline)
        return Batch([row if row._values else None for row in rows], rows._receipts)

    async def put_many(self, values: Values, *, ttl: Seconds = None, timeout: Seconds = None) -> Batch[int]:
        """Puts up to 1,024 keys and 8 MiB, and returns their versions. It is not atomic, and can raise `BatchError`."""
        request = kv.BatchWriteRequest(keyspace=self.name)
        add = request.writes.add
        expiry = ttl_ms(ttl)
        for key, value in values.items():
            write = add()
            write.key = to_bytes(key)
            write.put.value = to_bytes(value)
            if expiry:
                write.put.ttl_ms = expiry
        return await self._access.write_many(request, self._core.deadline(timeout))

    async def delete_many(self, keys: Iterable[Data], *, timeout: Seconds = None) -> Batch[int]:
        """Deletes up to 1,024 keys. See `put_many`."""
        writes = [pb.Write(key=to_bytes(key), delete={}) for key in keys]
        request = kv.BatchWriteRequest(keyspace=self.name, writes=writes)
        return await self._access.write_many(request, self._core.deadline(timeout))

    def scan(self, prefix: Data = b"", **options: Unpack[ScanOptions]) -> "Scan":
        """Yields the keys with a prefix, in order. A scan is not a snapshot.

        A prefix with a whole partition key, such as `order/{1001}/`, needs only one group.
        """
        return Scan(self._access, to_bytes(prefix), options)

    async def count(self, prefix: Data = b"", **options: Unpack[ScanOptions]) -> int:
        """Counts the keys that `scan` would yield."""
        return sum([page.count async for page in self._access.scan(to_bytes(prefix), options, count_only=True)])

    async def delete_prefix(self, prefix: Data) -> Deleted:
        """Deletes all keys with a prefix, which must not be empty. See `delete_range`."""
        return await self.delete_range(prefix)

    async def delete_range(
        self, prefix: Data = b"", *, start: Data = b"", end: Data = b"", all: bool = False, timeout: Seconds = None
    ) -> Deleted:
        """Deletes each key of a range that existed at the start of the call and was not written since.

        The call is not atomic, and is safe to repeat. The whole keyspace needs `all`. `timeout` applies to each page.
        """
        prefix, start, end = map(to_bytes, (prefix, start, end))
        token = self._access.session.token()
        total = Deleted(0, 0, [])
        request = kv.DeleteRangeRequest(keyspace=self.name, prefix=prefix, start=start, end=end, all=all, session=token)

        try:
            async for page in self._access.pages(wire.DELETE_RANGE, request, timeout):
                receipts = [receipt_of(receipt) for receipt in page.receipts]
                total = Deleted(total.deleted + page.deleted, total.skipped + page.skipped, receipts)
        except errors.FulcrumError as error:
            if not total.deleted:
                raise
            reason = f"the range delete stopped after at least {total.deleted} keys ({error.code}); repeat the call"
            raise errors.UnknownOutcomeError(reason) from error
        return total

    def watch(
        self, prefix: Data = b"", *, key: Data | None = None, include_current: bool = False, resume_token: bytes = b""
    ) -> Watch:
        """Yields each change of a prefix or of one key once, and resumes after failures.

        With `include_current`, the current values come first, followed by the event `current_complete`. With the
        `resume_token` of an earlier watch, the watch continues from there.
        """
        if key is not None and prefix:
            raise errors.InvalidError("a watch has either a prefix or a key; omit one")

        request = kv.WatchRequest(
            keyspace=self.name,
            key=None if key is None else to_bytes(key),
            prefix=to_bytes(prefix) or None,
            include_current=include_current,
        )
        return Watch(self._core, request, resume_token)

    def lease(self, ttl: float = DEFAULT_TTL) -> Lease:
        """Returns a lease: keys that the client renews, and that expire `ttl` (5 to 600 s) after it stops."""
        return Lease(self._access, ttl)

    def lock(self, key: Data, *, value: Data = b"", ttl: float = DEFAULT_TTL, timeout: Seconds = None) -> Opening[Lock]:
        """Waits for a lock, and renews it until its release. After `timeout`, raises `UnavailableError`.

        An election is a lock whose `value` names the leader. Other clients `get` or `watch` the key.
        """
        return Opening(lambda: acquire(self._access, to_bytes(key), value, ttl, timeout))

    async def try_lock(self, key: Data, *, value: Data = b"", ttl: float = DEFAULT_TTL) -> Lock | None:
        """Takes a lock if it is free, ahead of any waiting clients. Otherwise returns `None`."""
        return await try_acquire(Lock(self._access, ttl), to_bytes(key), value)


class Scan:
    """The rows of a range. Each iteration reads them again, and resumes after failures."""

    def __init__(self, access: Access, prefix: bytes, options: ScanOptions) -> None:
        self._access = access
        self._prefix = prefix
        self._options = options

    def __aiter__(self) -> AsyncGenerator[Row]:
        return (row async for page in self.pages() for row in page)

    async def pages(self) -> AsyncGenerator[Batch[Row]]:
        """Yields lists of rows with their receipts. A page can be empty."""
        async for page in self._access.scan(self._prefix, self._options):
            yield Batch((Row(row.key, values_of(row), row.context) for row in page.rows), page.receipts)

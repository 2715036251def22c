"""The calls on one keyspace. `_sync` derives the synchronous calls from these."""

import asyncio
import inspect
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Mapping
from contextlib import aclosing
from typing import Unpack

from fulcrum._access import Access
from fulcrum._core import Core, backoff
from fulcrum._lease import DEFAULT_TTL, Lease, Lock, acquire, try_acquire
from fulcrum._requests import Data, ReadOptions, WriteOptions, to_bytes, ttl_ms
from fulcrum._results import Batch, Counter, Deleted, Entry, Receipt, Row, Written
from fulcrum._router import DELETE, DELETE_RANGE, INCREMENT, PUT, SCAN
from fulcrum._runtime import Opening, now
from fulcrum._watch import Watch
from fulcrum.errors import ConditionFailedError, FulcrumError, InvalidError, TransactionAbortedError, conflict
from fulcrum.v1 import kv_pb2 as kv
from fulcrum.v1 import types_pb2 as pb


class Keyspace:
    """A handle of a keyspace. Keys and values are bytes, or text that is encoded as UTF-8. Times are in seconds."""

    def __init__(self, core: Core, name: str) -> None:
        self.name = name
        self._core, self._access = core, Access(core, name)

    async def get(self, key: Data, **options: Unpack[ReadOptions]) -> Entry | None:
        """Reads a key. Returns `None` if it has no value, and raises `ConflictError` if it has siblings."""
        entry = await self.siblings(key, **options)
        if len(entry._values) > 1:
            error = conflict(entry.key, len(entry._values))
            error.entry = entry
            raise error
        return entry if entry._values else None

    async def siblings(self, key: Data, **options: Unpack[ReadOptions]) -> Entry:
        """Reads all `values` of a key: none, one, or in a `leaderless` keyspace several."""
        key = to_bytes(key)
        return Entry(key, await self._access.get(key, options, self._core.deadline(options.get("timeout"))))

    async def put(
        self, key: Data, value: Data, *, ttl: float | None = None, **options: Unpack[WriteOptions]
    ) -> Written:
        """Sets the value of a key. With `ttl`, the value expires.

        In a `leaderless` keyspace, the put replaces what this client has read. It reads first if it has read nothing.
        """
        request = kv.PutRequest(keyspace=self.name, key=to_bytes(key), value=to_bytes(value), ttl_ms=ttl_ms(ttl))
        return Written(await self._access.replace(PUT, request, options))

    async def delete(self, key: Data, **options: Unpack[WriteOptions]) -> Written:
        """Deletes a key. In a `leaderless` keyspace, it removes the values that `put` would replace."""
        request = kv.DeleteRequest(keyspace=self.name, key=to_bytes(key))
        return Written(await self._access.replace(DELETE, request, options))

    async def increment(
        self,
        key: Data,
        by: int = 1,
        *,
        ttl: float | None = None,
        at_least: int | None = None,
        timeout: float | None = None,
    ) -> Counter:
        """Adds to a counter, and returns its new value. A key without a value counts as 0.

        `ttl` applies only if the increment creates the key. A result below `at_least` raises `ConditionFailedError`.
        """
        request = kv.IncrementRequest(
            keyspace=self.name, key=to_bytes(key), by=by, ttl_ms=ttl_ms(ttl), at_least=at_least
        )
        deadline = self._core.deadline(timeout)
        await self._access.mode(deadline)
        response = await self._access.write(INCREMENT, request, deadline)
        self._access.forget_contexts([request.key])
        counter = Counter(response.outcome.incremented.value)
        counter.receipt = Receipt(response.receipt)
        return counter

    async def update(
        self,
        key: Data,
        merge: Callable[[list[bytes]], Data | Awaitable[Data | None] | None],
        *,
        ttl: float | None = None,
        timeout: float | None = None,
    ) -> Written:
        """Replaces the values of a key with `merge(values)`. A result of `None` deletes the key.

        A concurrent update is not lost. A `leaderless` keyspace keeps it as a sibling, which the next update merges.
        In other modes, the client calls `merge` again.
        """
        deadline, failures = self._core.deadline(timeout), 0
        while True:
            entry = await self.siblings(key, timeout=deadline - now())
            merged = merge(entry.values)
            value = await merged if inspect.isawaitable(merged) else merged
            options: WriteOptions = {"timeout": deadline - now()}
            if entry.receipt.message.mode == pb.MODE_LEADERLESS:
                options["context"] = entry.context
            elif entry.values:
                options["if_version"] = entry.version
            else:
                options["if_absent"] = True
            try:
                return await (
                    self.delete(key, **options) if value is None else self.put(key, value, ttl=ttl, **options)
                )
            except ConditionFailedError:
                failures += 1
            pause = backoff(failures)
            if now() + 2 * pause >= deadline:
                raise TransactionAbortedError(
                    f"{key!r} changed during each of {failures} attempts; nothing was applied; retry later"
                )
            await asyncio.sleep(pause)

    async def get_many(self, keys: Iterable[Data], **options: Unpack[ReadOptions]) -> Batch[Row | None]:
        """Reads keys in batches, and returns a row or `None` for each. The rows are not from one moment."""
        asked = [to_bytes(key) for key in keys]
        found, receipts = await self._access.get_many(asked, options, self._core.deadline(options.get("timeout")))
        return Batch([row if (row := found[key])._values else None for key in asked], receipts)

    async def put_many(
        self,
        values: Mapping[str, Data] | Mapping[bytes, Data],
        *,
        ttl: float | None = None,
        timeout: float | None = None,
    ) -> Batch[int]:
        """Puts up to 1,024 keys and 8 MiB, and returns their versions. It is not atomic, and can raise `BatchError`."""
        request = kv.BatchWriteRequest(keyspace=self.name)
        keys, add, expiry = [to_bytes(key) for key in values], request.writes.add, ttl_ms(ttl)
        for key, value in zip(keys, values.values(), strict=True):
            put = add(key=key).put
            put.value = to_bytes(value)
            if expiry:
                put.ttl_ms = expiry
        return Batch(*await self._access.write_many(request, keys, self._core.deadline(timeout)))

    async def delete_many(self, keys: Iterable[Data], *, timeout: float | None = None) -> Batch[int]:
        """Deletes up to 1,024 keys. See `put_many`."""
        asked = [to_bytes(key) for key in keys]
        request = kv.BatchWriteRequest(keyspace=self.name, writes=[pb.Write(key=key, delete={}) for key in asked])
        return Batch(*await self._access.write_many(request, asked, self._core.deadline(timeout)))

    def scan(
        self,
        prefix: Data = b"",
        *,
        start: Data = b"",
        end: Data = b"",
        reverse: bool = False,
        limit: int | None = None,
        keys_only: bool = False,
        **options: Unpack[ReadOptions],
    ) -> "Scan":
        """Yields the keys with a prefix, from `start` up to but excluding `end`. A scan is not a snapshot.

        A prefix with a whole partition key, such as `order/{1001}/`, needs only one group.
        """
        prefix, start, end = map(to_bytes, (prefix, start, end))
        request = kv.ScanRequest(prefix=prefix, start=start, end=end, reverse=reverse, keys_only=keys_only)
        return Scan(self._access, request, limit, options)

    async def count(
        self, prefix: Data = b"", *, start: Data = b"", end: Data = b"", **options: Unpack[ReadOptions]
    ) -> int:
        """Counts the keys that `scan` would yield."""
        scan = self.scan(prefix, start=start, end=end, **options)
        scan._request.count_only = True
        return sum([page.count async for page in scan._responses()])

    async def delete_prefix(self, prefix: Data) -> Deleted:
        """Deletes all keys with a prefix, which must not be empty. See `delete_range`."""
        return await self.delete_range(prefix)

    async def delete_range(
        self,
        prefix: Data = b"",
        *,
        start: Data = b"",
        end: Data = b"",
        all: bool = False,
        timeout: float | None = None,
    ) -> Deleted:
        """Deletes each key of a range that existed at the start of the call and was not written since.

        The call is not atomic, and is safe to repeat. The whole keyspace needs `all`. `timeout` applies to each page.
        """
        prefix, start, end = map(to_bytes, (prefix, start, end))
        request = kv.DeleteRangeRequest(keyspace=self.name, prefix=prefix, start=start, end=end, all=all)
        if token := self._access.state.token():
            request.session.CopyFrom(token)
        total = Deleted(0, 0, [])
        try:
            async with aclosing(self._core.pages(DELETE_RANGE, request, timeout)) as pages:
                async for page in pages:
                    self._access.observe(page.receipts)
                    receipts = [Receipt(receipt) for receipt in page.receipts]
                    total = Deleted(total.deleted + page.deleted, total.skipped + page.skipped, receipts)
        except FulcrumError as error:
            if total.deleted and error.nothing_applied:
                error.nothing_applied = False
                error.args = (f"the range delete stopped after {total.deleted} keys ({error.code}); repeat the call",)
            raise
        return total

    def watch(
        self,
        prefix: Data = b"",
        *,
        key: Data | None = None,
        include_current: bool = False,
        resume_token: bytes | None = None,
    ) -> Watch:
        """Yields each change of a prefix or of one key once, and resumes after failures.

        With `include_current`, the current values come first, followed by the event `current_complete`. With the
        `resume_token` of an earlier watch, the watch continues from there.
        """
        if key is not None and prefix:
            raise InvalidError("a watch has either a prefix or a key; omit one")
        request = kv.WatchRequest(keyspace=self.name, include_current=include_current)
        if key is not None:
            request.key = to_bytes(key)
        elif prefix:
            request.prefix = to_bytes(prefix)
        return Watch(self._core, request, resume_token)

    def lease(self, ttl: float = DEFAULT_TTL) -> Lease:
        """Returns a lease: keys that the client renews, and that expire `ttl` (at least 5 s) after it stops."""
        return Lease(self._access, ttl)

    def lock(
        self, key: Data, *, value: Data = b"", ttl: float = DEFAULT_TTL, timeout: float | None = None
    ) -> Opening[Lock]:
        """Waits for a lock, and renews it until its release. After `timeout`, raises `LockTimeoutError`.

        An election is a lock whose `value` names the leader. Other clients `get` or `watch` the key.
        """
        return Opening(lambda: acquire(self._access, to_bytes(key), to_bytes(value), ttl, timeout))

    async def try_lock(self, key: Data, *, value: Data = b"", ttl: float = DEFAULT_TTL) -> Lock | None:
        """Takes a lock if it is free, ahead of any waiting clients. Otherwise returns `None`."""
        return await try_acquire(self._access, to_bytes(key), to_bytes(value), ttl)


class Scan:
    """The rows of a range. Each iteration reads them again, and resumes after failures."""

    def __init__(self, access: Access, request: kv.ScanRequest, limit: int | None, options: ReadOptions) -> None:
        self._access, self._request, self._limit, self._options = access, request, limit, options

    async def __aiter__(self) -> AsyncGenerator[Row, None]:
        async for page in self.pages():
            for row in page:
                yield row

    async def pages(self) -> AsyncGenerator[Batch[Row], None]:
        """Yields lists of rows with their receipts. A page can be empty."""
        async for page in self._responses():
            self._access.forget_contexts(row.key for row in page.rows)
            rows = (Row(r.key, (r.value,) if r.HasField("value") else r.siblings, r.context) for r in page.rows)
            yield Batch(rows, page.receipts)

    async def _responses(self) -> AsyncGenerator[kv.ScanPage, None]:
        if self._limit == 0:
            return
        core, timeout = self._access.core, self._options.get("timeout")
        options = await self._access.read_options(self._options, core.deadline(timeout))
        request = kv.ScanRequest(keyspace=self._access.name, limit=self._limit, options=options)
        request.MergeFrom(self._request)
        async with aclosing(core.pages(SCAN, request, timeout)) as pages:
            async for page in pages:
                self._access.observe(page.receipts)
                yield page
                if self._limit:
                    # A resumed scan asks only for the remaining rows.
                    request.limit -= len(page.rows)
                    if not request.limit:
                        return

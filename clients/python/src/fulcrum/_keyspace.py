"""The calls on one keyspace. `_sync` derives the synchronous calls from these."""

import enum
import functools
import inspect
import math
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Mapping
from typing import Any, Final, TypeVar, Unpack, overload

from fulcrum import _reads as reads, _wire as wire, errors
from fulcrum._access import Access
from fulcrum._codecs import Codec, M, V, codec_of
from fulcrum._core import Retries, may_have_applied
from fulcrum._history import History
from fulcrum._keys import OMITTED, Key, encode_key, encode_keys
from fulcrum._lease import DEFAULT_TTL, Claim, Lease, Lock, acquire, get_lock, holder_name, limit_if_nested, try_acquire
from fulcrum._mirror import DEFAULT_MAX_BYTES, Mirror, load
from fulcrum._results import Appended, Batch, Counter, Deleted, Entry, HeldLock, Row, Written, held_lock_of, receipt_of
from fulcrum._runtime import Closing, Opening, Pending, deferred, now
from fulcrum._scanned import span_of
from fulcrum._scans import Cursor, Scan, stream_pages
from fulcrum._scope import check_outside_transaction
from fulcrum._session import Session
from fulcrum._snapshot import Snapshot
from fulcrum._updates import Update, touch, until_unchanged
from fulcrum._watch import STALL_TIMEOUT, Watch, follow
from fulcrum._wire import (
    BatchOptions,
    Condition,
    Data,
    Duration,
    ReadOptions,
    ScanOptions,
    Seconds,
    WriteOptions,
    ttl_ms,
)
from fulcrum._writes import Replacement, append, append_many, replace, store, write_many, write_one
from fulcrum.v1 import kv_pb2 as kv, types_pb2 as pb

K = TypeVar("K", bound=Key)


class DeleteKey(enum.Enum):
    """The type of `DELETE_KEY`."""

    DELETE_KEY = enum.auto()


DELETE_KEY: Final = DeleteKey.DELETE_KEY
"""The function of `update` returns this to delete the key."""


class Keyspace[V = bytes]:
    """A handle of a keyspace, whose `codec` converts the values. A duration is seconds or a `timedelta`.

    A key is a tuple such as `("order", partition(customer), 7)`, bytes, or text that is encoded as UTF-8.
    Inside a transaction's function, the writes of a handle raise `InvalidError`. See `fulcrum.outside_transaction`.
    """

    def __init__(self, access: Access) -> None:
        self._core = access.core
        self._access = access
        self.name = access.name
        self.codec: Codec[V] = access.codec

    @overload
    def with_codec[W](self, codec: Codec[W]) -> Keyspace[W]: ...
    @overload
    def with_codec(self, codec: type[M]) -> Keyspace[M]: ...
    def with_codec(self, codec: Any) -> Keyspace[Any]:
        """Returns a handle with another codec and the same session. Raises `TypeError` if `codec` is none."""
        return Keyspace(Access(self._core, self.name, codec_of(codec), self._access.own_session))

    def with_session(self, token: str | None) -> Keyspace[V]:
        """Returns a handle that continues the session of a `session_token`. `None` or `""` starts a new session.

        Its reads default to the level `session`. The token affects no other handle, so it can come from a cookie.
        Raises `InvalidError` if the text is no token.
        """
        if not isinstance(token, str | None):
            raise TypeError(f"a session token must be str or None, not {type(token).__name__}")

        session = Session.parse(token or "")
        session.mode = self._core.sessions[self.name].mode
        return Keyspace(Access(self._core, self.name, self.codec, session))

    def session_token(self) -> str:
        """Returns what this handle has read and written, as text for `with_session` in any package. Raises nothing."""
        return self._access.session.export()

    async def get(self, key: Key, **options: Unpack[ReadOptions]) -> Entry[V] | None:
        """Reads a key. Returns `None` if it has no value.

        Raises `ConflictError` if the key has siblings, and `UnavailableError` after the timeout.
        """
        entry = await reads.get(self._access, encode_key(key), options, self._core.deadline(options.get("timeout")))
        if not entry._values:
            return None
        entry._only()  # Raises if the key has siblings.
        return entry

    async def siblings(self, key: Key, **options: Unpack[ReadOptions]) -> Entry[V]:
        """Reads all `values` of a key: none, one, or in a `leaderless` keyspace several.

        Raises `UnavailableError` after the timeout.
        """
        return await reads.get(self._access, encode_key(key), options, self._core.deadline(options.get("timeout")))

    @overload
    def put(
        self: Keyspace[bytes],
        key: Key,
        value: Data,
        *,
        ttl: Seconds = None,
        keep_expiry: bool = False,
        **options: Unpack[WriteOptions],
    ) -> Pending[Written]: ...
    @overload
    def put(
        self, key: Key, value: V, *, ttl: Seconds = None, keep_expiry: bool = False, **options: Unpack[WriteOptions]
    ) -> Pending[Written]: ...
    def put(
        self, key: Key, value: Any, *, ttl: Seconds = None, keep_expiry: bool = False, **options: Unpack[WriteOptions]
    ) -> Pending[Written]:
        """Sets the value of a key. By default, the value never expires, even if the key had an expiry.

        With `ttl`, the value expires. With `keep_expiry`, it takes over the expiry of the value that it replaces. If
        the key has no value, the new one then never expires, which `if_exists` prevents. A `leaderless` keyspace
        rejects `keep_expiry`, so use `update` there.

        In a `leaderless` keyspace, the put replaces what this client has read. It reads first if it has read nothing.

        Raises `ConditionFailedError` if the condition does not hold. After the timeout, raises `UnavailableError`, or
        `UnknownOutcomeError` if the write may have been applied.
        """
        data = self.codec.encode(value)
        request = kv.PutRequest(keyspace=self.name, key=encode_key(key), value=data, **wire.expiry(ttl, keep_expiry))
        return self._replace("Keyspace.put", request, options)

    def delete(self, key: Key, **options: Unpack[WriteOptions]) -> Pending[Written]:
        """Deletes a key. In a `leaderless` keyspace, it first reads the key from `read_quorum` replicas.

        Raises the errors of `put`.
        """
        request = kv.DeleteRequest(keyspace=self.name, key=encode_key(key))
        return self._replace("Keyspace.delete", request, options)

    def _replace(self, name: str, request: Replacement, options: WriteOptions) -> Pending[Written]:
        wire.check_names(options, WriteOptions.__optional_keys__)
        is_blind = wire.flag("blind", options.get("blind", False))
        request.context = wire.opaque("context", options.get("context", b""))
        if condition := wire.condition(options, self.codec.encode):
            request.condition.CopyFrom(condition)
        send = store if condition or is_blind or "context" in options else replace
        return self._write(name, send, request, options.get("timeout"))

    def _write[T](self, name: str, send: Callable[..., Pending[T]], request: object, timeout: Seconds) -> Pending[T]:
        def start() -> Pending[T]:
            check_outside_transaction()
            return send(self._access, request, self._core.deadline(timeout), History())

        return deferred(name, start)

    async def increment(
        self,
        key: Key,
        by: int = 1,
        *,
        ttl: Seconds = None,
        at_least: int | None = None,
        at_most: int | None = None,
        timeout: Seconds = None,
    ) -> Counter:
        """Adds to a counter, and returns its new value. A key without a value counts as 0.

        `ttl` applies only if the increment creates the key. Raises `ConditionFailedError` for a result below
        `at_least` or above `at_most`. The result and that error have the counter's `expires_at_ms`. Also raises
        `InvalidError` with `NOT_INCREMENTED` if the value is no counter, and the errors of `put`.
        """
        check_outside_transaction()
        step = wire.increment(by, ttl, at_least, at_most)
        request = kv.IncrementRequest(keyspace=self.name, key=encode_key(key), **step)
        response = await write_one(self._access, wire.INCREMENT, request, self._core.deadline(timeout), History())

        counter = Counter(response.outcome.incremented.value)
        counter._receipt = response.receipt
        counter.expires_at_ms = response.outcome.incremented.expires_at_ms or None
        return counter

    @overload
    def append(
        self: Keyspace[bytes], prefix: Key, value: Data, *, ttl: Seconds = None, timeout: Seconds = None
    ) -> Pending[Appended]: ...
    @overload
    def append(self, prefix: Key, value: V, *, ttl: Seconds = None, timeout: Seconds = None) -> Pending[Appended]: ...
    def append(self, prefix: Key, value: Any, *, ttl: Seconds = None, timeout: Seconds = None) -> Pending[Appended]:
        """Stores a value under the prefix and one more integer part, which the group chooses. The result has the `key`.

        A reader that has seen an appended key never finds a new one before it. Raises `InvalidError` for a prefix
        without a whole partition key, and with `NOT_IN_MODE` for a `leaderless` keyspace. Raises the errors of `put`.
        """
        data = self.codec.encode(value)
        request = kv.AppendRequest(keyspace=self.name, prefix=encode_key(prefix), value=data, ttl_ms=ttl_ms(ttl))
        return self._write("Keyspace.append", append, request, timeout)

    @overload
    def append_many(
        self: Keyspace[bytes], prefix: Key, values: Iterable[Data], *, ttl: Seconds = None, timeout: Seconds = None
    ) -> Pending[Batch[bytes]]: ...
    @overload
    def append_many(
        self, prefix: Key, values: Iterable[V], *, ttl: Seconds = None, timeout: Seconds = None
    ) -> Pending[Batch[bytes]]: ...
    def append_many(
        self, prefix: Key, values: Iterable[Any], *, ttl: Seconds = None, timeout: Seconds = None
    ) -> Pending[Batch[bytes]]:
        """Appends any number of values in order, and returns their keys. It is not atomic.

        Above 1,024 values or 900 KiB, the call needs several requests, and a failure stops the later ones. Raises
        `BatchError` with `appended_keys` if an earlier request has succeeded, and otherwise the errors of `append`.
        """
        if isinstance(values, str | bytes | Mapping):
            raise TypeError(f"`values` must be a list, but a {type(values).__name__} is one value; use `append`")

        key = encode_key(prefix)
        expiry = ttl_ms(ttl)
        writes = [pb.Write(key=key, append={"value": self.codec.encode(value), "ttl_ms": expiry}) for value in values]
        return self._write("Keyspace.append_many", append_many, writes, timeout)

    async def follow(self, prefix: Key, *, after: Key | None = None) -> AsyncGenerator[Row[V]]:
        """Yields the stored rows of a feed after the key `after`, and then each new row. It never ends.

        The call skips deletes, and each key that is not above the last one. Raises `InvalidError` if `after` lies
        outside the prefix, or at a key that is longer than those of its appends. Raises the errors of `Watch.poll`
        except `CompactedError`. After `UnavailableError`, follow again after the last key.
        """
        async with Closing(follow(self._access, encode_key(prefix), after)) as messages:
            async for rows in messages:
                for row in rows:
                    yield row

    async def touch(self, key: Key, ttl: Duration, *, timeout: Seconds = None) -> bool:
        """Makes a value live for at least `ttl` more, and returns whether the key has a value.

        It never shortens an expiry, and leaves a value without one alone. It writes the value again, so the version
        grows. Raises `ConflictError` if the key has siblings, and the errors of `update`.
        """
        check_outside_transaction()
        encoded = encode_key(key)
        extension_ms = ttl_ms(wire.seconds("ttl", ttl))
        deadline = self._core.deadline(timeout)
        return await until_unchanged(encoded, lambda: touch(self._access, encoded, extension_ms, deadline), deadline)

    async def update(
        self,
        key: Key,
        merge: Callable[[list[V]], V | DeleteKey | Awaitable[V | DeleteKey]],
        *,
        ttl: Seconds = None,
        timeout: Seconds = None,
    ) -> Written:
        """Replaces the values of a key with `merge(values)`, or deletes them if that is `fulcrum.DELETE_KEY`.

        A concurrent update is not lost. A `leaderless` keyspace keeps it as a sibling, which the next update merges.
        In other modes, the client calls `merge` again. It also does so before a `leaderless` delete, unless its first
        read had the level `session`. Without `ttl`, the expiry stays.

        After two conflicts, the call continues as a transaction if the mode has them, so writers cannot starve it.

        Raises `TypeError` if `merge` returns `None`, and `TransactionAbortedError` if the key keeps changing until the
        timeout. Also raises `DecodeError`, the exceptions of `merge`, and the errors of `put`.
        """

        async def change(entry: Row[V]) -> bytes | None:
            merged = merge(entry.values)
            return self._encode_merged(await merged if inspect.isawaitable(merged) else merged)

        return await self._update(key, change, ttl, timeout)

    def _encode_merged(self, merged: Any) -> bytes | None:
        """Returns `None` for a deletion."""
        if merged is None:
            advice = "return the new value, or `fulcrum.DELETE_KEY` to delete the key"
            raise TypeError(f"the function of `update` returned None; nothing was written; {advice}")
        return None if merged is DELETE_KEY else self.codec.encode(merged)

    async def _update(
        self, key: Key, change: Callable[[Row[V]], Awaitable[bytes | None]], ttl: Seconds, timeout: Seconds
    ) -> Written:
        check_outside_transaction()
        encoded = encode_key(key)
        expiry = wire.expiry(ttl, keep_expiry=ttl is None)
        deadline = self._core.deadline(timeout)
        return await until_unchanged(encoded, Update(self, encoded, change, expiry, deadline).attempt, deadline)

    def get_many(self, keys: Iterable[Key], **options: Unpack[BatchOptions]) -> Pending[Batch[Row[V] | None]]:
        """Reads a list of keys, and returns a row or `None` for each. At `linearizable`, the result is whole.

        A whole result shows no part of a transaction. Raises `InvalidError` with `NOT_WHOLE` if it cannot be whole.
        Raises `TypeError` for a string or tuple, which is one key. Raises `UnavailableError` after the timeout.
        """
        encoded = encode_keys(keys)
        return deferred("Keyspace.get_many", lambda: reads.find_many(self._access, encoded, options))

    @overload
    def put_many(
        self: Keyspace[bytes],
        values: Mapping[K, Data],
        *,
        conditions: Mapping[K, Condition] = OMITTED,
        ttl: Seconds = None,
        keep_expiry: bool = False,
        timeout: Seconds = None,
    ) -> Pending[Batch[int]]: ...
    @overload
    def put_many(
        self,
        values: Mapping[K, V],
        *,
        conditions: Mapping[K, Condition] = OMITTED,
        ttl: Seconds = None,
        keep_expiry: bool = False,
        timeout: Seconds = None,
    ) -> Pending[Batch[int]]: ...
    def put_many(
        self,
        values: Mapping[K, Any],
        *,
        conditions: Mapping[K, Condition] = OMITTED,
        ttl: Seconds = None,
        keep_expiry: bool = False,
        timeout: Seconds = None,
    ) -> Pending[Batch[int]]:
        """Puts any number of keys, and returns their versions. It is not atomic.

        Without `ttl` or `keep_expiry`, the values never expire, as for `put`. `conditions` gives some or all keys a
        condition of their own, as in `{key: {"if_version": 7}}`.

        Raises `BatchError` if some writes fail or their conditions do not hold, and the errors of `put`.
        """
        if not isinstance(values, Mapping):
            raise TypeError(f"`values` must be a dict of keys and values, not {type(values).__name__}")

        request = kv.BatchWriteRequest(keyspace=self.name)
        add = request.writes.add
        encode = self.codec.encode
        expiry = pb.Write.Put(**wire.expiry(ttl, keep_expiry))
        has_expiry = expiry.ByteSize() > 0
        for key, value in values.items():
            write = add()
            write.key = key if isinstance(key, bytes) else encode_key(key)
            write.put.value = encode(value)
            if has_expiry:
                write.put.MergeFrom(expiry)
        if conditions is not OMITTED:
            wire.attach_conditions(request.writes, conditions, encode)
        return self._write("Keyspace.put_many", write_many, request, timeout)

    def delete_many(self, keys: Iterable[Key], *, timeout: Seconds = None) -> Pending[Batch[int]]:
        """Deletes a list of keys. Raises `TypeError` for a string or tuple, and the errors of `put_many`."""
        writes = [pb.Write(key=key, delete={}) for key in encode_keys(keys)]
        request = kv.BatchWriteRequest(keyspace=self.name, writes=writes)
        return self._write("Keyspace.delete_many", write_many, request, timeout)

    def scan(self, prefix: Key = b"", **options: Unpack[ScanOptions]) -> Scan[V]:
        """Yields the keys with a prefix, in order. At `linearizable`, the scan shows no part of a transaction.

        `start` and `end` are whole keys. A prefix with a partition key, such as `("order", partition(7))`, needs only
        one group. The iteration raises `UnavailableError` if a page does not arrive in time. It raises `InvalidError`
        for a bound outside the prefix, and with `NOT_WHOLE` if the next page could show a part of a transaction.
        """
        return Scan(functools.partial(Cursor, self._access, encode_key(prefix), options))

    async def count(self, prefix: Key = b"", **options: Unpack[ScanOptions]) -> int:
        """Counts the keys that `scan` would yield. Raises the errors of `scan`."""
        return await Cursor(self._access, encode_key(prefix), options).count()

    async def delete_prefix(self, prefix: Key, *, timeout: Seconds = None) -> Deleted:
        """Deletes all keys with a prefix. It works like `delete_range`, and raises its errors."""
        return await self.delete_range(prefix, timeout=timeout)

    async def delete_range(
        self,
        prefix: Key = OMITTED,
        *,
        start: Key = OMITTED,
        end: Key = OMITTED,
        all: bool = False,
        timeout: Seconds = None,
    ) -> Deleted:
        """Deletes each key of a range that existed at the start of the call and was not written since.

        The call is not atomic, and is safe to repeat. Except in `leaderless`, it spares what is written after its first
        page. A repeated call does not. The whole keyspace needs `all`. `timeout` applies to each page.

        Raises `InvalidError` for an empty prefix or bound, and for a bound outside the prefix. After the timeout,
        raises `UnavailableError`, or `UnknownOutcomeError` if some keys may have been deleted.
        """
        check_outside_transaction()
        request = kv.DeleteRangeRequest(keyspace=self.name, session=self._access.session.token())
        request.all = wire.flag("all", all)
        for name, key in ("prefix", prefix), ("start", start), ("end", end):
            if key is OMITTED:
                continue
            if not (encoded := encode_key(key)):
                advice = "omit a bound to leave that side open, or pass `all=True` for the whole keyspace"
                raise errors.InvalidError(f"`{name}` is empty; nothing was deleted; {advice}")
            setattr(request, name, encoded)

        total = Deleted(0, 0, [])
        span = span_of(request.prefix, request.start, request.end)
        try:
            async for page in stream_pages(self._access, wire.DELETE_RANGE, request, timeout, History()):
                self._core.note_range(self.name, span)
                receipts = [receipt_of(receipt) for receipt in page.receipts]
                total = Deleted(total.deleted + page.deleted, total.skipped + page.skipped, receipts)
        except BaseException as error:
            if may_have_applied(error) or request.resume_token:
                self._core.note_range(self.name, span)
            # A page that counts 0 keys can be the retry of one whose response was lost.
            if not (request.resume_token and isinstance(error, errors.FulcrumError)):
                raise
            reason = f"the range delete stopped after at least {total.deleted} keys ({error.code}); repeat the call"
            raise errors.UnknownOutcomeError(reason) from error
        return total

    def watch(
        self,
        prefix: Key = b"",
        *,
        key: Key = OMITTED,
        include_current: bool = False,
        after: Snapshot | None = None,
        until: Snapshot | None = None,
        resume_token: str | None = None,
        progress: bool = False,
    ) -> Watch[V]:
        """Yields each change of a prefix or of one key once, and resumes after failures.

        With `include_current`, the current values come first, followed by the event `current_complete`. `after` a
        snapshot, the watch reports exactly the changes that it lacks. The `resume_token` of an earlier watch overrides
        both. With `progress`, an event of that kind follows each batch of changes, and at least every 10 s. Store the
        token then, or that of quiet keys becomes older than the history.

        With `until`, the watch reports only the changes that this snapshot contains, and then ends. Its token then
        continues after the snapshot, which may be closed. `until` needs an earlier `after` or `resume_token`.
        Raises the errors of `Watch.poll`.
        """
        if key is not OMITTED and prefix:
            raise errors.InvalidError("a watch has either a prefix or a key; omit one")
        if after is not None and not isinstance(getattr(after, "_token", None), bytes):
            raise TypeError(f"`after` must be a snapshot, not {type(after).__name__}; pass a token as `resume_token`")
        if until is not None and not isinstance(getattr(until, "_token", None), bytes):
            raise TypeError(f"`until` must be a snapshot, not {type(until).__name__}")

        request = kv.WatchRequest(
            keyspace=self.name,
            key=None if key is OMITTED else encode_key(key),
            prefix=encode_key(prefix) or None,
            include_current=wire.flag("include_current", include_current),
            after_snapshot=after._token if after else None,
            until_snapshot=until._token if until else None,
        )
        return Watch(self._core, request, resume_token or "", self.codec, wire.flag("progress", progress))

    def mirror(
        self,
        prefix: Key = b"",
        *,
        max_stale: Duration,
        if_unreachable: Seconds = None,
        max_bytes: int = DEFAULT_MAX_BYTES,
        timeout: Seconds = None,
    ) -> Opening[Mirror[V]]:
        """Loads a prefix into memory, and follows it. Its reads are at most `max_stale` old, which is at least 1 s.

        If no router can serve a read, `if_unreachable` allows an answer of up to that age, with `lowered` in its
        receipt. Each key counts towards `max_bytes` with its bytes, those of its value, and 100. A mirror that outgrows
        the limit frees its memory, logs a warning, and sends all reads to a router. `timeout` applies to each page.

        Raises `InvalidError` if the prefix exceeds `max_bytes`, and with `NOT_IN_MODE` for a `leaderless` keyspace.
        Raises `UnavailableError` after the timeout.
        """
        encoded = encode_key(prefix)
        return Opening(lambda: load(self._access, encoded, max_stale, if_unreachable, max_bytes, timeout))

    def lease(self, ttl: Duration = DEFAULT_TTL) -> Lease:
        """Returns a lease: keys that the client renews, and that expire `ttl` after it stops.

        Raises `InvalidError` unless `ttl` is between 5 and 600 s.
        """
        return Lease(self._access, ttl)

    def lock(
        self,
        key: Key,
        *,
        value: Any = OMITTED,
        ttl: Duration = DEFAULT_TTL,
        timeout: Seconds = None,
        holder: str | None = None,
    ) -> Opening[Lock]:
        """Waits for a lock, and renews it until its release. A `timeout` of 0 makes one attempt.

        `key` names the lock, which never touches the record with that key. An election is a lock whose `value` names
        the leader. The codec encodes `value`. `holder` names this client in `locks`, by default as `HOST:PID`. It must
        contain no secret.

        Raises `UnavailableError` with `LOCK_TIMEOUT` after `timeout`, and the errors of `try_lock`.
        """
        limit = math.inf if timeout is None else wire.seconds("timeout", timeout, may_be_zero=True)
        claim = self._claim(key, value, holder)

        def wait(limit: float) -> Pending[Lock]:
            return acquire(self._access, claim, ttl, limit)

        return Opening(lambda: limit_if_nested(self._access, claim.key, wait) if timeout is None else wait(limit))

    def try_lock(
        self, key: Key, *, value: Any = OMITTED, ttl: Duration = DEFAULT_TTL, holder: str | None = None
    ) -> Pending[Lock | None]:
        """Takes a lock if it is free, ahead of any waiting clients. Otherwise returns `None`.

        Raises `InvalidError` in the modes `async` and `leaderless`, and the errors of `lease` and `put`. After
        `UnknownOutcomeError`, the lock may be taken until `ttl` has passed.
        """
        claim = self._claim(key, value, holder)
        return deferred("Keyspace.try_lock", lambda: try_acquire(Lock(self._access, ttl), claim))

    def _claim(self, key: Key, value: Any, holder: str | None) -> Claim:
        return Claim(encode_key(key), b"" if value is OMITTED else self.codec.encode(value), holder_name(holder))

    async def held_lock(self, key: Key, *, timeout: Seconds = None) -> HeldLock[V] | None:
        """Reads a lock, for example to find the leader of an election. Returns `None` if it is free.

        Raises `InvalidError` in the modes `async` and `leaderless`.
        """
        return await get_lock(self._access, encode_key(key), self._core.deadline(timeout))

    async def observe_lock(self, key: Key) -> AsyncGenerator[HeldLock[V] | None]:
        """Yields the result of `held_lock` now, and after each change of the holder. A slow reader skips holders.

        Raises the errors of `held_lock`, and `UnavailableError` after 60 s without a response.
        """
        name = encode_key(key)
        last_token = None
        while True:
            held = await get_lock(self._access, name, now() + STALL_TIMEOUT, last_token)
            token = held.token if held else 0
            if token != last_token:
                yield held
            last_token = token

    async def locks(self, *, timeout: Seconds = None) -> list[HeldLock[V]]:
        """Lists the locks that are held, ordered by name. `timeout` applies to each page of 1,000 locks.

        Raises the errors of `held_lock`.
        """
        request = kv.ListLocksRequest(keyspace=self.name)
        locks: list[HeldLock[V]] = []
        while True:
            page = await self._core.call(wire.LIST_LOCKS, request, Retries(self._core.deadline(timeout)))
            locks += (held_lock_of(lock, self.codec) for lock in page.locks)
            if not page.resume_token:
                return sorted(locks, key=lambda lock: lock.key)
            request.resume_token = page.resume_token

"""The synchronous client. Each call runs its asyncio counterpart, and shares its docs.

Iterators, codecs and functions of the application run in the caller's thread, because they may block or query a
database. Calls whose type depends on the codec have their own signature, which a type checker cannot derive.
"""

import functools
import inspect
import threading
from collections.abc import AsyncIterator, Callable, Generator, Iterable, Iterator, Mapping
from typing import Any, Concatenate, ParamSpec, Self, TypeVar, Unpack, overload

from fulcrum import aio
from fulcrum._access import Handle
from fulcrum._codecs import BYTES, Codec, M, V
from fulcrum._keys import OMITTED, Key, encode_key, encode_keys
from fulcrum._keyspace import DeleteKey, K
from fulcrum._mirror import DEFAULT_MAX_BYTES, MISS
from fulcrum._own_snapshot import wait_for_releases
from fulcrum._results import Appended, Batch, Change, Entry, HeldLock, Row, Written
from fulcrum._runtime import Pending, now
from fulcrum._scope import within
from fulcrum._threads import in_caller, run, run_eagerly
from fulcrum._transactional import Transactional, TransactionalMethod, wrap_transactional
from fulcrum._watch import follow
from fulcrum._wire import (
    BatchOptions,
    Condition,
    Data,
    Duration,
    Range,
    ReadOptions,
    ScanOptions,
    Seconds,
    SnapshotScanOptions,
    WriteOptions,
    patience,
)

P = ParamSpec("P")
T = TypeVar("T")
U = TypeVar("U")


def _derive[**P, T, U](
    method: Callable[Concatenate[Any, P], T], convert: Callable[[T], U]
) -> Callable[Concatenate[Any, P], U]:
    """Returns a method that calls `method` on the wrapped asyncio object, and converts its result."""

    @functools.wraps(method, assigned=("__name__", "__qualname__", "__doc__"))
    def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> U:
        return convert(method(self._inner, *args, **kwargs))

    return call


def _plain[**P, T](method: Callable[Concatenate[Any, P], T]) -> Callable[Concatenate[Any, P], T]:
    return _derive(method, lambda result: result)


def _blocking[**P, T](method: Callable[Concatenate[Any, P], Pending[T]]) -> Callable[Concatenate[Any, P], T]:
    return _derive(method, run)


def _eager[**P, T](method: Callable[Concatenate[Any, P], Pending[T]]) -> Callable[Concatenate[Any, P], T]:
    return _derive(method, run_eagerly)


class _Wrapper:
    def __init_subclass__(cls) -> None:
        """Copies missing docs from the asyncio class of the same name."""
        super().__init_subclass__()
        model = getattr(aio, cls.__name__)
        cls.__doc__ = cls.__doc__ or model.__doc__
        for name, member in vars(cls).items():
            if not name.startswith("_") and not member.__doc__:
                member.__doc__ = getattr(model, name).__doc__


class Scan[V = bytes](_Wrapper):
    def __init__(self, inner: aio.Scan[V]) -> None:
        self._inner = inner

    def __iter__(self) -> Iterator[Row[V]]:
        with self._inner._begin() as cursor:
            for page in _iterate(cursor.rows_by_page()):
                yield from cursor.rows(page)

    def pages(self) -> Iterator[Batch[Row[V]]]:
        with self._inner._begin() as cursor:
            yield from map(cursor.take_page, _iterate(cursor.pages()))


def _iterate[T](pages: AsyncIterator[T]) -> Iterator[T]:
    async def advance() -> T | None:
        return await anext(pages, None)

    return iter(lambda: run_eagerly(advance()), None)


class Watch[V = bytes](_Wrapper):
    """An iterator of changes, which has already started. It raises the errors of `poll`."""

    def __init__(self, inner: aio.Watch[V]) -> None:
        self._inner = inner

    def poll(self, timeout: Seconds) -> Change[V] | None:
        deadline = now() + patience(timeout)
        while not (change := self._inner._take()):
            if not run(self._inner._fill(deadline)):
                break
        return change

    close = _plain(aio.Watch.close)

    @property
    def resume_token(self) -> str:
        return self._inner.resume_token

    @property
    def has_ended(self) -> bool:
        return self._inner.has_ended

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Change[V]:
        if change := self.poll(None):
            return change
        raise StopIteration

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Mirror[V = bytes](_Wrapper):
    def __init__(self, inner: aio.Mirror[V]) -> None:
        self._inner = inner
        self.codec: Codec[V] = inner.codec

    def get(self, key: Key, *, timeout: Seconds = None) -> Entry[V] | None:
        entry: Entry[V] | None = self._inner._hit(key, timeout)
        return run_eagerly(self._inner.get(key, timeout=timeout)) if entry is MISS else entry

    def get_many(self, keys: Iterable[Key], *, timeout: Seconds = None) -> Batch[Row[V] | None]:
        encoded = encode_keys(keys)
        batch = self._inner._hit_many(encoded, timeout)
        return run_eagerly(self._inner._get_many(encoded, timeout)) if batch is None else batch

    def scan(self, prefix: Key = OMITTED, **options: Unpack[SnapshotScanOptions]) -> Scan[V]:
        return Scan(self._inner.scan(prefix, **options))

    count = _eager(aio.Mirror.count)
    close = _plain(aio.Mirror.close)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Lease(_Wrapper):
    """Keys that exist while the client renews them. A `with` block raises `LeaseLostError` at its end after a loss."""

    def __init__(self, inner: aio.Lease) -> None:
        self._inner = inner

    put = _blocking(aio.Lease.put)
    wait_lost = _blocking(aio.Lease.wait_lost)
    release = _blocking(aio.Lease.release)
    __exit__ = _blocking(aio.Lease.__aexit__)

    @property
    def lost(self) -> bool:
        return self._inner.lost

    def __enter__(self) -> Self:
        return self


class Lock(Lease):
    def __init__(self, inner: aio.Lock) -> None:
        self._inner: aio.Lock = inner
        self.keyspace = inner.keyspace
        self.key = inner.key
        self.token = inner.token
        """The fencing token. Each holder of the lock has a higher one than the holder before."""

    def __enter__(self) -> Self:
        self._inner._enter_block()
        return self


async def _release(lock: aio.Lock | None) -> None:
    if lock:
        await lock.release()


class Keyspace[V = bytes](_Wrapper):
    def __init__(self, inner: aio.Keyspace[V]) -> None:
        self._inner = inner
        self._access = inner._access
        self.name = inner.name
        self.codec: Codec[V] = inner.codec

    @overload
    def with_codec(self, codec: Codec[T]) -> Keyspace[T]: ...
    @overload
    def with_codec(self, codec: type[M]) -> Keyspace[M]: ...
    def with_codec(self, codec: Any) -> Keyspace[Any]:
        return Keyspace(self._inner.with_codec(codec))

    def with_session(self, token: str | None) -> Keyspace[V]:
        return Keyspace(self._inner.with_session(token))

    def get(self, key: Key, **options: Unpack[ReadOptions]) -> Entry[V] | None:
        return run_eagerly(self._inner.get(key, **options))

    def siblings(self, key: Key, **options: Unpack[ReadOptions]) -> Entry[V]:
        return run_eagerly(self._inner.siblings(key, **options))

    @overload
    def put(
        self: Keyspace[bytes],
        key: Key,
        value: Data,
        *,
        ttl: Seconds = None,
        keep_expiry: bool = False,
        **options: Unpack[WriteOptions],
    ) -> Written: ...
    @overload
    def put(
        self, key: Key, value: V, *, ttl: Seconds = None, keep_expiry: bool = False, **options: Unpack[WriteOptions]
    ) -> Written: ...
    def put(
        self, key: Key, value: Any, *, ttl: Seconds = None, keep_expiry: bool = False, **options: Unpack[WriteOptions]
    ) -> Written:
        return run_eagerly(self._inner.put(key, value, ttl=ttl, keep_expiry=keep_expiry, **options))

    @overload
    def append(
        self: Keyspace[bytes], prefix: Key, value: Data, *, ttl: Seconds = None, timeout: Seconds = None
    ) -> Appended: ...
    @overload
    def append(self, prefix: Key, value: V, *, ttl: Seconds = None, timeout: Seconds = None) -> Appended: ...
    def append(self, prefix: Key, value: Any, *, ttl: Seconds = None, timeout: Seconds = None) -> Appended:
        return run_eagerly(self._inner.append(prefix, value, ttl=ttl, timeout=timeout))

    @overload
    def append_many(
        self: Keyspace[bytes], prefix: Key, values: Iterable[Data], *, ttl: Seconds = None, timeout: Seconds = None
    ) -> Batch[bytes]: ...
    @overload
    def append_many(
        self, prefix: Key, values: Iterable[V], *, ttl: Seconds = None, timeout: Seconds = None
    ) -> Batch[bytes]: ...
    def append_many(
        self, prefix: Key, values: Iterable[Any], *, ttl: Seconds = None, timeout: Seconds = None
    ) -> Batch[bytes]:
        return run_eagerly(self._inner.append_many(prefix, values, ttl=ttl, timeout=timeout))

    def follow(self, prefix: Key, *, after: Key | None = None) -> Generator[Row[V]]:
        for rows in _iterate(follow(self._access, encode_key(prefix), after)):
            yield from rows

    def update(
        self, key: Key, merge: Callable[[list[V]], V | DeleteKey], *, ttl: Seconds = None, timeout: Seconds = None
    ) -> Written:
        def change(entry: Row[V]) -> bytes | None:
            return self._inner._encode_merged(merge(entry.values))

        return run_eagerly(self._inner._update(key, lambda entry: in_caller(change, entry), ttl, timeout))

    def get_many(self, keys: Iterable[Key], **options: Unpack[BatchOptions]) -> Batch[Row[V] | None]:
        return run_eagerly(self._inner.get_many(keys, **options))

    @overload
    def put_many(
        self: Keyspace[bytes],
        values: Mapping[K, Data],
        *,
        conditions: Mapping[K, Condition] = OMITTED,
        ttl: Seconds = None,
        keep_expiry: bool = False,
        timeout: Seconds = None,
    ) -> Batch[int]: ...
    @overload
    def put_many(
        self,
        values: Mapping[K, V],
        *,
        conditions: Mapping[K, Condition] = OMITTED,
        ttl: Seconds = None,
        keep_expiry: bool = False,
        timeout: Seconds = None,
    ) -> Batch[int]: ...
    def put_many(
        self,
        values: Mapping[K, Any],
        *,
        conditions: Mapping[K, Condition] = OMITTED,
        ttl: Seconds = None,
        keep_expiry: bool = False,
        timeout: Seconds = None,
    ) -> Batch[int]:
        put = self._inner.put_many(values, conditions=conditions, ttl=ttl, keep_expiry=keep_expiry, timeout=timeout)
        return run_eagerly(put)

    def scan(self, prefix: Key = b"", **options: Unpack[ScanOptions]) -> Scan[V]:
        return Scan(self._inner.scan(prefix, **options))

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
        # The asyncio call needs only the token of a snapshot, which both kinds have.
        snapshots: dict[str, Any] = {"after": after, "until": until}
        watch = self._inner.watch(
            prefix, key=key, include_current=include_current, resume_token=resume_token, progress=progress, **snapshots
        )
        return Watch(run(watch.__aenter__()))

    def mirror(
        self,
        prefix: Key = b"",
        *,
        max_stale: Duration,
        if_unreachable: Seconds = None,
        max_bytes: int = DEFAULT_MAX_BYTES,
        timeout: Seconds = None,
    ) -> Mirror[V]:
        opening = self._inner.mirror(
            prefix, max_stale=max_stale, if_unreachable=if_unreachable, max_bytes=max_bytes, timeout=timeout
        )
        return Mirror(run(opening.start()))

    def held_lock(self, key: Key, *, timeout: Seconds = None) -> HeldLock[V] | None:
        return run(self._inner.held_lock(key, timeout=timeout))

    def observe_lock(self, key: Key) -> Iterator[HeldLock[V] | None]:
        holders = self._inner.observe_lock(key)

        async def advance() -> HeldLock[V] | None:
            return await anext(holders)

        while True:
            yield run(advance())

    def locks(self, *, timeout: Seconds = None) -> list[HeldLock[V]]:
        return run(self._inner.locks(timeout=timeout))

    session_token = _plain(aio.Keyspace.session_token)
    delete = _eager(aio.Keyspace.delete)
    delete_many = _eager(aio.Keyspace.delete_many)
    increment = _eager(aio.Keyspace.increment)
    touch = _eager(aio.Keyspace.touch)
    count = _eager(aio.Keyspace.count)
    delete_prefix = _blocking(aio.Keyspace.delete_prefix)
    delete_range = _blocking(aio.Keyspace.delete_range)
    lease = _derive(aio.Keyspace.lease, Lease)
    lock = _derive(aio.Keyspace.lock, lambda opening: Lock(run(opening.start(), _release)))
    try_lock = _derive(aio.Keyspace.try_lock, lambda attempt: Lock(lock) if (lock := run(attempt, _release)) else None)


class Transaction(_Wrapper):
    def __init__(self, inner: aio.Transaction) -> None:
        self._inner = inner
        self.attempt = inner.attempt
        """The number of this attempt, from 1."""
        self.receipts = inner.receipts
        """The receipts of the commit, after it has succeeded."""
        self.appended_keys = inner.appended_keys
        """The keys of the appends, in order. The commit fills this list, so the function can return it."""
        # Each function receives its own wrapper, so the threads that it starts do not wait for the function itself.
        self._inner_call = threading.RLock()

    def transact(self, function: Callable[[Transaction], T]) -> T:
        with self._inner._inner_call(), self._inner_call:
            return _call(function, self._inner)

    def get(self, keyspace: Handle[V] | str, key: Key) -> Row[V] | None:
        return run_eagerly(self._inner.get(keyspace, key))

    def get_many(self, keyspace: Handle[V] | str, keys: Iterable[Key]) -> list[Row[V] | None]:
        return run_eagerly(self._inner.get_many(keyspace, keys))

    def scan(self, keyspace: Handle[V] | str, prefix: Key = b"", **options: Unpack[Range]) -> list[Row[V]]:
        return run(self._inner.scan(keyspace, prefix, **options))

    @overload
    def put(
        self, keyspace: Handle[bytes] | str, key: Key, value: Data, *, ttl: Seconds = None, keep_expiry: bool = False
    ) -> None: ...
    @overload
    def put(
        self, keyspace: Handle[V], key: Key, value: V, *, ttl: Seconds = None, keep_expiry: bool = False
    ) -> None: ...
    def put(
        self, keyspace: Handle[Any] | str, key: Key, value: Any, *, ttl: Seconds = None, keep_expiry: bool = False
    ) -> None:
        self._inner.put(keyspace, key, value, ttl=ttl, keep_expiry=keep_expiry)

    @overload
    def append(self, keyspace: Handle[bytes] | str, prefix: Key, value: Data, *, ttl: Seconds = None) -> None: ...
    @overload
    def append(self, keyspace: Handle[V], prefix: Key, value: V, *, ttl: Seconds = None) -> None: ...
    def append(self, keyspace: Handle[Any] | str, prefix: Key, value: Any, *, ttl: Seconds = None) -> None:
        self._inner.append(keyspace, prefix, value, ttl=ttl)

    delete = _plain(aio.Transaction.delete)
    delete_range = _blocking(aio.Transaction.delete_range)
    increment = _plain(aio.Transaction.increment)
    require = _plain(aio.Transaction.require)
    fence = _plain(aio.Transaction.fence)


def _call[T](function: Callable[[Transaction], T], t: aio.Transaction) -> T:
    with within(t._scope):
        result = function(Transaction(t))
    if inspect.iscoroutine(result) or inspect.isgenerator(result):
        result.close()
        raise TypeError("the function must be neither async nor a generator; see fulcrum.aio")
    return result


class Snapshot(_Wrapper):
    def __init__(self, inner: aio.Snapshot) -> None:
        self._inner = inner
        self._token = inner._token

    def get(self, keyspace: Handle[V] | str, key: Key, *, timeout: Seconds = None) -> Entry[V] | None:
        return run_eagerly(self._inner.get(keyspace, key, timeout=timeout))

    def get_many(
        self, keyspace: Handle[V] | str, keys: Iterable[Key], *, timeout: Seconds = None
    ) -> Batch[Row[V] | None]:
        return run_eagerly(self._inner.get_many(keyspace, keys, timeout=timeout))

    def scan(self, keyspace: Handle[V] | str, prefix: Key = b"", **options: Unpack[SnapshotScanOptions]) -> Scan[V]:
        return Scan(self._inner.scan(keyspace, prefix, **options))

    count = _eager(aio.Snapshot.count)
    close = _blocking(aio.Snapshot.close)
    __exit__ = _blocking(aio.Snapshot.__aexit__)

    def __enter__(self) -> Self:
        return self


class Client(_Wrapper):
    """Connections to the routers of one cluster. Threads, greenlets and forked children can share a client."""

    def __init__(self, inner: aio.Client) -> None:
        self._inner = inner

    @overload
    def keyspace(self, name: str, *, codec: Codec[V] = ...) -> Keyspace[V]: ...
    @overload
    def keyspace(self, name: str, *, codec: type[M]) -> Keyspace[M]: ...
    def keyspace(self, name: str, *, codec: Any = BYTES) -> Keyspace[Any]:
        return Keyspace(self._inner.keyspace(name, codec=codec))

    @overload
    def create_keyspace(
        self, /, name: str, *, codec: type[M], exist_ok: bool = False, **options: Any
    ) -> Keyspace[M]: ...
    @overload
    def create_keyspace(
        self, /, name: str, *, codec: Codec[V] = ..., exist_ok: bool = False, **options: Any
    ) -> Keyspace[V]: ...
    def create_keyspace(
        self, /, name: str, *, codec: Any = BYTES, exist_ok: bool = False, **options: Any
    ) -> Keyspace[Any]:
        return Keyspace(run(self._inner.create_keyspace(name, codec=codec, exist_ok=exist_ok, **options)))

    drop_keyspace = _blocking(aio.Client.drop_keyspace)
    outcome = _blocking(aio.Client.outcome)
    snapshot = _derive(aio.Client.snapshot, lambda opening: Snapshot(run(opening.start(), aio.Snapshot.close)))

    def transact(self, function: Callable[[Transaction], T], *, timeout: Seconds = None) -> T:
        attempt: Callable[[aio.Transaction], Pending[T]] = functools.partial(in_caller, _call, function)
        return run_eagerly(self._inner.transact(attempt, timeout=timeout))

    @overload
    def transactional(  # type: ignore[overload-overlap]
        self, function: Callable[Concatenate[Transaction, P], T]
    ) -> Transactional[Transaction, P, T]: ...
    @overload
    def transactional(
        self, function: Callable[Concatenate[U, Transaction, P], T]
    ) -> TransactionalMethod[Transaction, P, T]: ...
    def transactional(self, function: Callable[..., Any]) -> Any:
        def call(*args: Any, **kwargs: Any) -> Any:
            return start(args, kwargs)

        start = wrap_transactional(call, function, self, Transaction)
        return call

    def close(self) -> None:
        try:
            wait_for_releases(self._inner._core)
        finally:
            self._inner._core.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _connecting[**P](connect: Callable[P, aio.Client]) -> Callable[P, Client]:
    return functools.wraps(connect)(lambda *args, **kwargs: Client(connect(*args, **kwargs)))


connect = _connecting(aio.connect)

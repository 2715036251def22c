"""The synchronous client. Each call runs its asyncio counterpart on the background loop, and shares its docs."""

import functools
import inspect
import math
from collections.abc import Callable, Iterator
from typing import Any, Concatenate, Generic, ParamSpec, Self, TypeVar

from fulcrum import aio
from fulcrum._keyspace import Merge
from fulcrum._results import Batch, Change, Row, Written
from fulcrum._runtime import Opening, Pending, in_caller, run
from fulcrum._transaction import Scope
from fulcrum._wire import Data, Seconds

__all__ = ["Client", "Keyspace", "Lease", "Lock", "Scan", "Transaction", "Watch", "connect"]
P = ParamSpec("P")
T = TypeVar("T")
U = TypeVar("U")


def _derive(method: Callable[Concatenate[Any, P], T], convert: Callable[[T], U]) -> Callable[Concatenate[Any, P], U]:
    """Returns a method that calls `method` on the wrapped asyncio object, and converts its result."""

    @functools.wraps(method)
    def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> U:
        return convert(method(self._inner, *args, **kwargs))

    return call


def _plain(method: Callable[Concatenate[Any, P], T]) -> Callable[Concatenate[Any, P], T]:
    return _derive(method, lambda result: result)


def _blocking(method: Callable[Concatenate[Any, P], Pending[T]]) -> Callable[Concatenate[Any, P], T]:
    return _derive(method, run)


class _Wrapper(Generic[T]):
    def __init__(self, inner: T) -> None:
        self._inner = inner


class Scan(_Wrapper[aio.Scan]):
    """The rows of a range. Each iteration reads them again, and resumes after failures."""

    def __iter__(self) -> Iterator[Row]:
        return (row for page in self.pages() for row in page)

    def pages(self) -> Iterator[Batch[Row]]:
        """Yields lists of rows with their receipts. A page can be empty."""
        pages = self._inner.pages()

        async def advance() -> Batch[Row] | None:
            return await anext(pages, None)

        return iter(lambda: run(advance()), None)


class Watch(_Wrapper[aio.Watch]):
    """An iterator of changes, which has already started."""

    poll = _blocking(aio.Watch.poll)
    close = _plain(aio.Watch.close)

    @property
    def resume_token(self) -> bytes:
        """Continues after the last change that was returned. A resumed watch can repeat `current` values."""
        return self._inner.resume_token

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Change:
        if change := self.poll(math.inf):
            return change
        raise StopIteration

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Lease(_Wrapper[aio.Lease]):
    """Keys that exist while the client renews them. A `with` block raises `LeaseLostError` at its end after a loss."""

    put = _blocking(aio.Lease.put)
    wait_lost = _blocking(aio.Lease.wait_lost)
    release = _blocking(aio.Lease.release)
    __exit__ = _blocking(aio.Lease.__aexit__)

    @property
    def lost(self) -> bool:
        """Whether a key was replaced, or could expire soon. It never becomes false again. A forked child sees true."""
        return self._inner.lost

    def __enter__(self) -> Self:
        return self


class Lock(Lease):
    """A lock that this client has acquired. A paused client can lose it unnoticed, so use `Transaction.fence`."""

    def __init__(self, inner: aio.Lock) -> None:
        self._inner = inner
        self.keyspace = inner.keyspace
        self.key = inner.key
        self.token = inner.token
        """The fencing token. Each holder of the key has a higher one than the holder before."""


class Keyspace:
    """A handle of a keyspace. Keys and values are bytes, or text that is encoded as UTF-8. Times are in seconds."""

    def __init__(self, inner: aio.Keyspace) -> None:
        self._inner = inner
        self.name = inner.name

    get = _blocking(aio.Keyspace.get)
    siblings = _blocking(aio.Keyspace.siblings)
    put = _blocking(aio.Keyspace.put)
    delete = _blocking(aio.Keyspace.delete)
    increment = _blocking(aio.Keyspace.increment)
    get_many = _blocking(aio.Keyspace.get_many)
    put_many = _blocking(aio.Keyspace.put_many)
    delete_many = _blocking(aio.Keyspace.delete_many)
    scan = _derive(aio.Keyspace.scan, Scan)
    count = _blocking(aio.Keyspace.count)
    delete_prefix = _blocking(aio.Keyspace.delete_prefix)
    delete_range = _blocking(aio.Keyspace.delete_range)
    watch = _derive(aio.Keyspace.watch, lambda watch: Watch(run(watch.__aenter__())))
    lease = _derive(aio.Keyspace.lease, Lease)
    lock = _derive(aio.Keyspace.lock, lambda opening: Lock(run(opening.start())))
    try_lock = _derive(aio.Keyspace.try_lock, lambda attempt: Lock(lock) if (lock := run(attempt)) else None)

    def update(self, key: Data, merge: Merge, *, ttl: Seconds = None, timeout: Seconds = None) -> Written:
        """Replaces the values of a key with `merge(values)`, without losing a concurrent update. `None` deletes it."""
        call: Callable[..., Any] = merge
        return run(self._inner.update(key, lambda values: in_caller(call, values), ttl=ttl, timeout=timeout))


class Transaction:
    """One attempt of a transaction. Its reads include its own writes. A keyspace is a handle or a name."""

    def __init__(self, inner: aio.Transaction) -> None:
        self._inner = inner
        self.attempt = inner.attempt
        """The number of this attempt, from 1."""
        self.receipts = inner.receipts
        """The receipts of the commit, after it has succeeded."""

    get = _blocking(aio.Transaction.get)
    get_many = _blocking(aio.Transaction.get_many)
    scan = _blocking(aio.Transaction.scan)
    put = _plain(aio.Transaction.put)
    delete = _plain(aio.Transaction.delete)
    increment = _plain(aio.Transaction.increment)
    require = _plain(aio.Transaction.require)
    fence = _plain(aio.Transaction.fence)


class Client(_Wrapper[aio.Client]):
    """Connections to the routers of one cluster. Threads and forked children can share a client."""

    keyspace = _derive(aio.Client.keyspace, Keyspace)
    create_keyspace = _derive(aio.Client.create_keyspace, lambda creation: Keyspace(run(creation)))
    drop_keyspace = _blocking(aio.Client.drop_keyspace)
    outcome = _blocking(aio.Client.outcome)
    close = _blocking(aio.Client.close)
    __exit__ = _blocking(aio.Client.__aexit__)

    def transact(self, function: Callable[[Transaction], T], *, timeout: Seconds = None) -> T:
        """Runs `function` in a strictly serializable transaction, and returns its result after the commit.

        After a conflict, the function runs again, so it should have no other effects. If it raises an exception,
        nothing is applied. After `timeout`, the call raises `TransactionAbortedError` or `UnknownOutcomeError`.

        Inside another transaction of this client, the call joins that one, which commits both or neither.
        """

        def attempt(t: aio.Transaction) -> T:
            with Scope(t).entered():
                result = function(Transaction(t))
            if inspect.iscoroutine(result) or inspect.isgenerator(result):
                result.close()
                raise TypeError("the function must be neither async nor a generator; see fulcrum.aio")
            return result

        if outer := Scope.current(self._inner._core):
            with outer.joined() as t, outer.inner_sync_call:
                return attempt(t)
        return run(self._inner.transact(lambda t: in_caller(attempt, t), timeout=timeout))

    def transactional(self, function: Callable[Concatenate[Transaction, P], T]) -> Callable[P, T]:
        """Decorates a function whose first parameter is the transaction. Each call runs it with `transact`."""

        @functools.wraps(function)
        def call(*args: P.args, **kwargs: P.kwargs) -> T:
            return self.transact(lambda t: function(t, *args, **kwargs))

        return call

    def __enter__(self) -> Self:
        return self


def _connecting(connect: Callable[P, Opening[aio.Client]]) -> Callable[P, Client]:
    return functools.wraps(connect)(lambda *args, **kwargs: Client(run(connect(*args, **kwargs).start())))


connect = _connecting(aio.connect)

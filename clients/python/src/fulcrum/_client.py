"""The client. `_sync` derives the synchronous client from it."""

import asyncio
import contextlib
import functools
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Concatenate, ParamSpec, Self, TypeVar

from fulcrum._config import Config, ConnectOptions
from fulcrum._core import Core, Retries
from fulcrum._keyspace import Keyspace
from fulcrum._router import CREATE_KEYSPACE, DROP_KEYSPACE, TRANSACTION_OUTCOME, WRITE_OUTCOME
from fulcrum._runtime import Pending
from fulcrum._transaction import Outcome, Transaction, transact
from fulcrum.errors import FulcrumError, InvalidError, UnknownOutcomeError
from fulcrum.v1 import admin_pb2 as admin
from fulcrum.v1 import kv_pb2 as kv

P = ParamSpec("P")
T = TypeVar("T")


async def _never() -> bool:
    return False


class Client:
    """Connections to the routers of one cluster. Use one client for a whole process, in one event loop at a time."""

    def __init__(self, core: Core) -> None:
        self._core = core

    def keyspace(self, name: str) -> Keyspace:
        """Returns a handle. Its first call fails if the keyspace does not exist."""
        return Keyspace(self._core, name)

    async def create_keyspace(self, /, name: str, *, exist_ok: bool = False, **options: Any) -> Keyspace:
        """Creates a keyspace. `options` are the fields of `KeyspaceSpec`, such as `mode="raft"` and `groups=4`.

        With `exist_ok`, an existing keyspace is returned with the options that it has.
        """
        request = admin.CreateKeyspaceRequest(name=name, spec=admin.KeyspaceSpec(**options))
        if not (exist_ok and await self._exists(name)):
            try:
                await self._core.call(CREATE_KEYSPACE, request, Retries(self._core, self._core.deadline(None), _never))
            except FulcrumError:
                if not (exist_ok and await self._exists(name)):
                    raise
        self._core.state(name).mode = None
        return self.keyspace(name)

    async def _exists(self, name: str) -> bool:
        with contextlib.suppress(InvalidError):
            return not (await self._core.describe(name, self._core.deadline(None))).dropping
        return False

    async def drop_keyspace(self, name: str) -> None:
        """Drops a keyspace with all its data."""
        request = admin.DropKeyspaceRequest(name=name)
        await self._core.call(DROP_KEYSPACE, request, Retries(self._core, self._core.deadline(None), _never))

    async def transact(self, function: Callable[[Transaction], Awaitable[T]], *, timeout: float | None = None) -> T:
        """Runs `function` in a strictly serializable transaction, and returns its result after the commit.

        After a conflict, the function runs again, so it should have no other effects. If it raises an exception,
        nothing is applied. After `timeout`, the call raises `TransactionAbortedError` or `UnknownOutcomeError`.
        """
        return await transact(self._core, function, timeout)

    def transactional(self, function: Callable[Concatenate[Transaction, P], Awaitable[T]]) -> Callable[P, Pending[T]]:
        """Decorates a function whose first parameter is the transaction. Each call runs it with `transact`."""

        @functools.wraps(function)
        async def call(*args: P.args, **kwargs: P.kwargs) -> T:
            return await self.transact(lambda t: function(t, *args, **kwargs))

        return call

    async def outcome(self, error: UnknownOutcomeError) -> bool | None:
        """Returns whether the write or transaction of `error` was applied, or `None` if that is still unknown.

        The lookup aborts a transaction that is undecided. Batches and `leaderless` keyspaces have no lookup.
        """
        lookup, deadline = error._lookup, self._core.deadline(None)
        if lookup is None:
            return None
        if isinstance(lookup, kv.GetOutcomeRequest):
            write = await self._core.read(WRITE_OUTCOME, lookup, deadline)
            if write.state != write.STATE_KNOWN:
                return None
            return write.outcomes[0].WhichOneof("outcome") in ("applied", "incremented")
        state = (await self._core.read(TRANSACTION_OUTCOME, lookup, deadline)).state
        return {Outcome.STATE_COMMITTED: True, Outcome.STATE_ABORTED: False}.get(state)

    async def close(self) -> None:
        """Closes the connections. Leases and locks that were not released expire."""
        self._core.close()
        await asyncio.sleep(0.001)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


async def connect(routers: str | Sequence[str] | None, options: ConnectOptions) -> Client:
    core = Core(Config(routers, options))
    with contextlib.ExitStack() as on_failure:
        on_failure.callback(core.close)
        await core.client_id(core.deadline(None))
        on_failure.pop_all()
    return Client(core)

"""The client. `_sync` derives the synchronous client from it."""

import asyncio
from collections.abc import Awaitable, Callable, Generator, Sequence
from typing import Any, Concatenate, Self, overload

from fulcrum import _wire as wire
from fulcrum._access import Access, Handle
from fulcrum._codecs import BYTES, Codec, M, V, codec_of
from fulcrum._core import Core, Retries, may_have_applied
from fulcrum._keyspace import Keyspace
from fulcrum._own_snapshot import release_pauses
from fulcrum._runtime import Opening, Pending
from fulcrum._scope import OuterCall
from fulcrum._settings import Credentials, File, Tls, addresses_of
from fulcrum._snapshot import Snapshot, begin
from fulcrum._transaction import Transaction, appended_keys_of, has_committed, look_up, run_attempts
from fulcrum._transactional import Transactional, TransactionalMethod, wrap_transactional
from fulcrum._wire import Duration, Seconds
from fulcrum._writes import look_up_write
from fulcrum.errors import FulcrumError, InvalidError, UnknownOutcomeError
from fulcrum.v1 import admin_pb2 as admin


class Client:
    """Connections to the routers of one cluster. Use one client for a whole process.

    Event loops in any threads can share it. Each loop opens its own connection.
    """

    def __init__(self, core: Core) -> None:
        self._core = core

    @overload
    def keyspace(self, name: str, *, codec: Codec[V] = ...) -> Keyspace[V]: ...
    @overload
    def keyspace(self, name: str, *, codec: type[M]) -> Keyspace[M]: ...
    def keyspace(self, name: str, *, codec: Any = BYTES) -> Keyspace[Any]:
        """Returns a handle without a request. `codec` is `TEXT`, `JSON`, a `Codec`, or the class of a Pydantic model.

        The calls of the handle raise `InvalidError` with `UNKNOWN_KEYSPACE` while the keyspace does not exist.
        """
        if not isinstance(name, str):
            raise TypeError(f"the name of a keyspace must be str, not {type(name).__name__}")
        return Keyspace(Access(self._core, name, codec_of(codec)))

    @overload
    async def create_keyspace(
        self, /, name: str, *, codec: type[M], exist_ok: bool = False, **options: Any
    ) -> Keyspace[M]: ...
    @overload
    async def create_keyspace(
        self, /, name: str, *, codec: Codec[V] = ..., exist_ok: bool = False, **options: Any
    ) -> Keyspace[V]: ...
    async def create_keyspace(
        self, /, name: str, *, codec: Any = BYTES, exist_ok: bool = False, **options: Any
    ) -> Keyspace[Any]:
        """Creates a keyspace. `options` are the fields of `KeyspaceSpec`, such as `mode="raft"` and `groups=4`.

        Raises `InvalidError` if the keyspace exists. With `exist_ok`, it does so only if that keyspace can lose what
        one of `options` would keep. After the timeout, raises `UnavailableError` or `UnknownOutcomeError`.
        """
        wire.flag("exist_ok", exist_ok)
        wire.check_names(options, frozenset(admin.KeyspaceSpec.DESCRIPTOR.fields_by_name))
        keyspace: Keyspace[Any] = self.keyspace(name, codec=codec)
        request = admin.CreateKeyspaceRequest(name=name, spec=options)

        async def may_use_existing() -> bool:
            try:
                return exist_ok and not (await keyspace._access.describe(self._core.deadline(), request.spec)).dropping
            except InvalidError as error:
                if error.code != "UNKNOWN_KEYSPACE":
                    raise
                return False

        if await may_use_existing():
            return keyspace
        try:
            retries = Retries(self._core.deadline(), may_repeat=False)
            created = await self._core.call(wire.CREATE_KEYSPACE, request, retries)
            keyspace._access.session.mode = created.options.mode
        except FulcrumError:
            if not await may_use_existing():
                raise
        return keyspace

    async def drop_keyspace(self, name: str) -> None:
        """Drops a keyspace with all its data. After the timeout, raises `UnavailableError` or `UnknownOutcomeError`."""
        request = admin.DropKeyspaceRequest(name=self.keyspace(name).name)
        try:
            await self._core.call(wire.DROP_KEYSPACE, request, Retries(self._core.deadline(), may_repeat=False))
        except BaseException as error:
            if may_have_applied(error):
                self._core.note_range(name)
            raise
        self._core.note_range(name)

    async def transact[T](self, function: Callable[[Transaction], Awaitable[T]], *, timeout: Seconds = None) -> T:
        """Runs `function` in a strictly serializable transaction, and returns its result after the commit.

        After a conflict, the function runs again, so it should have no other effects. It must read and write through
        its argument. Other writes and transactions inside `function` raise `InvalidError`. So does the commit if it
        writes a key that `function` has read only through a handle. `fulcrum.outside_transaction` allows all three.

        Raises the exceptions of `function`, `ConditionFailedError` and `LeaseLostError`. Nothing is applied then.
        After the timeout, raises `TransactionAbortedError`, `UnavailableError` or `UnknownOutcomeError`.
        """
        with OuterCall() as call:
            return await run_attempts(self._core, function, timeout, call)

    @overload
    def transactional[**P, T](  # type: ignore[overload-overlap]
        self, function: Callable[Concatenate[Transaction, P], Awaitable[T]]
    ) -> Transactional[Transaction, P, Pending[T]]: ...
    @overload
    def transactional[S, **P, T](
        self, function: Callable[Concatenate[S, Transaction, P], Awaitable[T]]
    ) -> TransactionalMethod[Transaction, P, Pending[T]]: ...
    def transactional(self, function: Callable[..., Any]) -> Any:
        """Decorates a function whose first parameter is the transaction. In a method, it follows `self` or `cls`.

        A call without that argument runs the function with `transact`, and raises its errors. A call with it joins
        that transaction, like `Transaction.transact`.
        """

        async def call(*args: Any, **kwargs: Any) -> Any:
            return await start(args, kwargs)

        start = wrap_transactional(call, function, self, Transaction)
        return call

    async def outcome(self, error: UnknownOutcomeError) -> bool | None:
        """Returns whether the transaction or the write of `error` was applied, or `None` if that is still unknown.

        The lookup aborts a transaction that is undecided. A write that has not arrived can still be applied, so its
        result is `None`. Batches, range deletes, locks and `leaderless` writes have no lookup, and also give `None`.
        The lookup also sets `error.appended_keys`. Raises `UnavailableError` after the timeout.
        """
        if error._write:
            return await look_up_write(self._core, error._write, error)
        if not error._commit:
            return None
        outcome = await look_up(self._core, error._commit, error._sessions, Retries(self._core.deadline()))
        error.appended_keys = appended_keys_of(error._commit, outcome)
        return has_committed(outcome)

    def snapshot(
        self, *keyspaces: Handle[Any] | str, keep_history: bool = False, timeout: Seconds = None
    ) -> Opening[Snapshot]:
        """Takes a snapshot of keyspaces, for reads of any size. Use it in a `with` block, or close it.

        It contains every write that was acknowledged before the call, and each transaction wholly or not at all.
        With `keep_history`, the groups keep the later changes, as they do after a watch. Otherwise, a watch `after` the
        snapshot must begin within 60 s of its close.
        Raises `InvalidError` with `NOT_IN_MODE` for a `leaderless` keyspace, and `UnavailableError` after the timeout.
        """
        return Opening(lambda: begin(self._core, keyspaces, keep_history, timeout))

    async def close(self) -> None:
        """Closes the connections and mirrors. Unreleased leases, locks and snapshots expire. Raises nothing."""
        try:
            for pause in release_pauses(self._core):
                await asyncio.sleep(pause)
        finally:
            self._core.close()
        # The event loop closes the sockets in its next iterations.
        await asyncio.sleep(0.001)

    def __await__(self) -> Generator[Any, None, Self]:
        """`await connect()` is the same as `connect()`."""
        return self.__aenter__().__await__()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


def connect(
    routers: str | Sequence[str] | None = None,
    *,
    timeout: Duration = 10,
    tls: Tls | None = None,
    token: str | Callable[[], str] = "",
    token_file: File | None = None,
    token_in_clear: bool = False,
) -> Client:
    """Creates a client of routers such as `"r1:7400,r2:7400"`. Its first call connects, so it needs no cluster yet.

    `timeout` is the default time limit of each call with its retries. `token` can be a cheap function that returns
    the current token. The client notices a changed `token_file`. Without `tls`, sending a token to other machines
    needs `token_in_clear`.

    The defaults are in `FULCRUM_ROUTER` (or else `127.0.0.1:7400`), `FULCRUM_TOKEN_FILE` (or else `FULCRUM_TOKEN`), and
    `FULCRUM_TLS_CA`, `_CERT`, `_KEY` and `_SERVER_NAME`.

    Raises `InvalidError` for a malformed address, and for a file that it cannot load.
    """
    credentials = Credentials(tls, token, token_file)
    addresses = addresses_of(routers, credentials, wire.flag("token_in_clear", token_in_clear))
    return Client(Core(addresses, credentials, wire.seconds("timeout", timeout)))

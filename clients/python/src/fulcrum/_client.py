"""The client. `_sync` derives the synchronous client from it."""

import asyncio
import contextlib
import functools
import os
import re
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Concatenate, ParamSpec, Self, TypeVar

from fulcrum._connection import Credentials, Tls
from fulcrum._core import Core, Retries
from fulcrum._keyspace import Keyspace
from fulcrum._pipeline import Router
from fulcrum._runtime import Opening, Pending
from fulcrum._transaction import Transaction, look_up, transact
from fulcrum._wire import CREATE_KEYSPACE, DROP_KEYSPACE
from fulcrum.errors import FulcrumError, InvalidError, UnknownOutcomeError
from fulcrum.v1 import admin_pb2 as admin

P = ParamSpec("P")
T = TypeVar("T")

DEFAULT_ROUTER = "127.0.0.1:7400"
ADDRESS = re.compile(r"(?P<scheme>https?://)?\[?(?P<host>[^/\]]+)]?:(?P<port>\d{1,5})")
LOOPBACK_HOST = re.compile(r"localhost|127(\.\d+){3}|::1")
PORT_MAX = 65535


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
        keyspace = self.keyspace(name)
        request = admin.CreateKeyspaceRequest(name=name, spec=options)

        async def may_use_existing() -> bool:
            with contextlib.suppress(InvalidError):
                return exist_ok and not (await keyspace._access.describe(self._core.deadline())).dropping
            return False

        try:
            if not await may_use_existing():
                retries = Retries(self._core.deadline(), may_repeat=False)
                created = await self._core.call(CREATE_KEYSPACE, request, retries)
                keyspace._access.session.mode = created.options.mode
        except FulcrumError:
            if not await may_use_existing():
                raise
        return keyspace

    async def drop_keyspace(self, name: str) -> None:
        """Drops a keyspace with all its data."""
        retries = Retries(self._core.deadline(), may_repeat=False)
        await self._core.call(DROP_KEYSPACE, admin.DropKeyspaceRequest(name=name), retries)

    async def transact(self, function: Callable[[Transaction], Awaitable[T]], *, timeout: float | None = None) -> T:
        """Runs `function` in a strictly serializable transaction, and returns its result after the commit.

        After a conflict, the function runs again, so it should have no other effects. If it raises an exception,
        nothing is applied. After `timeout`, the call raises `TransactionAbortedError` or `UnknownOutcomeError`.

        Inside another transaction of this client, the call joins that one, which commits both or neither.
        """
        return await transact(self._core, function, timeout)

    def transactional(self, function: Callable[Concatenate[Transaction, P], Awaitable[T]]) -> Callable[P, Pending[T]]:
        """Decorates a function whose first parameter is the transaction. Each call runs it with `transact`."""

        @functools.wraps(function)
        async def call(*args: P.args, **kwargs: P.kwargs) -> T:
            return await self.transact(lambda t: function(t, *args, **kwargs))

        return call

    async def outcome(self, error: UnknownOutcomeError) -> bool | None:
        """Returns whether the transaction of `error` has committed, or `None` if that is still unknown.

        The lookup aborts a transaction that is undecided. Other writes have no lookup.
        """
        return await look_up(self._core, error._commit, self._core.deadline()) if error._commit else None

    async def close(self) -> None:
        """Closes the connections. Leases and locks that were not released expire."""
        self._core.close()
        # The event loop closes the sockets in its next iterations.
        await asyncio.sleep(0.001)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


def _tls_from_environment() -> Tls | None:
    ca = os.environ.get("FULCRUM_TLS_CA")
    if not ca:
        return None
    return Tls(
        ca=ca,
        cert=os.environ.get("FULCRUM_TLS_CERT"),
        key=os.environ.get("FULCRUM_TLS_KEY"),
        server_name=os.environ.get("FULCRUM_TLS_SERVER_NAME"),
    )


def _parse_address(address: str, tls: Tls | None) -> tuple[str, int]:
    """Returns the host and the port."""
    parts = ADDRESS.fullmatch(address.strip())
    if not parts or int(parts["port"]) > PORT_MAX:
        raise InvalidError(f"the router address '{address}' lacks a host or port; use for example 127.0.0.1:7400")
    if not tls and parts["scheme"] == "https://":
        raise InvalidError("an https address needs certificates; pass `tls`")
    return parts["host"], int(parts["port"])


def connect(
    routers: str | Sequence[str] | None = None,
    *,
    timeout: float = 10,
    tls: Tls | None = None,
    token: str | Callable[[], str] = "",
    token_in_clear: bool = False,
) -> Opening[Client]:
    """Connects to routers, such as `"r1:7400,r2:7400"`. Raises `UnavailableError` if none answers in time.

    `timeout` is the default time limit of each call with its retries, in seconds. `token` can be a cheap function that
    returns the current token. Without `tls`, sending it to other machines needs `token_in_clear`. The defaults are in
    `FULCRUM_ROUTER` (or else `127.0.0.1:7400`), `FULCRUM_TOKEN`, and `FULCRUM_TLS_CA`, `_CERT`, `_KEY`, `_SERVER_NAME`.
    """
    tls = tls or _tls_from_environment()
    token = token or os.environ.get("FULCRUM_TOKEN", "")
    routers = routers or os.environ.get("FULCRUM_ROUTER") or DEFAULT_ROUTER
    if isinstance(routers, str):
        routers = routers.split(",")

    addresses = []
    for address in routers:
        host, port = _parse_address(address, tls)
        may_send_token = tls or token_in_clear or LOOPBACK_HOST.fullmatch(host)
        if token and not may_send_token:
            raise InvalidError("the token would be sent without encryption; pass `tls`, or `token_in_clear=True`")
        addresses.append((host, port))
    credentials = Credentials(tls, token)

    async def start() -> Client:
        core = Core(lambda: [Router(host, port, credentials) for host, port in addresses], timeout)
        await core.client_id(core.deadline())
        return Client(core)

    return Opening(start)

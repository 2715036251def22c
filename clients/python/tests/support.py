"""A faulty network between client and router, and helpers that let one test drive both clients."""

import contextlib
import inspect
import re
import socket
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import fulcrum
from fulcrum._lease import write_lock


def until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline, "the condition did not hold within 30 s"
        time.sleep(0.02)


def concurrently[T](function: Callable[[int], T], numbers: Iterable[int], threads: int = 10) -> list[T]:
    with ThreadPoolExecutor(threads) as pool:
        return list(pool.map(function, numbers))


async def break_lock(keyspace: str, key: fulcrum.Key) -> None:
    """Releases the lock of another client, as its expiry would."""
    async with fulcrum.aio.connect(timeout=30) as db:
        access = db.keyspace(keyspace)._access
        held = await db.keyspace(keyspace).held_lock(key)
        assert held and await write_lock(access, held.key, {"release": {"token": held.token}}, access.core.deadline())


async def done(result: Any) -> Any:
    """The result of a call of either client. A scan becomes a list."""
    if isinstance(result, fulcrum.aio.Scan):
        return [item async for item in result]
    if isinstance(result, fulcrum.Scan):
        return list(result)
    return await result if inspect.isawaitable(result) else result


async def fails_with(cause: str, keyspace: Any) -> fulcrum.UnavailableError:
    """Waits for an error that names the cause. On a busy machine, a call can time out before its connection fails."""
    deadline = time.monotonic() + 30
    while True:
        with pytest.raises(fulcrum.UnavailableError) as raised:
            await done(keyspace.get("key", timeout=0.2))
        if re.search(cause, str(raised.value)):
            return raised.value
        assert time.monotonic() < deadline, raised.value


async def transact(db: Any, function: Any, **options: Any) -> Any:
    """Runs an `async` function in a transaction of either client."""
    is_asyncio = inspect.iscoroutinefunction(db.transact)
    return await done(db.transact(function if is_asyncio else lambda t: _complete(function(t)), **options))


def _complete(work: Any) -> Any:
    """Runs a coroutine that calls only the synchronous client, and therefore never suspends."""
    try:
        work.send(None)
    except StopIteration as end:
        return end.value
    raise AssertionError("the coroutine was suspended")


class Proxy:
    """Forwards connections to a router, and injects faults."""

    def __init__(self, router: str, family: socket.AddressFamily = socket.AF_INET) -> None:
        host, port = router.rsplit(":", 1)
        self._router = (host, int(port))
        loopback = "[::1]" if family == socket.AF_INET6 else "127.0.0.1"
        self._listener = socket.create_server((loopback.strip("[]"), 0), family=family)
        self.address = f"{loopback}:{self._listener.getsockname()[1]}"
        self._sockets: list[socket.socket] = []
        self.requests = bytearray()
        self.is_frozen = False
        """Drops all bytes, like a paused router."""
        self.lose_response_to: bytes | None = None
        """Breaks the connection instead of responding to the next request that contains these bytes."""
        self.break_after_bytes = 1 << 60
        """Breaks a connection after this many bytes of responses, and then doubles."""
        self.freezes_after_fault = False
        self.bytes_per_second = 0
        """Limits each direction, unless it is 0."""
        self.faults = 0
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                client = self._listener.accept()[0]
                server, doomed = socket.create_connection(self._router), threading.Event()
                self._sockets += [client, server]
                for source, target in ((client, server), (server, client)):
                    source.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    arguments = (source, target, source is client, doomed)
                    threading.Thread(target=self._forward, args=arguments, daemon=True).start()

    def _forward(self, source: socket.socket, target: socket.socket, is_request: bool, doomed: threading.Event) -> None:
        total = 0
        with contextlib.suppress(OSError):
            while data := source.recv(4096 if self.bytes_per_second else 65536):
                if self.bytes_per_second:
                    time.sleep(len(data) / self.bytes_per_second)
                total += len(data)
                if self.is_frozen:
                    continue
                if is_request:
                    self.requests += data
                    if self.lose_response_to and self.lose_response_to in data:
                        self.lose_response_to = None
                        doomed.set()
                # Frames that control the connection have at most 17 bytes each. A response with a receipt is longer.
                elif doomed.is_set() and len(data) > 40:
                    self.faults += 1
                    self.is_frozen = self.freezes_after_fault
                    break
                elif total > self.break_after_bytes:
                    self.faults += 1
                    target.sendall(data[: self.break_after_bytes - total])
                    self.break_after_bytes *= 2
                    time.sleep(0.1)
                    break
                target.sendall(data)
        _shut_down([source, target])

    def break_connections(self) -> None:
        _shut_down(self._sockets)

    def close(self) -> None:
        _shut_down([self._listener, *self._sockets])
        for opened in [self._listener, *self._sockets]:
            opened.close()


def _shut_down(sockets: list[socket.socket]) -> None:
    for opened in list(sockets):
        with contextlib.suppress(OSError):
            opened.shutdown(socket.SHUT_RDWR)

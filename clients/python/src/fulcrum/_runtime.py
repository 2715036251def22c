"""The operations that differ between the synchronous client and the asyncio client.

All logic of the package is written once, as coroutines that wait only through a `Runtime`. The coroutines of
`Blocking` block the thread instead of suspending. `run` can therefore complete any call without an event loop.
"""

import asyncio
import contextlib
import functools
import socket
import ssl
import sys
import threading
import time
from collections.abc import Callable, Coroutine, Generator
from contextlib import AbstractAsyncContextManager
from typing import Any, Generic, Protocol, TypeVar, cast

T = TypeVar("T")
Resource = TypeVar("Resource", bound=AbstractAsyncContextManager[Any])
Pending = Coroutine[Any, Any, T]

# Leases and client ids must also age while the machine is suspended.
now: Callable[[], float] = time.monotonic
if sys.platform == "linux":
    now = functools.partial(time.clock_gettime, time.CLOCK_BOOTTIME)

SEND_TIMEOUT = 5.0


class Socket(Protocol):
    def send(self, data: bytes) -> None: ...

    async def receive(self, timeout: float) -> bytes | None:
        """Returns `None` after the timeout, and no bytes at the end of the connection."""

    def close(self) -> None: ...


class Flag(Protocol):
    def set(self) -> None: ...

    async def wait_for(self, timeout: float | None) -> bool:
        """Returns whether the flag was set before the timeout."""


class Runtime(Protocol):
    async def connect(self, host: str, port: int, tls: ssl.SSLContext | None, name: str, timeout: float) -> Socket: ...

    async def sleep(self, seconds: float) -> None: ...

    def flag(self) -> Flag: ...

    def spawn(self, work: Pending[None]) -> None: ...

    async def shield(self, work: Pending[T], undo: Callable[[], Pending[None]]) -> T:
        """Awaits `work`. If the caller is cancelled, `work` and then `undo` complete in the background."""


def run(work: Pending[T]) -> T:
    """Completes a coroutine of the `Blocking` runtime."""
    try:
        work.send(None)
    except StopIteration as end:
        return cast(T, end.value)
    raise RuntimeError("internal error: a synchronous call was suspended")


class Opening(Generic[Resource]):
    """A resource that is being opened. Use it with `await` or with `async with`."""

    def __init__(self, start: Callable[[], Pending[Resource]]) -> None:
        self.start = start

    def __await__(self) -> Generator[Any, None, Resource]:
        return self.start().__await__()

    async def __aenter__(self) -> Resource:
        self._opened = await self.start()
        return self._opened

    async def __aexit__(self, *error: Any) -> None:
        await self._opened.__aexit__(*error)


class Blocking:
    async def connect(self, host: str, port: int, tls: ssl.SSLContext | None, name: str, timeout: float) -> Socket:
        connected = socket.create_connection((host, port), timeout)
        connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return _BlockingSocket(tls.wrap_socket(connected, server_hostname=name) if tls else connected)

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251

    def flag(self) -> Flag:
        return _BlockingFlag()

    def spawn(self, work: Pending[None]) -> None:
        threading.Thread(target=run, args=(work,), name="fulcrum", daemon=True).start()

    async def shield(self, work: Pending[T], undo: Callable[[], Pending[None]]) -> T:
        return await work


class _BlockingSocket:
    def __init__(self, connected: socket.socket) -> None:
        self._socket = connected

    def send(self, data: bytes) -> None:
        self._socket.settimeout(SEND_TIMEOUT)
        self._socket.sendall(data)

    async def receive(self, timeout: float) -> bytes | None:
        self._socket.settimeout(timeout)
        try:
            return self._socket.recv(65536)
        except (TimeoutError, BlockingIOError, ssl.SSLWantReadError):
            return None

    def close(self) -> None:
        self._socket.close()


class _BlockingFlag(threading.Event):
    async def wait_for(self, timeout: float | None) -> bool:
        return self.wait(timeout)


class Asyncio:
    def __init__(self) -> None:
        # The event loop does not keep its tasks alive.
        self._tasks: set[asyncio.Task[None]] = set()

    async def connect(self, host: str, port: int, tls: ssl.SSLContext | None, name: str, timeout: float) -> Socket:
        loop, hostname = asyncio.get_running_loop(), name if tls else None
        async with asyncio.timeout(timeout):
            opened = await loop.create_connection(_AsyncioSocket, host, port, ssl=tls, server_hostname=hostname)
        return opened[1]

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def flag(self) -> Flag:
        return _AsyncioFlag()

    def spawn(self, work: Pending[None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def shield(self, work: Pending[T], undo: Callable[[], Pending[None]]) -> T:
        task = asyncio.create_task(work)

        async def finish() -> None:
            await asyncio.gather(task, return_exceptions=True)
            await undo()

        try:
            return await asyncio.shield(task)
        except asyncio.CancelledError:
            self.spawn(finish())
            raise


class _AsyncioSocket(asyncio.Protocol):
    """The flow control of HTTP/2 limits the buffers in both directions."""

    def __init__(self) -> None:
        self._received: list[bytes] = []
        self._is_closed = False
        self._changed = asyncio.Event()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        self._received.append(data)
        self._changed.set()

    def connection_lost(self, exc: Exception | None) -> None:
        self._is_closed = True
        self._changed.set()

    def send(self, data: bytes) -> None:
        if not self._is_closed:
            self._transport.write(data)

    async def receive(self, timeout: float) -> bytes | None:
        if timeout > 0 and not self._received and not self._is_closed:
            self._changed.clear()
            timer = asyncio.get_running_loop().call_later(timeout, self._changed.set)
            try:
                await self._changed.wait()
            finally:
                timer.cancel()
        data, self._received = b"".join(self._received), []
        return data if data or self._is_closed else None

    def close(self) -> None:
        # This fails if the event loop has already been closed.
        with contextlib.suppress(RuntimeError):
            self._transport.abort()


class _AsyncioFlag(asyncio.Event):
    async def wait_for(self, timeout: float | None) -> bool:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                await self.wait()
        return self.is_set()

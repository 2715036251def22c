"""The clock, background tasks, and the trace of the caller."""

import asyncio
import contextlib
import contextvars
import functools
import sys
import time
import types
import warnings
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Generator
from typing import Any, TypeVar, cast

from fulcrum.errors import FulcrumError

T = TypeVar("T")
Pending = Coroutine[Any, Any, T]

# Leases and client ids must also age while the machine is suspended.
now: Callable[[], float] = time.monotonic
if sys.platform == "linux":
    now = functools.partial(time.clock_gettime, time.CLOCK_BOOTTIME)
elif sys.platform == "darwin":
    now = functools.partial(time.clock_gettime, time.CLOCK_MONOTONIC)

# An event loop does not keep its tasks alive.
_tasks: set[asyncio.Future[Any]] = set()
# The generators in `Closing` blocks.
_generators: set[object] = set()


def spawn[T](work: Awaitable[T]) -> asyncio.Future[T]:
    """Starts a task whose caller may stop waiting. The event loop logs only its unexpected errors."""
    task = asyncio.ensure_future(work)
    _tasks.add(task)
    task.add_done_callback(_forget)
    return task


def detach[T](work: Awaitable[T]) -> asyncio.Future[T]:
    """Like `spawn`, for a task that outlives the call. It joins neither the trace nor the transaction of the caller."""
    return contextvars.Context().run(spawn, work)


@types.coroutine
def on_loop() -> Generator[None]:
    """Moves a coroutine of `run_eagerly` to the background loop. It must precede each use of asyncio."""
    if not asyncio._get_running_loop():
        yield


async def sleep(seconds: float) -> None:
    await on_loop()
    await asyncio.sleep(seconds)


def deferred[T](name: str, start: Callable[[], Awaitable[T]]) -> Pending[T]:
    """Returns the coroutine of a call that has already encoded its arguments. Its timeout begins when it is awaited.

    An `async def` would read the arguments only then, when the caller may have changed them for the next call.
    """

    async def call() -> T:
        return await start()

    pending: Any = call()
    # The warning about a forgotten `await` shows this name.
    pending.__qualname__ = name
    return cast("Pending[T]", pending)


def _forget(task: asyncio.Future[Any]) -> None:
    _tasks.discard(task)
    with contextlib.suppress(FulcrumError, asyncio.CancelledError):
        task.result()


def cancel(task: asyncio.Future[Any]) -> None:
    """Cancels a task from any thread. Its event loop may be closed."""
    with contextlib.suppress(RuntimeError):
        task.get_loop().call_soon_threadsafe(task.cancel)


def forget_closed_loops() -> None:
    """Frees the tasks of event loops that the application has closed without cancelling them."""
    task: Any
    for task in list(_tasks):
        if not task.get_loop().is_closed():
            continue
        # Another thread may be first. The cleanup of a task fails without its loop, which a destructor would log.
        with contextlib.suppress(Exception, asyncio.CancelledError):
            _tasks.remove(task)
            task._log_destroy_pending = False
            task.get_coro().throw(asyncio.CancelledError())


def current_trace() -> bytes:
    """The ids and flags of the current OpenTelemetry span, as in `PipelineOp.trace`. Empty unless it is sampled."""
    # An application that has not imported OpenTelemetry has no spans.
    api = sys.modules.get("opentelemetry.trace")
    if not (api and hasattr(api, "get_current_span")):
        return b""

    span = api.get_current_span().get_span_context()
    if not (span.is_valid and span.trace_flags.sampled):
        return b""
    return b"".join((span.trace_id.to_bytes(16), span.span_id.to_bytes(8), span.trace_flags.to_bytes(1)))


class Closing[T]:
    """Like `contextlib.aclosing`, but keeps the generator alive until the block ends.

    The garbage collector would otherwise close it while its abandoned caller closes it too, in another task or thread.
    """

    def __init__(self, generator: AsyncGenerator[T]) -> None:
        self._generator = generator

    async def __aenter__(self) -> AsyncGenerator[T]:
        _generators.add(self._generator)
        return self._generator

    async def __aexit__(self, *_: object) -> None:
        try:
            await self._generator.aclose()
        finally:
            _generators.discard(self._generator)


class Opening[Resource: contextlib.AbstractAsyncContextManager[Any]]:
    """A resource that is being opened. Use it with `await` or with `async with`."""

    def __init__(self, start: Callable[[], Pending[Resource]]) -> None:
        self._start = start
        self._was_started = False

    def start(self) -> Pending[Resource]:
        self._was_started = True
        return self._start()

    def __del__(self) -> None:
        if not self._was_started:
            warnings.warn("a lock, snapshot or mirror was never taken; use `await` or `async with`", RuntimeWarning, 2)

    def __await__(self) -> Generator[Any, None, Resource]:
        return self.start().__await__()

    async def __aenter__(self) -> Resource:
        self._opened = await self.start()
        await self._opened.__aenter__()
        return self._opened

    async def __aexit__(self, *error: Any) -> None:
        await self._opened.__aexit__(*error)

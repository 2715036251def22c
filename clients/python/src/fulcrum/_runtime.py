"""The clock, background tasks, and the thread whose event loop serves all synchronous clients of a process."""

import asyncio
import concurrent.futures
import contextlib
import contextvars
import functools
import os
import queue
import sys
import threading
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Generator
from typing import Any, Generic, TypeVar

from fulcrum.errors import FulcrumError

T = TypeVar("T")
Resource = TypeVar("Resource", bound=contextlib.AbstractAsyncContextManager[Any])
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
# The loop of each process. A child keeps that of its parent, whose destructors would unregister the parent's sockets.
_loops: dict[int, asyncio.AbstractEventLoop] = {}
# The jobs of the thread that waits for the current task. `None` ends the wait.
_caller: contextvars.ContextVar[queue.SimpleQueue[Callable[[], None] | None]] = contextvars.ContextVar("caller")


def spawn(work: Awaitable[T]) -> asyncio.Future[T]:
    """Starts a task whose caller may stop waiting. The event loop logs only its unexpected errors."""
    task = asyncio.ensure_future(work)
    _tasks.add(task)
    task.add_done_callback(_forget)
    return task


def _forget(task: asyncio.Future[Any]) -> None:
    _tasks.discard(task)
    with contextlib.suppress(FulcrumError, asyncio.CancelledError):
        task.result()


def _background_loop() -> asyncio.AbstractEventLoop:
    """Returns the loop of this process. The first call starts its thread."""
    pid = os.getpid()
    if pid not in _loops:
        created = asyncio.new_event_loop()
        # Threads can race here. `setdefault` is atomic, so only one of them starts its loop.
        chosen = _loops.setdefault(pid, created)
        if chosen is created:
            threading.Thread(target=created.run_forever, name="fulcrum", daemon=True).start()
    return _loops[pid]


def run(work: Pending[T]) -> T:
    """Completes a coroutine on the background loop. Meanwhile, this thread runs the functions of `in_caller`."""
    loop = _background_loop()
    tasks: list[asyncio.Task[T]] = []
    jobs: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()

    def start() -> None:
        _caller.set(jobs)
        tasks.append(loop.create_task(work))
        tasks[0].add_done_callback(lambda _: jobs.put(None))

    # `run_coroutine_threadsafe` would add a second future with its locks to every call.
    loop.call_soon_threadsafe(start, context=contextvars.Context())
    try:
        while job := jobs.get():
            job()
    except BaseException:
        loop.call_soon_threadsafe(lambda: tasks[0].cancel())
        raise
    return tasks[0].result()


async def in_caller(function: Callable[..., T], *arguments: object) -> T:
    """Runs a function of the application in the thread that waits in `run`. There it may block and call the client."""
    # The outcome travels as a result, because a future of asyncio cannot carry `StopIteration`.
    outcome: concurrent.futures.Future[tuple[T] | Exception] = concurrent.futures.Future()

    def job() -> None:
        if outcome.set_running_or_notify_cancel():
            try:
                outcome.set_result((function(*arguments),))
            except Exception as error:
                outcome.set_result(error)

    _caller.get().put(job)
    result = await asyncio.wrap_future(outcome)
    if isinstance(result, Exception):
        raise result
    return result[0]


class Closing(Generic[T]):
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

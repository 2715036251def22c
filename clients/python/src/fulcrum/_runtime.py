"""The clock, background tasks, and the thread whose event loop serves all synchronous clients of a process."""

import asyncio
import concurrent.futures
import contextvars
import functools
import os
import queue
import sys
import threading
import time
from collections.abc import Callable, Coroutine, Generator
from contextlib import AbstractAsyncContextManager
from typing import Any, Generic, TypeVar

T = TypeVar("T")
Resource = TypeVar("Resource", bound=AbstractAsyncContextManager[Any])
Pending = Coroutine[Any, Any, T]

# Leases and client ids must also age while the machine is suspended.
now: Callable[[], float] = time.monotonic
if sys.platform == "linux":
    now = functools.partial(time.clock_gettime, time.CLOCK_BOOTTIME)

# An event loop does not keep its tasks alive.
_tasks: set[asyncio.Task[Any]] = set()
# The loop of each process. A child keeps that of its parent, whose destructors would unregister the parent's sockets.
_loops: dict[int, asyncio.AbstractEventLoop] = {}
_caller: contextvars.ContextVar[queue.SimpleQueue[Callable[[], None] | None]] = contextvars.ContextVar("caller")


def spawn(work: Pending[T]) -> asyncio.Task[T]:
    task = asyncio.create_task(work)
    _tasks.add(task)
    task.add_done_callback(_tasks.discard)
    return task


def _background_loop() -> asyncio.AbstractEventLoop:
    if os.getpid() not in _loops:
        loop = asyncio.new_event_loop()
        if _loops.setdefault(os.getpid(), loop) is loop:
            threading.Thread(target=loop.run_forever, name="fulcrum", daemon=True).start()
        else:
            loop.close()
    return _loops[os.getpid()]


def run(work: Pending[T]) -> T:
    """Completes a coroutine on the background loop. Meanwhile, this thread runs the functions of `in_caller`."""
    inbox: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
    context = contextvars.Context()
    context.run(_caller.set, inbox)
    result = context.run(asyncio.run_coroutine_threadsafe, work, _background_loop())
    result.add_done_callback(lambda _: inbox.put(None))
    try:
        while job := inbox.get():
            job()
        return result.result()
    finally:
        result.cancel()


async def in_caller(function: Callable[..., T], *arguments: object) -> T:
    """Runs a function of the application in the thread that waits in `run`. There it may block and call the client."""
    result: concurrent.futures.Future[Callable[[], T]] = concurrent.futures.Future()

    def job() -> None:
        if not result.set_running_or_notify_cancel():
            return
        try:
            value = function(*arguments)
            result.set_result(lambda: value)
        except Exception as error:
            # A future cannot carry every kind of exception, for example `StopIteration`.
            result.set_result(functools.partial(_raise, error))

    _caller.get().put(job)
    return (await asyncio.wrap_future(result))()


def _raise(error: Exception) -> Any:
    raise error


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

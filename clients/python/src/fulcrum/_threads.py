"""Runs the calls of synchronous clients: in any thread or greenlet, and at any time in the life of a process.

One event loop per process serves them, in a thread of the operating system. Under gevent, a greenlet would not do:
asyncio marks the whole thread as running a loop, which breaks Django's queries and `asyncio.run`.

A call runs on a temporary loop in its own thread if that loop cannot serve it. This happens while the interpreter ends,
and if the garbage collector runs a finalizer of the application on the loop's thread.
"""

import _queue
import _thread
import asyncio
import contextlib
import contextvars
import importlib
import os
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any, cast

from fulcrum._runtime import Pending, detach, spawn

Job = Callable[[], None] | None
"""A function for the thread that waits for a call. `None` ends the wait."""


class _Loop(asyncio.SelectorEventLoop):
    """An event loop of this module."""


# The loop of each process. A child keeps that of its parent, whose destructors would unregister the parent's sockets.
_loops: dict[int, _Loop] = {}
# Passes a job to the thread that waits for the current task. `None` on a temporary loop.
_caller: contextvars.ContextVar[Callable[[Job], None] | None] = contextvars.ContextVar("caller")
# The threads that are in `run_eagerly`.
_calling_threads: set[int] = set()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_calling_threads.clear)


def unpatched(module: ModuleType, name: str) -> Any:
    """A function of the standard library, as it was before gevent replaced it."""
    if monkey := sys.modules.get("gevent.monkey"):
        return monkey.get_original(module.__name__, name)
    return getattr(module, name)


def _start_thread(function: Callable[[], object]) -> bool:
    """Starts a thread that does not keep the process alive. Returns false if the process can start none."""
    if sys.is_finalizing():
        return False
    try:
        unpatched(_thread, "start_new_thread")(function, ())
    except RuntimeError:
        return False
    return True


def started_loop() -> _Loop | None:
    return _loops.get(os.getpid())


def background_loop() -> _Loop | None:
    """Returns the loop of this process, if it can run. The first call starts its thread."""
    pid = os.getpid()
    if pid in _loops:
        return _loops[pid]
    started: _queue.SimpleQueue[None] = _queue.SimpleQueue()

    def publish(loop: _Loop) -> None:
        # Threads can race here. `setdefault` is atomic, so only one of their loops continues.
        if _loops.setdefault(pid, loop) is not loop:
            loop.stop()
        started.put(None)

    def serve() -> None:
        try:
            with contextlib.closing(_Loop()) as loop:
                loop.call_soon(publish, loop)
                loop.run_forever()
        finally:
            started.put(None)

    if _start_thread(serve):
        started.get()
    return _loops.get(pid)


def in_background(work: Pending[object]) -> bool:
    """Starts a coroutine on the loop of this process, from any thread. Returns false if that loop cannot run."""
    loop = None if sys.is_finalizing() else background_loop()
    if loop:
        loop.call_soon_threadsafe(detach, work)
    else:
        work.close()
    return loop is not None


class _GreenletQueue:
    """A queue that another thread fills. Its reader lets other greenlets run while it waits."""

    def __init__(self, hub: Any) -> None:
        self._hub = hub
        self._jobs = importlib.import_module("gevent.queue").Queue()

    def put(self, job: Job) -> None:
        self._hub.loop.run_callback_threadsafe(self._jobs.put, job)

    def get(self) -> Any:
        # Without a timer, gevent would report a deadlock if no other greenlet can run.
        while True:
            with contextlib.suppress(_queue.Empty):
                return self._jobs.get(timeout=3600)


def _uses_gevent() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return bool(monkey and monkey.is_module_patched("socket"))


def _job_queue() -> _queue.SimpleQueue[Job] | _GreenletQueue:
    if _uses_gevent():
        gevent = sys.modules["gevent"]
        # A finalizer can run in the hub, which cannot switch to other greenlets.
        if gevent.getcurrent() is not gevent.get_hub():
            return _GreenletQueue(gevent.get_hub())
    return _queue.SimpleQueue()


def run[T](work: Pending[T], undo: Callable[[T], Pending[object]] | None = None) -> T:
    """Completes a coroutine. Meanwhile, this thread runs the functions of `in_caller`.

    An interrupt, such as Ctrl-C or `gevent.Timeout`, cancels the coroutine. If it has ended, `undo` gets its result.
    """
    is_blocked = sys.is_finalizing() or isinstance(asyncio._get_running_loop(), _Loop)
    loop = None if is_blocked else background_loop()
    if not loop:
        return _run_here(work)

    tasks: list[asyncio.Task[T]] = []
    jobs = _job_queue()

    def start() -> None:
        _caller.set(jobs.put)
        tasks.append(loop.create_task(work, eager_start=True))
        tasks[0].add_done_callback(lambda _: jobs.put(None))

    def abandon() -> None:
        for task in tasks:
            has_result = not (task.cancel() or task.cancelled() or task.exception())
            if has_result and undo:
                spawn(undo(task.result()))

    # `run_coroutine_threadsafe` would add a second future with its locks to every call.
    try:
        loop.call_soon_threadsafe(start)
        while job := jobs.get():
            job()
    except BaseException:
        loop.call_soon_threadsafe(abandon)
        raise
    return tasks[0].result()


def run_eagerly[T](work: Pending[T]) -> T:
    """Like `run`, but the coroutine runs in this thread until it awaits `on_loop`.

    On a direct connection, most calls never do. Sessions and client ids rely on the GIL when threads share them.
    """
    if asyncio._get_running_loop() or sys.is_finalizing() or _uses_gevent() or not sys._is_gil_enabled():
        return run(work)

    thread = _thread.get_ident()
    try:
        _calling_threads.add(thread)
        # On the loop, concurrent calls share their messages, which saves more.
        if len(_calling_threads) == 1:
            try:
                work.send(None)
            except StopIteration as end:
                return cast("T", end.value)
        return run(work)
    finally:
        _calling_threads.discard(thread)


def _run_here[T](work: Pending[T]) -> T:
    """Completes a coroutine on a temporary loop, with its own connection. The thread's running loop pauses."""
    paused_loop = asyncio._get_running_loop()
    paused_task = paused_loop and asyncio.current_task(paused_loop)
    context = contextvars.copy_context()
    context.run(_caller.set, None)

    with contextlib.ExitStack() as restore:
        if paused_loop and paused_task:
            asyncio._leave_task(paused_loop, paused_task)
            restore.callback(asyncio._enter_task, paused_loop, paused_task)
        asyncio._set_running_loop(None)
        restore.callback(asyncio._set_running_loop, paused_loop)

        # `enter_context` imports a module, which fails while the interpreter ends.
        loop = _Loop()
        restore.callback(loop.close)
        restore.callback(_end_tasks, loop)
        return loop.run_until_complete(loop.create_task(work, context=context))


def _end_tasks(loop: _Loop) -> None:
    """Cancels all tasks, which closes the connections. Generators stay open, so that a scan can resume elsewhere."""
    while tasks := asyncio.all_tasks(loop):
        for task in tasks:
            task.cancel()
        loop.run_until_complete(asyncio.wait(tasks))


async def in_caller[T](function: Callable[..., T], *arguments: object) -> T:
    """Runs a function of the application in the thread that waits in `run`. There it may block and call the client."""
    return await _delegate(_caller.get() if asyncio._get_running_loop() else None, function, *arguments)


async def in_thread[T](function: Callable[..., T], *arguments: object) -> T:
    """Runs a blocking function in a new thread. The executor of asyncio fails once the main thread has ended."""

    def submit(job: Callable[[], None]) -> None:
        if not _start_thread(job):
            job()

    return await _delegate(submit, function, *arguments)


async def _delegate[T](
    submit: Callable[[Callable[[], None]], object] | None, function: Callable[..., T], *arguments: object
) -> T:
    if not submit:
        return function(*arguments)

    # The outcome travels as a result, because a future of asyncio cannot carry `StopIteration`.
    loop = asyncio.get_running_loop()
    outcome: asyncio.Future[tuple[T] | Exception] = loop.create_future()

    def deliver(result: tuple[T] | Exception) -> None:
        if not outcome.done():
            outcome.set_result(result)

    def job() -> None:
        result: tuple[T] | Exception
        try:
            result = (function(*arguments),)
        except Exception as error:
            result = error
        # The loop may be closed by now.
        with contextlib.suppress(RuntimeError):
            loop.call_soon_threadsafe(deliver, result)

    submit(job)
    result = await outcome
    if isinstance(result, Exception):
        raise result
    return result[0]

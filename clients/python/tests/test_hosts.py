"""The client inside its application: gevent, finalizers, several event loops, and interrupted locks."""

import asyncio
import gc
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from support import concurrently, done, until

import fulcrum
from fulcrum import _runtime, _threads


def run_host(name: str, *arguments: str) -> None:
    program = Path(__file__).parent / "hosts" / name
    ended = subprocess.run([sys.executable, program, *arguments], capture_output=True, text=True, timeout=120)
    assert (ended.returncode, ended.stderr) == (0, ""), ended.stderr


def test_greenlets_share_a_client_that_leaves_their_thread_alone(shared: fulcrum.Keyspace, prefix: str) -> None:
    run_host("green.py", shared.name, prefix)


def test_calls_work_while_the_process_ends(shared: fulcrum.Keyspace, prefix: str) -> None:
    run_host("ending.py", shared.name, prefix)
    assert [(row.key.decode(), row.value) for row in shared.scan(prefix)] == [(prefix, b"3")]


def test_a_finalizer_on_the_thread_of_the_client_can_call_it(shared: fulcrum.Keyspace, prefix: str) -> None:
    lock = shared.lock(prefix + "lock", ttl=600)
    shared.put(prefix, b"")

    class Garbage:
        def __del__(self) -> None:
            shared.update(prefix, lambda _: b"%d" % len(list(shared.scan(prefix))))
            lock.release()

    async def collect() -> None:
        Garbage()
        await asyncio.sleep(0)

    _threads.run(collect())
    assert [row.value for row in shared.scan(prefix)] == [b"1"]


@pytest.mark.skipif(sys.platform != "linux", reason="counts the files in /proc")
@pytest.mark.parametrize("cancels_tasks", [True, False])
def test_event_loops_share_a_client_and_leave_no_sockets(
    shared: fulcrum.Keyspace, prefix: str, cancels_tasks: bool, caplog: pytest.LogCaptureFixture
) -> None:
    keyspace = fulcrum.aio.connect(timeout=30).keyspace(shared.name)

    def request(_: int) -> int:
        if cancels_tasks:
            return asyncio.run(keyspace.increment(prefix))
        loop = asyncio.new_event_loop()
        try:
            return loop.run_until_complete(keyspace.increment(prefix))
        finally:
            loop.close()

    gc.collect()
    caplog.clear()
    files, tasks = len(os.listdir("/proc/self/fd")), len(_runtime._tasks)
    assert sorted([*concurrently(request, range(40), threads=8), request(0)]) == list(range(1, 42))
    assert len(os.listdir("/proc/self/fd")) < files + 10 and len(_runtime._tasks) < tasks + 10
    gc.collect()
    assert [record for record in caplog.records if record.name == "asyncio"] == []


@pytest.mark.parametrize("timeout", [0, 0.001])
async def test_a_lock_without_time_makes_one_attempt(connect: Any, shared: Any, prefix: str, timeout: float) -> None:
    keyspace = (await connect()).keyspace(shared.name)
    lock = await done(keyspace.lock(prefix, timeout=timeout))
    with pytest.raises(fulcrum.UnavailableError, match="not acquired"):
        await done(keyspace.lock(prefix, timeout=timeout))
    await done(lock.release())


@pytest.mark.usefixtures("runner")
async def test_a_cancelled_release_deletes_the_key(shared: fulcrum.Keyspace, prefix: str) -> None:
    async with fulcrum.aio.connect(timeout=30) as db:
        lock = await db.keyspace(shared.name).lock(prefix, ttl=600)
        release = asyncio.create_task(lock.release())
        asyncio.get_running_loop().call_soon(release.cancel)
        async with db.keyspace(shared.name).lock(prefix, timeout=30):
            assert release.cancelled() and lock._renewals and lock._renewals.done()


def test_an_interrupt_after_the_acquisition_releases_the_lock(shared: Any, prefix: str, monkeypatch: Any) -> None:
    jobs = _threads._job_queue()

    class Interrupted:
        put = jobs.put

        def get(self) -> None:
            jobs.get()
            raise KeyboardInterrupt

    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(_threads, "_job_queue", Interrupted)
        shared.lock(prefix, ttl=600)
    until(lambda: not shared.get(prefix))

"""The workload that `clients/rust/tests/survival/workload.rs` defines.

Its workers are 3 threads, 3 asyncio tasks, and 2 threads in a forked child.
"""

import asyncio
import multiprocessing
import os
import traceback
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from support import concurrently, done, transact

import fulcrum


async def work(db: Any, worker: int) -> int:
    """Returns the number of rounds. An error ends the process at once, so that the driver names the right fault."""
    try:
        return await run_rounds(db, worker)
    except Exception:
        traceback.print_exc()
        os._exit(1)


async def run_rounds(db: Any, worker: int) -> int:
    keyspace, prefix, n = db.keyspace("survival"), f"python/{worker}/", 0

    async def add(t: Any) -> None:
        row = await done(t.get(keyspace, prefix + "read"))
        t.put(keyspace, prefix + "read", str(int(row.value) + 1 if row else 1))
        t.increment(keyspace, prefix + "blind")

    while True:
        n += 1
        count = await done(keyspace.increment(prefix + "plain"))
        assert count == n, f"increment {n} of worker {worker} returned {count}"
        await transact(db, add)
        if await done(keyspace.get("stop")):
            await done(keyspace.put(prefix + "acknowledged", str(n)))
            return n
        await asyncio.sleep(0.1)


def in_threads(db: fulcrum.Client, workers: range) -> list[int]:
    return concurrently(lambda worker: asyncio.run(work(db, worker)), workers)


async def in_tasks(workers: range) -> None:
    async with fulcrum.aio.connect(timeout=30) as db:
        await asyncio.gather(*(work(db, worker) for worker in workers))


def main() -> None:
    db = fulcrum.connect(timeout=30)
    keyspace = db.keyspace("survival")
    with keyspace.lock("python/lock"), keyspace.watch("python/0/plain") as watch, ThreadPoolExecutor() as pool:
        child = multiprocessing.get_context("fork").Process(target=in_threads, args=(db, range(6, 8)), daemon=True)
        child.start()
        threads, tasks = pool.submit(in_threads, db, range(3)), pool.submit(asyncio.run, in_tasks(range(3, 6)))
        reported = 0
        while not threads.done() or reported < threads.result()[0]:
            assert not child.exitcode, "the forked child failed"
            if change := watch.poll(0.2):
                reported += 1
                assert int(change.value) == reported, f"change {reported} of the watch is {change}"
        tasks.result()
        child.join()
        assert child.exitcode == 0, "the forked child failed"


if __name__ == "__main__":
    main()

"""Compares this package with redis-py, in about 40 s. Exits with 1 if a ratio is below its target.

Usage: python benchmark.py target/release/fulcrum

It needs `redis-server` and `pip install redis`, and says whether redis-py uses hiredis. Redis keeps one copy with
`appendfsync always`. Fulcrum runs as `fulcrum dev` with a default keyspace: three copies with fsync, in 8 groups.
"""

import argparse
import asyncio
import contextlib
import itertools
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator
from typing import Any

import redis
import redis.asyncio

import fulcrum
from fulcrum.testing import dev_cluster

KEYS = [f"user/{number:05}".encode() for number in range(10_000)]
BATCHES = [KEYS[start : start + 100] for start in range(0, len(KEYS), 100)]
VALUE = b"v" * 100
TASKS = 64

# Runs until a time of `perf_counter`, and returns the number of operations.
Workload = Callable[[float], int]


@contextlib.contextmanager
def redis_server() -> Iterator[int]:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    with tempfile.TemporaryDirectory() as folder:
        options = ["--port", str(port), "--bind", "127.0.0.1", "--dir", folder, "--save", ""]
        command = ["redis-server", *options, "--appendonly", "yes", "--appendfsync", "always"]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
            try:
                if not any(b"Ready to accept" in line for line in process.stdout or ()):
                    raise RuntimeError("redis-server did not start")
                yield port
            finally:
                process.terminate()


def batches(send: Callable[[list[bytes]], object]) -> Workload:
    def run(end: float) -> int:
        operations, keys = 0, itertools.cycle(BATCHES)
        while time.perf_counter() < end:
            send(next(keys))
            operations += 100
        return operations

    return run


def tasks(runner: asyncio.Runner, call: Callable[[bytes], Awaitable[object]]) -> Workload:
    keys = itertools.cycle(KEYS)

    async def task(end: float) -> int:
        operations = 0
        while time.perf_counter() < end:
            await call(next(keys))
            operations += 1
        return operations

    async def run(end: float) -> int:
        return sum(await asyncio.gather(*(task(end) for _ in range(TASKS))))

    return lambda end: runner.run(run(end))


def measure(workload: Workload, seconds: float) -> tuple[float, float]:
    """Returns operations per second, and microseconds of the client's CPU time per operation."""
    began, cpu = time.perf_counter(), time.process_time()
    operations = workload(began + seconds)
    return operations / (time.perf_counter() - began), (time.process_time() - cpu) / operations * 1e6


def workloads(router: str, port: int, runner: asyncio.Runner) -> dict[str, tuple[float, Workload, Workload]]:
    """The target ratio, and the workload of each client."""
    ours, theirs = fulcrum.connect(router).create_keyspace("bench"), redis.Redis(port=port)
    our_tasks = runner.run(fulcrum.aio.connect(router).start()).keyspace("bench")
    their_tasks = redis.asyncio.Redis(port=port)

    def pipeline(command: str, *arguments: bytes) -> Workload:
        def send(keys: list[bytes]) -> None:
            commands = theirs.pipeline(transaction=False)
            add = getattr(commands, command)
            for key in keys:
                add(key, *arguments)
            commands.execute()

        return batches(send)

    def get_many(keys: list[bytes]) -> object:
        return [row and row.value for row in ours.get_many(keys)]

    async def get(key: bytes) -> object:
        return (entry := await our_tasks.get(key)) and entry.value

    for keys in BATCHES:
        ours.put_many(dict.fromkeys(keys, VALUE))
        theirs.mset(dict.fromkeys(keys, VALUE))
    put_many = batches(lambda keys: ours.put_many(dict.fromkeys(keys, VALUE)))
    put, set_ = (tasks(runner, lambda k: our_tasks.put(k, VALUE)), tasks(runner, lambda k: their_tasks.set(k, VALUE)))
    return {
        "get, batches of 100": (0.7, batches(get_many), pipeline("get")),
        "put, batches of 100": (0.7, put_many, pipeline("set", VALUE)),
        f"get, {TASKS} tasks": (1.0, tasks(runner, get), tasks(runner, their_tasks.get)),
        f"put, {TASKS} tasks": (1.0, put, set_),
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program", help="path of `fulcrum`")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--seconds", type=float, default=0.6, help="length of one measurement")
    arguments = parser.parse_args()
    print(f"redis-py {redis.__version__}, hiredis {'on' if redis.utils.HIREDIS_AVAILABLE else 'off'}")
    print(f"{'medians':22}{'Fulcrum/s':>10}{'Redis/s':>10}{'ratio':>7}{'target':>7}   client CPU per operation")
    is_met = True
    with dev_cluster(program=arguments.program) as router, redis_server() as port, asyncio.Runner() as runner:
        for name, (target, *pair) in workloads(router, port, runner).items():
            # The clients alternate. The first round warms up.
            rounds: Any = [[measure(one, arguments.seconds) for one in pair] for _ in range(arguments.rounds + 1)][1:]
            (rate, cpu), (their_rate, their_cpu) = (
                [statistics.median(measured[side][figure] for measured in rounds) for figure in (0, 1)]
                for side in (0, 1)
            )
            is_met &= rate >= target * their_rate
            rates = f"{rate:10,.0f}{their_rate:10,.0f}{rate / their_rate:7.2f}{target:7.1f}"
            print(f"{name:22}{rates}   {cpu:.1f} us, redis-py {their_cpu:.1f} us")
    return 0 if is_met else 1


if __name__ == "__main__":
    sys.exit(main())

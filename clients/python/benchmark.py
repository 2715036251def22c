"""Compares this package with redis-py, in about 40 s. Exits with 1 if a ratio is below its target.

Usage: python benchmark.py target/release/fulcrum

It needs `redis-server` and `pip install redis hiredis`. The targets apply to redis-py without hiredis, which is its
default. Redis keeps one copy with `appendfsync always`. Fulcrum runs as `fulcrum dev` with a default keyspace: three
copies with fsync, in 8 groups.
"""

import argparse
import asyncio
import contextlib
import importlib
import itertools
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator
from typing import Any

import fulcrum
from fulcrum.testing import dev_cluster

KEYS = [f"user/{number:05}".encode() for number in range(10_000)]
BATCHES = [KEYS[start : start + 100] for start in range(0, len(KEYS), 100)]
VALUE = b"v" * 100
TASKS = 64
TARGETS = {"get, batches of 100": 0.7, "put, batches of 100": 0.7, "get, 64 tasks": 1.0, "put, 64 tasks": 1.0}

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


def fulcrum_workloads(router: str, runner: asyncio.Runner) -> list[Workload]:
    """One workload for each of the `TARGETS`."""
    keyspace = fulcrum.connect(router).create_keyspace("bench")
    concurrent = fulcrum.aio.connect(router).keyspace("bench")
    for keys in BATCHES:
        keyspace.put_many(dict.fromkeys(keys, VALUE))

    async def get(key: bytes) -> object:
        return (entry := await concurrent.get(key)) and entry.value

    return [
        batches(lambda keys: [row and row.value for row in keyspace.get_many(keys)]),
        batches(lambda keys: keyspace.put_many(dict.fromkeys(keys, VALUE))),
        tasks(runner, get),
        tasks(runner, lambda key: concurrent.put(key, VALUE)),
    ]


def import_redis(*, hiredis: bool) -> Any:
    """Imports a separate copy of redis-py, which decides during its import whether it uses hiredis."""
    for name in [name for name in sys.modules if name.partition(".")[0] in ("redis", "hiredis")]:
        del sys.modules[name]
    if not hiredis:
        sys.modules["hiredis"] = None  # type: ignore[assignment]
    importlib.import_module("redis.asyncio")
    if sys.modules["redis.utils"].HIREDIS_AVAILABLE is not hiredis:
        raise RuntimeError("hiredis is missing; run `pip install hiredis`")
    return sys.modules["redis"]


def redis_workloads(redis: Any, port: int, runner: asyncio.Runner) -> list[Workload]:
    client, concurrent = redis.Redis(port=port), redis.asyncio.Redis(port=port)
    client.mset(dict.fromkeys(KEYS, VALUE))

    def pipeline(command: str, *arguments: bytes) -> Workload:
        def send(keys: list[bytes]) -> None:
            commands = client.pipeline(transaction=False)
            add = getattr(commands, command)
            for key in keys:
                add(key, *arguments)
            commands.execute()

        return batches(send)

    set_ = tasks(runner, lambda key: concurrent.set(key, VALUE))
    return [pipeline("get"), pipeline("set", VALUE), tasks(runner, concurrent.get), set_]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program", help="path of `fulcrum`")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=0.5, help="length of one measurement")
    arguments = parser.parse_args()
    print(f"{'medians':22}{'client':18}{'operations/s':>12}{'client CPU':>12}{'ratio':>7}{'target':>7}")
    is_met = True
    with dev_cluster(program=arguments.program) as router, redis_server() as port, asyncio.Runner() as runner:
        clients = {
            "fulcrum": fulcrum_workloads(router, runner),
            "redis-py": redis_workloads(import_redis(hiredis=False), port, runner),
            "redis-py, hiredis": redis_workloads(import_redis(hiredis=True), port, runner),
        }
        for (name, target), *workloads in zip(TARGETS.items(), *clients.values(), strict=True):
            # The clients alternate. The first round warms up.
            rounds = [[measure(one, arguments.seconds) for one in workloads] for _ in range(arguments.rounds + 1)][1:]
            rates = {}
            for client, measured in zip(clients, zip(*rounds, strict=True), strict=True):
                rates[client], cpu = map(statistics.median, zip(*measured, strict=True))
                ratio = "" if client == "fulcrum" else f"{rates['fulcrum'] / rates[client]:7.2f}{target:7.1f}"
                print(f"{name:22}{client:18}{rates[client]:12,.0f}{cpu:9.1f} us{ratio}")
            is_met &= rates["fulcrum"] >= target * rates["redis-py"]
    return 0 if is_met else 1


if __name__ == "__main__":
    sys.exit(main())

import asyncio
import contextlib
import gc
import os
import pickle
import re
import shutil
import signal
import subprocess
import threading
import time
from pathlib import Path
from typing import Any

import pytest
from grpclib.client import Channel
from support import Proxy, concurrently, done, fails_with, transact

import fulcrum
from fulcrum._client_id import ClientId
from fulcrum.testing import dev_cluster
from fulcrum.v1 import kv_pb2, types_pb2


def test_the_code_of_the_readme_runs(fulcrum_keyspace: fulcrum.Keyspace) -> None:
    readme = (Path(__file__).parents[1] / "README.md").read_text(encoding="utf-8")
    names: dict[str, Any] = {}
    exec("".join(re.findall(r"```python\n(.*?)```", readme, re.DOTALL)), names)
    names["test_a_counter_starts_at_zero"](fulcrum_keyspace)
    names["db"].close()


@pytest.mark.parametrize("name", ["Client", "Keyspace", "Transaction", "Lease", "Mirror", "Scan", "Watch"])
def test_both_clients_have_the_same_calls(name: str) -> None:
    def public(module: object) -> set[str]:
        return {attribute for attribute in dir(getattr(module, name)) if not attribute.startswith("_")}

    assert public(fulcrum) == public(fulcrum.aio)


def test_the_low_water_mark_is_the_lowest_unfinished_number() -> None:
    client_id, key = ClientId(kv_pb2.OpenSessionResponse(client=7)), types_pb2.IdempotencyKey()
    first, second = client_id.begin_write(key), client_id.begin_write(key)
    assert (key.sequence, key.low_water) == (second, first)
    client_id.unfinished.remove(first)
    client_id.begin_transaction()
    client_id.begin_write(key)
    assert (key.sequence, key.low_water) == (4, second)


def test_threads_share_a_client(shared: fulcrum.Keyspace, prefix: str) -> None:
    assert sorted(concurrently(lambda _: shared.increment(prefix), range(320), threads=32)) == list(range(1, 321))
    concurrently(lambda _: shared.update(prefix + "text", lambda values: b"".join(values) + b"x"), range(20))
    assert shared.siblings(prefix + "text").values == [b"x" * 20]


async def test_more_tasks_than_fit_into_a_message_share_a_client(
    runner: asyncio.Runner, shared: fulcrum.Keyspace, prefix: str
) -> None:
    async with fulcrum.aio.connect(timeout=30) as db:
        keyspace = db.keyspace(shared.name)
        await keyspace.delete(prefix)
        cancelled = asyncio.create_task(keyspace.increment(prefix))
        asyncio.get_running_loop().call_soon(cancelled.cancel)
        counts = await asyncio.gather(*(keyspace.increment(prefix) for _ in range(1500)))
        assert cancelled.cancelled() and sorted(counts) == list(range(1, 1501))


def test_a_forked_child_uses_the_client_while_the_parent_is_busy(shared: fulcrum.Keyspace, prefix: str) -> None:
    stop, counts = threading.Event(), []
    inherited = asyncio.new_event_loop()
    tasks = fulcrum.aio.connect(timeout=30)
    inherited.run_until_complete(tasks.keyspace(shared.name).get(prefix))

    def parent() -> None:
        while not stop.is_set():
            counts.append(shared.increment(prefix))

    def child(lock: fulcrum.Lock, watch: fulcrum.Watch) -> None:
        signal.alarm(60)
        assert lock.lost
        lock.release()
        for _ in range(5):
            shared.increment(prefix)
        asyncio.run(tasks.keyspace(shared.name).increment(prefix))
        assert next(watch).value == b"1"

    with shared.lock(prefix + "lock") as lock, shared.watch(key=prefix) as watch:
        thread = threading.Thread(target=parent)
        thread.start()
        statuses = []
        for _ in range(4):
            if (pid := os.fork()) == 0:
                try:
                    child(lock, watch)
                    os._exit(0)
                finally:
                    os._exit(1)
            statuses.append(os.waitpid(pid, 0)[1])
        stop.set()
        thread.join()
        assert statuses == [0] * 4
        assert next(watch).value == b"1"
    assert inherited.run_until_complete(tasks.keyspace(shared.name).increment(prefix)) == len(counts) + 4 * 6 + 1
    inherited.run_until_complete(tasks.close())
    inherited.close()


async def test_large_values_exceed_every_window(connect: Any, shared: fulcrum.Keyspace, prefix: str) -> None:
    keyspace, value = (await connect()).keyspace(shared.name), os.urandom(1 << 20)
    await done(keyspace.put(prefix, value))
    assert (await done(keyspace.get(prefix))).value == value
    # These values do not fit into one response.
    assert [row.value == value for row in await done(keyspace.get_many([prefix] * 18))] == [True] * 18
    with pytest.raises(fulcrum.InvalidError):
        await done(keyspace.put(prefix, value + b"x"))
    assert (await done(keyspace.delete(prefix))).existed


async def test_an_exception_from_reads_of_different_moments_runs_the_transaction_again(
    connect: Any, shared: fulcrum.Keyspace, prefix: str
) -> None:
    db, handles = await connect(), []
    shared.put_many({prefix + "a": "0", prefix + "b": "0"})

    async def compare(t: Any) -> None:
        handles.append(t)
        first = await done(t.get(shared, prefix + "a"))
        if t.attempt == 1:
            with fulcrum.outside_transaction():
                shared.put_many({prefix + "a": "1", prefix + "b": "1"})
        assert first.value == (await done(t.get(shared, prefix + "b"))).value
        t.put(shared, prefix + "c", "")
        raise KeyError

    with pytest.raises(KeyError):
        await transact(db, compare)
    assert shared.get(prefix + "c") is None
    with pytest.raises(fulcrum.InvalidError, match="has ended"):
        handles[0].put(shared, prefix + "c", "")


def test_writes_of_one_key_keep_the_bounds_of_its_increments(
    fulcrum_db: fulcrum.Client, shared: fulcrum.Keyspace, prefix: str
) -> None:
    @fulcrum_db.transactional
    def apply(t: fulcrum.Transaction, *steps: str | tuple[int, int | None]) -> None:
        for step in steps:
            if isinstance(step, str):
                t.get(shared, prefix)
                t.put(shared, prefix, step)
            else:
                t.increment(shared, prefix, step[0], at_least=step[1])

    for steps in ([(-1, 0), (5, None)], ["3", (-4, 0)], [(-1, 0), "7"]):
        with pytest.raises(fulcrum.ConditionFailedError):
            apply(*steps)
    apply("3", (-1, 0))
    apply((-2, 0), (5, 5))
    assert shared.siblings(prefix).values == [b"5"]

    # The client checks an upper bound itself if it knows the value.
    with pytest.raises(fulcrum.ConditionFailedError):
        fulcrum_db.transact(lambda t: (t.put(shared, prefix, "3"), t.increment(shared, prefix, at_most=3)))
    with pytest.raises(fulcrum.InvalidError, match="drop the bound"):
        fulcrum_db.transact(lambda t: (t.increment(shared, prefix, at_most=3), t.delete(shared, prefix)))


def test_the_garbage_collector_ends_an_abandoned_watch_without_errors(
    shared: fulcrum.Keyspace, prefix: str, monkeypatch: Any
) -> None:
    wake = asyncio.BaseEventLoop.call_soon_threadsafe

    # The pause lets the client's thread close the watch while the collector is still at work, as on a busy machine.
    def wake_and_pause(*arguments: Any, **options: Any) -> None:
        wake(*arguments, **options)
        time.sleep(0.0001)

    monkeypatch.setattr(asyncio.BaseEventLoop, "call_soon_threadsafe", wake_and_pause)
    for _ in range(20):
        cycle: list[Any] = [shared.watch(prefix=prefix)]
        cycle.append(cycle)
        del cycle
        # pytest fails the test if a destructor raises an exception.
        gc.collect()


def test_errors_can_be_pickled(shared: fulcrum.Keyspace, prefix: str) -> None:
    error = pickle.loads(
        pickle.dumps(pytest.raises(fulcrum.FulcrumError, shared.put, prefix, "", if_exists=True).value)
    )
    assert (error.code, error.key, error.nothing_applied) == ("CONDITION_FAILED", prefix.encode(), True)


async def test_each_stream_carries_the_current_token(connect: Any, shared: fulcrum.Keyspace, monkeypatch: Any) -> None:
    tokens, request = ["first"], Channel.request
    sent: list[dict[str, str]] = []

    def record(*arguments: Any, **options: Any) -> Any:
        sent.extend(filter(None, [options["metadata"]]))
        return request(*arguments, **options)

    monkeypatch.setattr(Channel, "request", record)
    keyspace = (await connect(token=lambda: tokens[-1])).keyspace(shared.name)
    for token in ("second", "third"):
        tokens.append(token)
        await done(keyspace.held_lock("key"))
        assert sent[-1] == {"authorization": f"Bearer {token}"}
    with pytest.raises(fulcrum.InvalidError, match="without encryption"):
        await connect("192.0.2.1:7400", token="secret")


@pytest.mark.usefixtures("impatient")
async def test_tls_checks_both_certificates_and_leaves_a_silent_router(runner: asyncio.Runner, tmp_path: Path) -> None:
    await asyncio.to_thread(subprocess.run, ["fulcrum", "cert", "dev", "--dir", str(tmp_path)], check=True)
    files: Any = [tmp_path / name for name in ("ca.pem", "client.pem", "client.key")]
    with dev_cluster("--tls", str(tmp_path), "--nodes", "1") as router:
        with fulcrum.connect(router, tls=fulcrum.Tls(*files), timeout=30) as db:
            db.create_keyspace("secret", replication_factor=1, groups=1).put("key", "x" * 200_000)
        with contextlib.closing(Proxy(router)) as proxy:
            async with fulcrum.aio.connect([proxy.address, router], tls=fulcrum.Tls(*files), timeout=20) as tasks:
                assert await tasks.keyspace("secret").get("other") is None
                # A silent router does not answer the end of TLS either.
                proxy.is_frozen = True
                assert (await tasks.keyspace("secret").siblings("key")).value == b"x" * 200_000

        mistakes: Any = {
            "instead of HTTP/2|closed the connection|reset by peer": None,
            "CERTIFICATE_REQUIRED|closed the connection|reset by peer|Broken pipe": fulcrum.Tls(files[0]),
            "Hostname mismatch": fulcrum.Tls(*files, *["other"]),
        }
        for cause, tls in mistakes.items():
            await fails_with(cause, fulcrum.connect(router, tls=tls).keyspace("secret"))

        # A client starts with the files of another authority. Then they are replaced.
        other = tmp_path / "other"
        await asyncio.to_thread(subprocess.run, ["fulcrum", "cert", "dev", "--dir", str(other)], check=True)
        keyspace = fulcrum.connect(router, tls=fulcrum.Tls(*[other / file.name for file in files])).keyspace("secret")
        await fails_with("CERTIFICATE_VERIFY_FAILED", keyspace)
        for file in files:
            (other / file.name).unlink()
            shutil.copy(file, other)
        assert keyspace.get("key", timeout=30)

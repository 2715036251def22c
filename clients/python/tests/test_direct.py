"""A lone synchronous caller sends its calls on a direct connection, without a change of threads."""

import asyncio
import contextlib
import functools
import gc
import itertools
import os
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import FrameType
from typing import Any

import pytest
from h2.connection import H2Connection
from hyperframe.frame import DataFrame
from scripted import DRAINED, GOT, LOST, RECONNECT, RETIRED, SILENT, STOPPED, WRITTEN, Routers, scripted
from support import Proxy, concurrently, until
from test_hosts import run_host

import fulcrum
from fulcrum import _direct, _pipeline, _pipeline_stream, _threads
from fulcrum._client_id import ClientId
from fulcrum._wire import KV_PIPELINE
from fulcrum.testing import dev_cluster
from fulcrum.v1 import kv_pb2 as kv, types_pb2 as pb


class ThreadChanges:
    """Counts the calls that move to the background loop."""

    def __init__(self) -> None:
        self._count = 0
        self._job_queue = _threads._job_queue

    def job_queue(self) -> object:
        self._count += 1
        return self._job_queue()

    def of(self, call: Callable[[], object]) -> int:
        before = self._count
        call()
        return self._count - before

    def settle(self, call: Callable[[], object]) -> None:
        """Repeats a call until it uses the direct connection."""
        until(lambda: not self.of(call))


@pytest.fixture
def changes(monkeypatch: pytest.MonkeyPatch) -> ThreadChanges:
    changes = ThreadChanges()
    monkeypatch.setattr(_threads, "_job_queue", changes.job_queue)
    monkeypatch.setattr(_pipeline, "DIRECT_AFTER_CALLS", 1)
    return changes


@pytest.fixture
def no_ticks(monkeypatch: pytest.MonkeyPatch) -> None:
    """The loop holds a direct connection at each tick, and a call at that moment would use the loop."""
    monkeypatch.setattr(_direct, "PING_EVERY", 600)


@pytest.fixture
def db(fulcrum_router: str) -> Iterator[fulcrum.Client]:
    with fulcrum.connect(fulcrum_router, timeout=30) as db:
        yield db


@pytest.fixture
def keyspace(db: fulcrum.Client, shared: fulcrum.Keyspace, prefix: str, changes: ThreadChanges) -> fulcrum.Keyspace:
    """A handle whose client has an id, and both streams of a direct connection."""
    keyspace = db.keyspace(shared.name)
    changes.settle(lambda: keyspace.delete(prefix))
    changes.settle(lambda: db.transact(lambda t: t.get(keyspace, prefix)))
    return keyspace


def direct_of(keyspace: fulcrum.Keyspace) -> _direct.DirectConnection:
    router = keyspace._access.core._direct_router()
    assert router and router._direct
    return router._direct


def test_common_calls_need_no_change_of_threads(
    db: fulcrum.Client, keyspace: fulcrum.Keyspace, prefix: str, changes: ThreadChanges
) -> None:
    keys = [f"{prefix}{number}" for number in range(10)]

    def concatenate(t: fulcrum.Transaction) -> None:
        t.put(keyspace, prefix, b"".join(row.value for key in keys if (row := t.get(keyspace, key))))

    def calls() -> None:
        keyspace.put_many(dict.fromkeys(keys, "1"))
        keyspace.put(keys[0], "2")
        assert keyspace.increment(keys[1], 2) == 3
        keyspace.update(keys[2], lambda values: values[0] + b"4")
        keyspace.delete_many(keys[4:])
        db.transact(concatenate)
        assert [row and row.value for row in keyspace.get_many(keys[3:5])] == [b"1", None]
        assert keyspace.count(prefix) == len(list(keyspace.scan(prefix))) == 5
        assert keyspace.siblings(prefix).value == b"23141"

    # On a busy machine, a retry moves a call to the loop.
    changes.settle(calls)


def test_a_short_program_opens_one_connection(proxy: Proxy, shared: fulcrum.Keyspace) -> None:
    with fulcrum.connect(proxy.address, timeout=30) as db:
        for _ in range(10):
            db.keyspace(shared.name).get("key")
    assert proxy.requests.count(b"PRI * HTTP/2.0") == 1


def test_calls_continue_on_the_loop_when_they_need_it(
    db: fulcrum.Client, keyspace: fulcrum.Keyspace, shared: fulcrum.Keyspace, prefix: str
) -> None:
    conflicts = iter([b"a", b"b", None])

    def interfere(seen: bytes) -> bytes:
        if value := next(conflicts):
            with fulcrum.outside_transaction():
                shared.put(prefix, value)
        return seen + b"!"

    def rewrite(t: fulcrum.Transaction) -> None:
        row = t.get(keyspace, prefix)
        t.put(keyspace, prefix, interfere(row.value if row else b""))

    keyspace.update(prefix, lambda values: interfere(b"".join(values)))
    assert keyspace.siblings(prefix).value == b"b!"
    conflicts = iter([b"c", None])
    db.transact(rewrite)
    assert keyspace.siblings(prefix).value == b"c!"

    # These values need their own requests, and several pages.
    values = {f"{prefix}{number}".encode(): os.urandom(1 << 20) for number in range(9)}
    keyspace.put_many(values)
    assert {row.key: row.value for row in keyspace.scan(prefix, after=prefix)} == values
    assert keyspace.siblings(min(values)).value == values[min(values)]
    assert next(iter(keyspace.scan(prefix))).value == b"c!"


def test_a_large_response_has_few_frames(
    keyspace: fulcrum.Keyspace, prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    keyspace.put(prefix, bytes(100_000))
    sizes: list[int] = []
    parse = DataFrame.parse_body

    def record(frame: DataFrame, data: memoryview) -> None:
        sizes.append(len(data))
        parse(frame, data)

    monkeypatch.setattr(DataFrame, "parse_body", record)
    assert keyspace.siblings(prefix).value == bytes(100_000)
    assert max(sizes) > 100_000


def test_responses_never_use_up_the_window(keyspace: fulcrum.Keyspace, prefix: str) -> None:
    keyspace.put(prefix, bytes(500_000))
    direct = direct_of(keyspace)
    for _ in range(20):
        assert keyspace.get(prefix)
    assert not direct._protocol.failure


def test_streams_are_replaced_before_the_limit_of_a_proxy(
    keyspace: fulcrum.Keyspace, prefix: str, changes: ThreadChanges
) -> None:
    direct = direct_of(keyspace)
    first_stream = direct._protocol.h2.highest_outbound_stream_id
    direct_puts = 0
    while direct_puts < 150:
        direct_puts += not changes.of(lambda: keyspace.put(prefix, bytes(15_000)))
    assert direct._protocol.h2.highest_outbound_stream_id >= first_stream + 4
    until(lambda: direct._protocol.h2.open_outbound_streams == 2)


def test_a_new_token_gets_a_new_stream(
    shared: fulcrum.Keyspace, changes: ThreadChanges, monkeypatch: pytest.MonkeyPatch
) -> None:
    tokens = ["first"]
    sent: list[str] = []
    send_headers = H2Connection.send_headers

    def record(connection: H2Connection, stream_id: int, headers: Any, **options: Any) -> None:
        if not asyncio._get_running_loop():
            sent.append(dict(headers)["authorization"])
        send_headers(connection, stream_id, headers, **options)

    monkeypatch.setattr(H2Connection, "send_headers", record)
    monkeypatch.setattr(_pipeline_stream, "TOKEN_CHECK_EVERY", 0)
    with fulcrum.connect(token=lambda: tokens[-1], timeout=30) as db:
        changes.settle(lambda: db.keyspace(shared.name).get("key"))
        tokens.append("second")
        changes.settle(lambda: db.keyspace(shared.name).get("key"))
    assert sent == ["Bearer first", "Bearer second"]


def test_tls_uses_the_current_certificates(tmp_path: Path, changes: ThreadChanges) -> None:
    """Both connections go to an IPv6 address, and trust only an intermediate authority."""
    own, other = tmp_path / "own", tmp_path / "other"
    for folder in own, other:
        folder.mkdir()
        subprocess.run([Path(__file__).parents[2] / "certificates.sh", folder], check=True)
    used = Path(shutil.copytree(own, tmp_path / "used"))
    tls = fulcrum.Tls(used / "ca.pem", used / "client.pem", used / "client.key")

    def replace_authority(source: Path) -> None:
        tls_ca = Path(tls.ca)
        tls_ca.unlink()
        shutil.copy(source / "ca.pem", tls_ca)

    with (
        dev_cluster("--tls", str(own), "--nodes", "1") as router,
        contextlib.closing(Proxy(router, socket.AF_INET6)) as proxy,
        fulcrum.connect(proxy.address, tls=tls, timeout=30) as db,
    ):
        secret = db.create_keyspace("secret", replication_factor=1, groups=1)
        replace_authority(other)
        secret.put("key", bytes(200_000))
        for _ in range(20):
            assert changes.of(lambda: secret.get("key"))
            time.sleep(0.01)

        replace_authority(own)
        changes.settle(lambda: secret.get("key"))
        assert secret.siblings("key").value == bytes(200_000)


def test_an_idle_connection_is_read_and_then_closes(
    keyspace: fulcrum.Keyspace, monkeypatch: pytest.MonkeyPatch
) -> None:
    direct = direct_of(keyspace)
    reads: list[bytes] = []
    receive = direct._protocol.data_received

    def record(data: bytes) -> None:
        reads.append(data)
        receive(data)

    monkeypatch.setattr(direct._protocol, "data_received", record)
    until(lambda: reads)
    monkeypatch.setattr(_direct, "IDLE_MAX", 0)
    until(lambda: direct._socket.fileno() < 0)


@pytest.mark.usefixtures("no_ticks")
def test_a_write_is_not_sent_on_a_connection_that_has_ended(
    proxy: Proxy, shared: fulcrum.Keyspace, prefix: str, changes: ThreadChanges
) -> None:
    with fulcrum.connect(proxy.address, timeout=30) as db:
        keyspace = db.keyspace(shared.name)
        changes.settle(lambda: keyspace.delete(prefix))
        direct = direct_of(keyspace)
        direct._socket.shutdown(socket.SHUT_RD)
        request = kv.IncrementRequest(keyspace=shared.name, key=prefix.encode(), by=1)
        assert direct.call(KV_PIPELINE, "increment", request, float("inf"), None) is None
        assert keyspace.increment(prefix) == 1


@pytest.mark.parametrize("fault", ["frozen", "killed", "response lost"])
def test_a_write_survives_its_router_and_is_applied_once(
    proxy: Proxy, fulcrum_router: str, shared: fulcrum.Keyspace, prefix: str, changes: ThreadChanges, fault: str
) -> None:
    with fulcrum.connect([proxy.address, fulcrum_router], timeout=30) as db:
        keyspace = db.keyspace(shared.name)
        changes.settle(lambda: keyspace.delete(prefix))
        proxy.is_frozen = fault != "response lost"
        proxy.lose_response_to = prefix.encode()
        if fault == "killed":
            threading.Timer(0.1, proxy.close).start()
        assert keyspace.increment(prefix) == 1

        changes.settle(lambda: keyspace.get(prefix))
        assert direct_of(keyspace)._endpoint.address == fulcrum_router
        assert keyspace.increment(prefix) == 2


@contextlib.asynccontextmanager
async def scripted_direct(changes: ThreadChanges, *script: Any) -> AsyncIterator[tuple[fulcrum.Client, Routers]]:
    """The first response of the script goes to a call on a direct connection."""
    async with scripted() as (inner, routers):
        db = fulcrum.Client(inner)
        routers._script = itertools.repeat(WRITTEN)
        await asyncio.to_thread(changes.settle, lambda: db.keyspace("a").increment("key"))
        routers._script = iter(script)
        del routers.arrivals[:-1]
        yield db, routers


@pytest.mark.usefixtures("runner", "no_ticks")
@pytest.mark.parametrize(
    ("script", "last_router"),
    [([DRAINED], 0), ([RETIRED, WRITTEN], 0), ([RECONNECT, WRITTEN], 0), ([STOPPED, WRITTEN], 1)],
)
async def test_a_router_that_rejects_a_write_puts_it_in_no_doubt(
    changes: ThreadChanges, script: list[Any], last_router: int
) -> None:
    # The scripted keyspace does not allow the repetition of an increment that is in doubt.
    async with scripted_direct(changes, *script) as (db, routers):
        await asyncio.to_thread(db.keyspace("a").increment, "key")
    settled, *attempts = routers.arrivals
    assert attempts[0].connection is settled.connection
    assert (len(attempts), attempts[-1].router) == (len(script), last_router)


@pytest.mark.usefixtures("runner", "no_ticks")
@pytest.mark.parametrize(("response", "cause"), [(LOST, "the stream was closed"), (SILENT, "timed out")])
async def test_a_write_without_a_response_is_in_doubt(changes: ThreadChanges, response: str, cause: str) -> None:
    async with scripted_direct(changes, response) as (db, routers):
        with pytest.raises(fulcrum.UnknownOutcomeError, match=cause):
            await asyncio.to_thread(db.keyspace("a").increment, "key", timeout=2)
    assert [arrival.connection for arrival in routers.arrivals] == [routers.arrivals[0].connection] * 2


@pytest.mark.usefixtures("runner")
async def test_other_threads_use_the_loop_and_can_close_the_client(changes: ThreadChanges) -> None:
    async with scripted_direct(changes, SILENT, GOT) as (db, routers):
        with ThreadPoolExecutor() as pool:
            waiting = pool.submit(db.keyspace("a").get, "key", timeout=100)
            await asyncio.to_thread(until, lambda: len(routers.arrivals) == 2)
            assert await asyncio.to_thread(changes.of, lambda: db.keyspace("a").get("key")) == 1
            db.close()
            with pytest.raises(fulcrum.InvalidError, match="closed"):
                await asyncio.to_thread(waiting.result, 30)


def test_concurrent_calls_stay_on_the_loop_where_they_share_messages(
    db: fulcrum.Client, keyspace: fulcrum.Keyspace, prefix: str, changes: ThreadChanges
) -> None:
    def meanwhile(_: fulcrum.Transaction) -> list[int]:
        return concurrently(lambda _: changes.of(lambda: keyspace.get(prefix)), range(5), threads=1)

    assert db.transact(meanwhile) == [1] * 5


def test_threads_that_come_and_go_apply_each_write_once(keyspace: fulcrum.Keyspace, prefix: str) -> None:
    def increment(number: int) -> int:
        time.sleep(number % 7 / 200)
        return keyspace.increment(prefix)

    assert sorted(concurrently(increment, range(200), threads=3)) == list(range(1, 201))


def test_threads_get_distinct_numbers_above_the_low_water_mark() -> None:
    client_id = ClientId(kv.OpenSessionResponse(client=7))

    def write(_: int) -> list[int]:
        numbers = []
        key = pb.IdempotencyKey()
        for _ in range(5000):
            client_id.begin_write(key)
            numbers += [key.sequence, client_id.begin_transaction().sequence]
            assert client_id._low_water <= key.sequence
            client_id.unfinished.remove(key.sequence)
        return numbers

    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        assert sorted(itertools.chain(*concurrently(write, range(4)))) == list(range(1, 40_001))
    finally:
        sys.setswitchinterval(interval)


def test_greenlets_never_block_their_thread(shared: fulcrum.Keyspace, prefix: str) -> None:
    run_host("green_gets.py", shared.name, prefix)


def test_a_forked_child_opens_its_own_connection(
    keyspace: fulcrum.Keyspace, prefix: str, changes: ThreadChanges
) -> None:
    inherited = direct_of(keyspace)
    if (pid := os.fork()) == 0:
        try:
            signal.alarm(60)
            changes.settle(lambda: keyspace.delete(prefix + "child"))
            assert direct_of(keyspace) is not inherited
            assert [keyspace.increment(prefix + "child") for _ in range(20)] == list(range(1, 21))
            keyspace._access.core.close()
            os._exit(0)
        finally:
            os._exit(1)

    assert [keyspace.increment(prefix) for _ in range(20)] == list(range(1, 21))
    assert os.waitpid(pid, 0)[1] == 0
    assert keyspace.increment(prefix) == 21


def test_a_child_that_leaves_the_function_of_a_transaction_commits_nothing(
    db: fulcrum.Client, keyspace: fulcrum.Keyspace, prefix: str
) -> None:
    parent = os.getpid()

    def fork(t: fulcrum.Transaction) -> None:
        t.put(keyspace, prefix, "")
        if pid := os.fork():
            raise ChildProcessError(os.waitpid(pid, 0)[1])
        signal.alarm(60)

    try:
        with pytest.raises((ChildProcessError, fulcrum.InvalidError)) as raised:
            db.transact(fork)
        if os.getpid() != parent:
            os._exit(int("parent process" not in str(raised.value)))
    finally:
        if os.getpid() != parent:
            os._exit(1)
    assert raised.value.args == (0,) and keyspace.get(prefix) is None


@pytest.mark.parametrize("interrupt", [KeyboardInterrupt, TimeoutError])
def test_a_signal_ends_the_wait_for_a_frozen_router(
    proxy: Proxy, shared: fulcrum.Keyspace, prefix: str, changes: ThreadChanges, interrupt: type[BaseException]
) -> None:
    def handle(*_: object) -> None:
        raise interrupt

    with fulcrum.connect(proxy.address, timeout=30) as db:
        keyspace = db.keyspace(shared.name)
        changes.settle(lambda: keyspace.get(prefix))
        direct = direct_of(keyspace)
        proxy.is_frozen = True
        previous = signal.signal(signal.SIGALRM, handle)
        try:
            with pytest.raises(interrupt):
                signal.setitimer(signal.ITIMER_REAL, 0.3)
                keyspace.get(prefix)
        finally:
            signal.signal(signal.SIGALRM, previous)
        proxy.is_frozen = False
        assert keyspace.increment(prefix) == 1
        until(lambda: direct._socket.fileno() < 0)


@pytest.mark.usefixtures("no_ticks")
@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("interrupt", [KeyboardInterrupt, TimeoutError])
def test_an_interrupt_in_any_function_reaches_the_caller_and_spares_later_calls(
    shared: fulcrum.Keyspace, prefix: str, changes: ThreadChanges, interrupt: type[BaseException]
) -> None:
    """The interpreter runs signal handlers at the start of a function."""
    shared.put_many({prefix + "interrupted": "wrong", prefix + "next": "right"})

    def is_interrupted_at(position: int, keyspace: fulcrum.Keyspace) -> bool:
        entered = itertools.count()

        def trace(_frame: FrameType, _event: str, _argument: object) -> None:
            if next(entered) == position:
                raise interrupt

        # A finalizer would swallow the interrupt.
        gc.disable()
        sys.settrace(trace)
        try:
            keyspace.get(prefix + "interrupted")
        except interrupt:
            return True
        finally:
            sys.settrace(None)
            gc.enable()
        assert next(entered) <= position
        return False

    for position in itertools.count(interrupt is TimeoutError, 2):
        with fulcrum.connect(timeout=30) as db:
            keyspace = db.keyspace(shared.name)
            changes.settle(functools.partial(keyspace.get, prefix))
            if not is_interrupted_at(position, keyspace):
                break
            assert [keyspace.siblings(prefix + "next").value for _ in range(2)] == [b"right"] * 2
    assert position > 50

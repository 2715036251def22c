"""Both clients behind a network that loses responses, breaks connections and goes silent."""

import asyncio
import gc
import os
import time
from typing import Any

import pytest
from support import Proxy, break_lock, done, fails_with, transact

import fulcrum
from fulcrum import _client_id, _core, _lease, _pipeline
from fulcrum.v1 import kv_pb2, types_pb2


async def test_a_write_whose_response_is_lost_is_applied_once(
    connect: Any, proxy: Proxy, shared: fulcrum.Keyspace, prefix: str
) -> None:
    db = await connect(proxy.address)
    keyspace = db.keyspace(shared.name)

    async def add(t: Any) -> None:
        for number in range(6):
            t.increment(keyspace, f"{prefix}txn/{number}")

    proxy.lose_response_to = b"counter"
    assert await done(keyspace.increment(prefix + "counter")) == 1
    proxy.lose_response_to = b"absent"
    await done(keyspace.put(prefix + "absent", "", if_absent=True))
    proxy.lose_response_to = b"txn/0"
    await transact(db, add)
    with shared.watch(prefix + "batch") as watch:
        proxy.lose_response_to = b"batch"
        versions = await done(keyspace.put_many({prefix + "batch": "1"}))
        assert next(watch).version == versions[0]
    assert proxy.faults == 4
    assert [row.value for row in shared.scan(prefix + "txn/")] == [b"1"] * 6


async def test_an_unknown_outcome_is_reported_and_can_be_looked_up(
    connect: Any, proxy: Proxy, shared: fulcrum.Keyspace, prefix: str
) -> None:
    db = await connect(proxy.address)
    keyspace = db.keyspace(shared.name)

    async def put(t: Any) -> None:
        t.put(keyspace, prefix + "lost/2", "")

    proxy.freezes_after_fault = True
    for write in (lambda: done(keyspace.put(prefix + "lost/1", "", timeout=6)), lambda: transact(db, put, timeout=6)):
        await done(keyspace.delete(prefix))
        proxy.lose_response_to = b"lost/"
        with pytest.raises(fulcrum.UnknownOutcomeError) as raised:
            await write()  # type: ignore[no-untyped-call]
        assert not raised.value.nothing_applied
        proxy.is_frozen = False
        proxy.break_connections()
        assert await done(db.outcome(raised.value)) is True


async def test_a_write_can_be_looked_up_while_its_error_exists(
    connect: Any, shared: fulcrum.Keyspace, prefix: str, monkeypatch: Any
) -> None:
    db, call = await connect(), _core.Core.call
    keyspace = db.keyspace(shared.name)
    keys: list[types_pb2.IdempotencyKey] = []

    async def lose(core: Any, method: Any, request: Any, retries: Any) -> Any:
        value = getattr(request, "value", None)
        response = None if value == b"unsent" else await call(core, method, request, retries)
        if value is not None:
            keys.append(request.idempotency)
        if value in (b"unsent", b"lost"):
            raise fulcrum.UnknownOutcomeError("no response")
        return response

    async def unknown(value: str) -> fulcrum.UnknownOutcomeError:
        try:
            await done(keyspace.put(prefix, value, if_absent=True))
        except fulcrum.UnknownOutcomeError as error:
            return error
        raise AssertionError("the put has succeeded")

    monkeypatch.setattr(_core.Core, "call", lose)
    errors = [await unknown(value) for value in ("lost", "lost", "unsent")]
    await done(keyspace.put(prefix, "later"))
    assert [await done(db.outcome(error)) for error in errors] == [True, False, None]

    errors.clear()
    gc.collect()
    await done(keyspace.put(prefix, "last"))
    assert keys[-1].low_water == keys[-1].sequence


async def test_a_batch_repeats_only_the_writes_that_can_still_succeed(
    connect: Any, shared: fulcrum.Keyspace, prefix: str, monkeypatch: Any
) -> None:
    keyspace, call = (await connect()).keyspace(shared.name), _pipeline.Router.call
    actions = {"OVERLOADED": types_pb2.ERROR_ACTION_RETRY, "UNKNOWN": types_pb2.ERROR_ACTION_CHECK_OUTCOME}

    async def apply_only_the_first(router: Any, method: Any, request: Any, *rest: Any) -> Any:
        if not isinstance(request, kv_pb2.BatchWriteRequest):
            return await call(router, method, request, *rest)
        first = kv_pb2.BatchWriteRequest(keyspace=request.keyspace, writes=request.writes[:1])
        response = await call(router, method, first, *rest)
        for code in (write.put.value.decode() for write in request.writes[1:]):
            response.items.add(error={"code": code, "action": actions[code]})
        return response

    monkeypatch.setattr(_pipeline.Router, "call", apply_only_the_first)
    versions = await done(keyspace.put_many({prefix + "a": "", prefix + "b": "OVERLOADED"}))
    assert versions == [row.version for row in shared.scan(prefix)] and len(versions.receipts) == 2
    with pytest.raises(fulcrum.BatchError) as raised:
        await done(keyspace.put_many({prefix + "c": "", prefix + "d": "OVERLOADED", prefix + "e": "UNKNOWN"}))
    assert list(raised.value.errors) == [f"{prefix}e".encode()] and not raised.value.nothing_applied
    assert shared.count(prefix) == 4

    # The repeated write keeps its condition.
    with pytest.raises(fulcrum.BatchError, match="condition"):
        values = {prefix + "a": "", prefix + "b": "OVERLOADED"}
        await done(keyspace.put_many(values, conditions={prefix + "b": {"if_absent": True}}))


async def test_a_leaderless_increment_is_not_repeated(connect: Any, proxy: Proxy, prefix: str) -> None:
    db = await connect(proxy.address)
    options = {"mode": "leaderless", "conflicts": "counter", "groups": 1}
    counters = await done(db.create_keyspace("counters", exist_ok=True, **options))
    await done(counters.get(prefix))
    proxy.lose_response_to = b"hits"
    with pytest.raises(fulcrum.UnknownOutcomeError) as raised:
        await done(counters.increment(prefix + "hits"))
    assert proxy.requests.count(b"hits") == 1
    assert await done(db.outcome(raised.value)) is None


async def test_a_dead_or_silent_router_is_left(
    connect: Any, proxy: Proxy, fulcrum_router: str, shared: fulcrum.Keyspace, prefix: str, impatient: None
) -> None:
    error = await fails_with(
        "ConnectionRefusedError.*fulcrum dev", (await connect("127.0.0.1:1")).keyspace(shared.name)
    )
    assert error.nothing_applied
    keyspace = (await connect(f"127.0.0.1:1,{proxy.address},{fulcrum_router}")).keyspace(shared.name)
    assert await done(keyspace.increment(prefix)) == 1
    proxy.is_frozen = True
    assert await done(keyspace.increment(prefix)) == 2


@pytest.mark.parametrize("code", ["UNREACHABLE", "DEADLINE_EXCEEDED", "NO_MAJORITY"])
async def test_the_error_of_an_item_changes_the_router(
    connect: Any, proxy: Proxy, fulcrum_router: str, shared: fulcrum.Keyspace, prefix: str, monkeypatch: Any, code: str
) -> None:
    keyspace = (await connect(f"{proxy.address},{fulcrum_router}")).keyspace(shared.name)
    call = _pipeline.Router.call

    async def fail_batches(router: Any, method: Any, request: Any, *rest: Any) -> Any:
        if not isinstance(request, kv_pb2.BatchWriteRequest):
            return await call(router, method, request, *rest)
        response = kv_pb2.BatchWriteResponse()
        response.items.add(error={"code": code, "action": types_pb2.ERROR_ACTION_RETRY})
        return response

    monkeypatch.setattr(_pipeline.Router, "call", fail_batches)
    await done(keyspace.put_many({prefix: "repeated singly"}))
    assert shared.get(prefix) and b"repeated singly" not in proxy.requests


async def test_a_retry_without_time_does_not_lead_back_to_the_faulty_router(
    connect: Any, proxy: Proxy, fulcrum_router: str, shared: fulcrum.Keyspace, prefix: str, monkeypatch: Any
) -> None:
    keyspace = (await connect(f"{proxy.address},{fulcrum_router}")).keyspace(shared.name)

    async def fail(router: Any, method: Any, request: Any, *rest: Any) -> Any:
        if router.address != proxy.address:
            await asyncio.sleep(0.2)
        raise fulcrum.UnavailableError("no response")

    with monkeypatch.context() as patch, pytest.raises(fulcrum.UnavailableError):
        patch.setattr(_pipeline.Router, "call", fail)
        await done(keyspace.get(prefix, timeout=0.2))
    await done(keyspace.put(prefix, "the next call"))
    assert b"the next call" not in proxy.requests


async def test_scans_and_range_deletes_resume(
    connect: Any, proxy: Proxy, shared: fulcrum.Keyspace, prefix: str
) -> None:
    db = await connect(proxy.address)
    keyspace, keys = db.keyspace(shared.name), [f"{prefix}{number:04}".encode() for number in range(2500)]
    for start in range(0, len(keys), 500):
        shared.put_many(dict.fromkeys(keys[start : start + 500], "x" * 100))
    # In a keyspace with transactions, only 3 MiB end the first page this early.
    shared.put_many(dict.fromkeys(keys[:4], "x" * 2**20))
    first_page = next(shared.scan(prefix).pages())
    assert 0 < len(first_page) < 2400 and first_page.receipts
    proxy.break_after_bytes = sum(len(row.key) + len(row.values[0]) + 30 for row in first_page) + 2000
    assert [row.key for row in await done(keyspace.scan(prefix, limit=2400))] == keys[:2400]
    assert proxy.faults > 0
    assert len(await done(keyspace.get_many(keys[:10]))) == 10 and all(shared.get_many(keys))
    proxy.break_after_bytes, proxy.faults, proxy.lose_response_to = 1 << 60, 0, prefix.encode()
    await done(keyspace.delete_range(prefix))
    assert proxy.faults == 1 and shared.count(prefix) == 0


async def test_a_watch_resumes_without_a_gap_or_a_repeat(
    connect: Any, proxy: Proxy, shared: fulcrum.Keyspace, prefix: str
) -> None:
    keyspace, keys = (await connect(proxy.address)).keyspace(shared.name), [f"{prefix}{{a}}/{n}" for n in range(6)]
    watch = keyspace.watch(prefix, include_current=True)
    assert (await done(watch.poll(30))).kind == "current_complete"
    proxy.break_connections()
    shared.put_many(dict.fromkeys(keys, ""))
    seen = [await done(watch.poll(30)) for _ in range(2)]
    # The token points into the middle of one log entry.
    watch.close()
    watch = keyspace.watch(prefix, resume_token=watch.resume_token)
    for _ in range(4):
        seen.append(await done(watch.poll(30)))
        proxy.break_connections()
    shared.delete(keys[0])
    assert [change.key.decode() for change in seen] == keys
    assert (await done(watch.poll(30))).kind == "deleted"
    assert await done(watch.poll(0.05)) is None
    watch.close()
    assert await done(watch.poll(30)) is None


async def test_a_watch_continues_a_snapshot_and_its_token_advances_without_changes(
    connect: Any, proxy: Proxy, fulcrum_db: fulcrum.Client, shared: fulcrum.Keyspace, prefix: str
) -> None:
    db = await connect(proxy.address)
    shared.put(f"{prefix}{{a}}/before", "")
    snapshot = await done(db.snapshot(shared.name))
    await done(snapshot.close())
    watch = db.keyspace(shared.name).watch(f"{prefix}{{a}}/", after=snapshot, progress=True)
    assert (await done(watch.poll(30))).kind == "progress"

    token = watch.resume_token
    shared.put("{a}/unwatched", "")
    while watch.resume_token == token:
        assert (await done(watch.poll(30))).kind == "progress"

    def write(t: fulcrum.Transaction) -> None:
        for number in range(2):
            t.put(shared, f"{prefix}{{a}}/{number}", "")

    proxy.break_connections()
    fulcrum_db.transact(write)
    while (first := await done(watch.poll(30))).kind == "progress":
        pass
    second = await done(watch.poll(30))
    assert first.transaction and first.transaction == second.transaction
    assert (first.ends_entry, second.ends_entry) == (False, True)
    watch.close()


async def test_a_lock_lives_while_it_is_renewed_and_is_lost_before_it_expires(
    runner: asyncio.Runner, proxy: Proxy, fulcrum_router: str, shared: fulcrum.Keyspace, prefix: str
) -> None:
    async with fulcrum.aio.connect(fulcrum_router) as db, fulcrum.aio.connect(proxy.address) as isolated:
        kept, lease = shared.lock(prefix + "sync", ttl=5), shared.lease(ttl=5)
        versions = [lease.put(f"{prefix}lease/{name}", "").version for name in "aab"]
        replaced = await db.keyspace(shared.name).lock(prefix + "replaced", ttl=5)
        await break_lock(shared.name, replaced.key)
        async with db.keyspace(shared.name).lock(prefix + "asyncio", ttl=5) as renewed:
            cut_off = await isolated.keyspace(shared.name).lock(prefix + "cut off", ttl=5)
            proxy.is_frozen = True
            assert await replaced.wait_lost(30) and not cut_off.lost
            async with db.keyspace(shared.name).lock(cut_off.key, timeout=30) as successor:
                assert cut_off.lost and successor.token > cut_off.token
            held = [shared.held_lock(kept.key), shared.held_lock(renewed.key)]
            assert [lock and lock.age > 4 and lock.token for lock in held] == [kept.token, renewed.token]
        with lease:
            assert [row.version for row in shared.scan(prefix + "lease/")] == versions[1:]
        assert shared.count(prefix + "lease/") == 0
        with pytest.raises(fulcrum.UnavailableError, match=f"not acquired.*held by .*:{os.getpid()}"):
            shared.lock(kept.key, timeout=0.05)
        with pytest.raises(fulcrum.LeaseLostError), kept:
            await break_lock(shared.name, kept.key)


async def test_a_cancelled_attempt_releases_the_lock_that_it_takes(
    runner: asyncio.Runner, shared: fulcrum.Keyspace, prefix: str, monkeypatch: Any
) -> None:
    write_lock, applied = _lease.write_lock, asyncio.Queue[tuple[str, bool]]()

    async def record(access: Any, name: bytes, action: Any, deadline: float) -> int:
        version = await write_lock(access, name, action, deadline)
        applied.put_nowait((next(iter(action)), bool(version)))
        return version

    monkeypatch.setattr(_lease, "write_lock", record)
    async with fulcrum.aio.connect(timeout=30) as db:
        attempt = asyncio.create_task(db.keyspace(shared.name).try_lock(prefix, ttl=600))
        asyncio.get_running_loop().call_soon(attempt.cancel)
        assert [await applied.get() for _ in range(2)] == [("acquire", True), ("release", True)]
        await asyncio.wait([attempt])
        assert attempt.cancelled()


def test_an_observer_sees_each_leader(shared: fulcrum.Keyspace, prefix: str) -> None:
    election = shared.with_codec(fulcrum.JSON)
    leaders = election.observe_lock((prefix, 1))
    assert next(leaders) is None
    for value in ({"port": 1}, {"port": 2}):
        with election.lock((prefix, 1), value=value) as lock:
            leader = next(leaders)
            assert leader and (leader.value, leader.token) == (value, lock.token)
        assert next(leaders) is None


async def test_the_client_id_is_renewed_and_an_expired_one_is_replaced(
    connect: Any, shared: fulcrum.Keyspace, prefix: str, monkeypatch: Any
) -> None:
    monkeypatch.setattr(_client_id, "RENEW_ID_AFTER", 0.0)
    db = await connect()
    keyspace, core, ids = db.keyspace(shared.name), getattr(db, "_inner", db)._core, set()
    for count in (1, 2, 3):
        assert await done(keyspace.increment(prefix)) == count
        (state,) = core._loops.values()
        ids.add(state._current.client_id.client)
    assert len(ids) == 3
    for write in (lambda: keyspace.increment(prefix), lambda: keyspace.put_many({prefix + "batch": ""})):
        expired = state._current.client_id
        expired.renew_at, expired._issued_at_ms = float("inf"), int(time.time() - 86400) * 1000
        await done(write())  # type: ignore[no-untyped-call]
        assert state._current.client_id is not expired
    assert await done(keyspace.increment(prefix)) == 5

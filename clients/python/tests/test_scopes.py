"""What the code inside a transaction's function may do, also in tasks and forked children that outlive it."""

import asyncio
import copy
import multiprocessing
import pickle
import signal
import weakref
from concurrent.futures import ProcessPoolExecutor
from typing import Any

import pytest
from scripted import REJECTED, UNKNOWN, scripted
from support import done, transact

import fulcrum
from fulcrum import InvalidError

# A forked worker finds its client here, because it cannot receive one as an argument.
inherited: dict[str, Any] = {}


async def test_every_plain_write_is_rejected(connect: Any, shared: fulcrum.Keyspace, prefix: str) -> None:
    db = await connect()
    other = await connect()
    shared.put(prefix, "1", ttl=600)

    async def delete(t: Any) -> None:
        t.delete(shared, prefix)

    async def work(t: Any) -> None:
        for keys in db.keyspace(shared.name), other.keyspace(shared.name):
            calls: list[Any] = [("put", prefix, "2"), ("delete", prefix), ("increment", prefix), ("touch", prefix, 1)]
            calls += [("update", prefix, pytest.fail), ("delete_prefix", prefix), ("delete_range", prefix)]
            for name, *arguments in [*calls, ("put_many", {prefix: "2"}), ("delete_many", [prefix])]:
                with pytest.raises(InvalidError, match="outside_transaction"):
                    await done(getattr(keys, name)(*arguments))
            assert await done(keys.get(prefix))
        for client in db, other:
            with pytest.raises(InvalidError, match=r"pass `t`.*t\.transact.*outside_transaction"):
                await transact(client, delete)

    await transact(db, work)
    assert [row.value for row in shared.scan(prefix)] == [b"1"]


async def test_explicit_writes_outlast_a_failure(connect: Any, shared: fulcrum.Keyspace, prefix: str) -> None:
    db = await connect()

    async def add(t: Any) -> None:
        t.increment(shared, prefix)

    async def work(t: Any) -> None:
        with fulcrum.outside_transaction():
            await done(db.keyspace(shared.name).increment(prefix))
            await transact(db, add)
        await transact(t, add)
        raise KeyError

    with pytest.raises(KeyError):
        await transact(db, work)
    assert [row.value for row in shared.scan(prefix)] == [b"2"]


@pytest.mark.parametrize("flavour", ["asyncio"])
async def test_a_lease_renews_and_releases_inside(connect: Any, shared: fulcrum.Keyspace, prefix: str) -> None:
    db = await connect()

    async def work(t: Any) -> None:
        async with db.keyspace(shared.name).lease(30) as lease:
            await lease.put(prefix, "")
            assert await lease._renew()

    await db.transact(work)
    assert shared.get(prefix) is None


@pytest.mark.parametrize("flavour", ["asyncio"])
@pytest.mark.parametrize("fails", [False, True])
async def test_a_task_of_an_ended_attempt_waits_for_the_outer_call(
    connect: Any, shared: fulcrum.Keyspace, prefix: str, fails: bool
) -> None:
    db = await connect()
    keys = db.keyspace(shared.name)
    retried, returned = asyncio.Event(), asyncio.Event()
    tasks: list[Any] = []

    async def add(t: Any) -> None:
        t.increment(shared, prefix + "count")

    async def after(event: asyncio.Event) -> list[Any]:
        await event.wait()
        return [*await asyncio.gather(db.transact(add), keys.increment(prefix + "count"), return_exceptions=True)]

    async def work(t: Any) -> None:
        await t.get(shared, prefix)
        t.put(shared, prefix, "")
        if t.attempt == 1:
            tasks.extend(asyncio.create_task(after(event)) for event in (retried, returned))
            with fulcrum.outside_transaction():
                await keys.put(prefix, "conflict")
            return
        retried.set()
        await tasks[0]
        if fails:
            raise KeyError

    await asyncio.gather(db.transact(work), return_exceptions=True)
    assert ["outside_transaction" in str(error) for error in await tasks[0]] == [True, True]
    returned.set()
    await tasks[1]
    assert (await keys.get(prefix + "count")).value == b"2"


@pytest.mark.parametrize("interruption", ["signal", "finalizer"])
def test_code_that_interrupts_a_transaction_commits_or_fails(
    fulcrum_db: fulcrum.Client, shared: fulcrum.Keyspace, prefix: str, interruption: str
) -> None:
    outcomes = []

    @fulcrum_db.transactional
    def sign_off(t: fulcrum.Transaction, name: str) -> None:
        t.put(shared, prefix + name, name)

    def handle(*_: object) -> None:
        for write in (lambda: sign_off("nested")), (lambda: shared.put(prefix + "plain", "plain")):
            try:
                write()
                outcomes.append("returned")
            except InvalidError as error:
                outcomes.append(error.code)
        with fulcrum.outside_transaction():
            sign_off("alone")

    def work(t: fulcrum.Transaction) -> None:
        sign_off(t, "joined")
        if interruption == "signal":
            signal.raise_signal(signal.SIGUSR1)
        else:
            weakref.finalize(set(), handle)
        raise KeyError

    previous = signal.signal(signal.SIGUSR1, handle)
    try:
        pytest.raises(KeyError, fulcrum_db.transact, work)
    finally:
        signal.signal(signal.SIGUSR1, previous)
    assert outcomes == ["INVALID", "INVALID"]
    assert [row.value for row in shared.scan(prefix)] == [b"alone"]


@pytest.mark.parametrize("by_page", [False, True])
async def test_an_abandoned_scan_covers_only_the_rows_that_it_has_returned(
    connect: Any, flavour: str, shared: fulcrum.Keyspace, prefix: str, by_page: bool
) -> None:
    db = await connect()
    shared.put_many({prefix + "a": "", prefix + "c": ""})
    last, unread = ("c", "d") if by_page else ("a", "c")
    attempts = []

    async def write_after_scan(t: Any, key: str) -> None:
        attempts.append(t.attempt)
        scan = db.keyspace(shared.name).scan(prefix)
        items = scan.pages() if by_page else scan
        await done(next(iter(items)) if flavour == "sync" else anext(aiter(items)))
        t.put(shared, prefix + key, "written")

    with pytest.raises(InvalidError, match=r"in 'shared'.*t\.get\(keyspace, key\).*outside_transaction"):
        await transact(db, lambda t: write_after_scan(t, last))
    assert attempts == [1]
    await transact(db, lambda t: write_after_scan(t, unread))
    assert [row.key for row in shared.scan(prefix) if row.value] == [(prefix + unread).encode()]


async def test_siblings_in_an_inner_call_count_as_a_read(connect: Any, shared: fulcrum.Keyspace, prefix: str) -> None:
    db = await connect()

    async def read(_: Any) -> None:
        await done(db.keyspace(shared.name).with_session(None).siblings(prefix))

    async def work(t: Any) -> None:
        await transact(t, read)
        t.put(shared, prefix, "")

    with pytest.raises(InvalidError, match="read it only outside"):
        await transact(db, work)
    assert shared.get(prefix) is None


def write_in_worker(key: str) -> None:
    inherited["db"].transact(lambda t: t.increment("shared", key))
    inherited["db"].keyspace("shared").increment(key)
    with pytest.raises(InvalidError, match="parent process"):
        inherited["t"].increment("shared", key)


def test_a_forked_child_commits_its_own_transactions(fulcrum_db: Any, shared: fulcrum.Keyspace, prefix: str) -> None:
    def work(t: Any) -> None:
        inherited.update(db=fulcrum_db, t=t)
        pool.submit(write_in_worker, prefix).result(60)

    with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as pool:
        fulcrum_db.transact(work, timeout=60)
        pool.submit(write_in_worker, prefix).result(60)
    assert [row.value for row in shared.scan(prefix)] == [b"4"]


def test_a_handle_says_that_it_cannot_be_pickled(fulcrum_db: Any, shared: fulcrum.Keyspace, prefix: str) -> None:
    keys = shared.with_codec(fulcrum.Codec(lambda value: value, lambda data: data))
    with keys.lock(prefix) as lock, keys.watch(prefix) as watch, fulcrum_db.snapshot(keys) as snapshot:
        transaction = fulcrum_db.transact(lambda t: t)
        for handle in fulcrum_db, keys, keys.scan(), keys.lease(), lock, watch, snapshot, transaction:
            for duplicate in pickle.dumps, copy.deepcopy:
                with pytest.raises(TypeError, match="pass the name of the keyspace"):
                    duplicate(handle)


@pytest.mark.usefixtures("runner")
async def test_a_range_delete_with_a_lost_page_may_have_deleted_keys() -> None:
    async with scripted([UNKNOWN], [{"resume_token": b"next"}, REJECTED]) as (db, _):
        with pytest.raises(fulcrum.UnknownOutcomeError):
            await db.keyspace("any").delete_prefix("a")

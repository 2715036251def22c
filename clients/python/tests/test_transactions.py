import asyncio
import contextlib
import time
from concurrent.futures import ThreadPoolExecutor, wait
from typing import Any

import pytest
from support import done, transact

import fulcrum


def count(row: fulcrum.Row | None) -> int:
    return int(row.value) if row else 0


async def test_an_inner_call_commits_with_the_outer_one(connect: Any, shared: fulcrum.Keyspace, prefix: str) -> None:
    db = await connect()

    async def charge(t: Any) -> None:
        t.increment(shared, prefix + "charges")

    async def buy(t: Any) -> None:
        await done(t.get(shared, prefix + "stock"))
        await transact(t, charge)
        if t.attempt == 1:
            with fulcrum.outside_transaction():
                shared.increment(prefix + "stock")

    async def fail(t: Any) -> None:
        await transact(t, charge)
        raise KeyError

    async def ignore_failure(t: Any) -> None:
        with contextlib.suppress(KeyError):
            await transact(t, fail)

    await transact(db, buy)
    with pytest.raises(KeyError):
        await transact(db, fail)
    with pytest.raises(fulcrum.InvalidError, match="inner transaction"):
        await transact(db, ignore_failure)
    assert count(shared.get(prefix + "charges")) == 1


@pytest.mark.parametrize("flavour", ["asyncio"])
async def test_concurrent_inner_calls_lose_no_update(connect: Any, shared: fulcrum.Keyspace, prefix: str) -> None:
    db: fulcrum.aio.Client = await connect()

    @db.transactional
    async def add(t: fulcrum.aio.Transaction) -> None:
        before = count(await t.get(shared, prefix))
        await asyncio.sleep(0.01)
        t.put(shared, prefix, str(before + 1))

    @db.transactional
    async def add_twice(t: fulcrum.aio.Transaction) -> None:
        await asyncio.gather(add(t), add(t))

    await db.transact(lambda t: add_twice(t))
    assert count(shared.get(prefix)) == 2


@pytest.mark.parametrize("writes", [False, True])
def test_a_write_during_each_attempt_starves_no_transaction(
    fulcrum_db: fulcrum.Client, shared: fulcrum.Keyspace, prefix: str, writes: bool
) -> None:
    def audit(t: fulcrum.Transaction) -> int:
        first = count(t.get(shared, prefix + "{a}"))
        wait([pool.submit(shared.increment, prefix + "{a}")], timeout=0.3)
        if writes:
            t.put(shared, prefix + "{a}", str(first))
        return first - sum(map(count, t.scan(shared, prefix + "{a}")))

    with ThreadPoolExecutor() as pool:
        assert fulcrum_db.transact(audit, timeout=30) == 0


def test_increments_do_not_abort_each_other(fulcrum_db: fulcrum.Client, shared: fulcrum.Keyspace, prefix: str) -> None:
    @fulcrum_db.transactional
    def add(t: fulcrum.Transaction, first: int) -> int:
        for account in range(first, first + 4):
            t.increment(shared, f"{prefix}{account % 6}")
        return t.attempt - 1

    # A stalled machine can abort a commit without a conflict.
    with ThreadPoolExecutor(4) as pool:
        assert any(sum(pool.map(add, range(24))) == 0 for _ in range(3))


def test_inner_calls_in_threads_lose_no_update(
    fulcrum_db: fulcrum.Client, shared: fulcrum.Keyspace, prefix: str
) -> None:
    @fulcrum_db.transactional
    def add(t: fulcrum.Transaction) -> None:
        before = count(t.get(shared, prefix))
        time.sleep(0.05)
        t.put(shared, prefix, str(before + 1))

    @fulcrum_db.transactional
    def add_twice(t: fulcrum.Transaction) -> None:
        with ThreadPoolExecutor(2) as pool:
            list(pool.map(lambda _: add(t), range(2)))

    fulcrum_db.transact(lambda t: add_twice(t))
    assert count(shared.get(prefix)) == 2


@pytest.mark.usefixtures("runner")
async def test_lock_conflicts_do_not_restart_increments(fulcrum_router: str, shared: Any, prefix: str) -> None:
    keys = [f"{prefix}{n}" for n in range(12)]

    async def add(t: Any) -> None:
        assert t.attempt == 1
        for key in [prefix, *keys]:
            t.increment(shared, key)

    async def reset(t: Any) -> None:
        for key in keys:
            t.delete(shared, key)

    async with await fulcrum.aio.connect(fulcrum_router, timeout=30) as db:
        await asyncio.gather(*map(db.transact, [reset, add] * 4))
    assert count(shared.get(prefix)) == 4


@pytest.mark.parametrize("partition", ["", "{one}"])
def test_a_key_that_is_read_tested_and_written_counts_once(
    fulcrum_db: fulcrum.Client, shared: fulcrum.Keyspace, partition: str
) -> None:
    keys = [f"counted{partition}/{number}" for number in range(1024)]

    def create(t: fulcrum.Transaction) -> None:
        t.get_many(shared, keys)
        for key in keys:
            t.require(shared, key, if_absent=True)
            t.put(shared, key, b"")

    fulcrum_db.transact(create, timeout=60)
    assert shared.count(f"counted{partition}/") == 1024


@pytest.mark.parametrize("ending", ["put", "delete", "error"])
async def test_update_wins_against_a_write_in_each_attempt(
    connect: Any, shared: fulcrum.Keyspace, prefix: str, ending: str
) -> None:
    keyspace = (await connect()).keyspace(shared.name)
    shared.put(prefix, "1", ttl=600)
    before = await done(keyspace.get(prefix))

    def merge(_: list[bytes]) -> Any:
        # Only a read lock delays the rival. It then finds no counter or misses its bound, and changes nothing.
        rival = pool.submit(shared.increment, prefix, at_least=2)
        if wait([rival], timeout=0.3).not_done and ending == "error":
            raise fulcrum.TransactionAbortedError("another transaction")
        return fulcrum.DELETE_KEY if ending == "delete" else b"merged"

    with ThreadPoolExecutor() as pool:
        if ending == "error":
            with pytest.raises(fulcrum.TransactionAbortedError, match=r"^another transaction$"):
                await done(keyspace.update(prefix, merge))
            return
        written = await done(keyspace.update(prefix, merge))

    after = await done(keyspace.get(prefix))
    assert written.existed and written.receipt.mode == before.receipt.mode
    if ending == "delete":
        assert after is None
    else:
        assert (after.value, after.version, after.expires_at_ms) == (b"merged", written.version, before.expires_at_ms)

"""The history that requests carry. Scripted gRPC servers take the place of the routers."""

import asyncio
import time
from typing import Any

import pytest
from scripted import (
    ABORTED,
    APPLIED,
    BUSY,
    COMMITTED,
    EXPIRED,
    GOT,
    LOST,
    READ,
    REJECTED,
    SILENT,
    STOPPED,
    UNKNOWN,
    WRITTEN,
    scripted,
)

import fulcrum
from fulcrum._history import ANSWERED, CONCURRENT, FAILED, NO_RESPONSE

pytestmark = pytest.mark.usefixtures("runner")


async def test_retries_carry_the_last_response_of_any_router() -> None:
    async with scripted(LOST, STOPPED, UNKNOWN, LOST, GOT, GOT) as (db, routers):
        await db.keyspace("a").get("key")
        await db.keyspace("a").get("key")

    assert routers.states() == [None, NO_RESPONSE, NO_RESPONSE, FAILED, FAILED, None]
    # The four pauses take at least 37 ms.
    assert 37_000 < routers.histories[4].elapsed_us < 30e6


async def test_a_write_stays_one_call_under_a_new_id_and_outside_the_pipeline() -> None:
    async with scripted(BUSY, EXPIRED, WRITTEN, [BUSY], [APPLIED]) as (db, routers):
        await db.keyspace("a").put("key", "")
        await db.keyspace("a").put("key", bytes(100_000))
    assert routers.states() == [None, FAILED, ANSWERED, None, FAILED]


async def test_a_resumed_scan_omits_the_time_of_the_application() -> None:
    page = {"rows": [{"key": b"key", "value": {}}], "resume_token": b"1"}
    async with scripted({"scan": page}, [page, BUSY], [BUSY], [{}]) as (db, routers):
        async for _ in db.keyspace("a").scan():
            await asyncio.sleep(0.1)
            asked_at = time.monotonic()
        assert routers.histories[3].elapsed_us <= (time.monotonic() - asked_at) * 1e6
    assert routers.states() == [None, ANSWERED, ANSWERED, FAILED]


async def test_the_parts_and_repeated_items_of_a_batch_are_one_call() -> None:
    first = {"batch_get": {"items": [BUSY, BUSY, *[{}] * 1022], "receipts": [{}]}}
    async with scripted(first, {"batch_get": {"items": [{}, {}]}}, {"batch_get": {"items": [{}]}}) as (db, routers):
        await db.keyspace("a").get_many([str(number) for number in range(1025)])
    assert routers.states() == [None, FAILED, ANSWERED]


async def test_a_batch_with_a_final_failure_does_not_recover() -> None:
    async with scripted({"batch_write": {"items": [BUSY, UNKNOWN]}}, WRITTEN) as (db, routers):
        with pytest.raises(fulcrum.BatchError):
            await db.keyspace("a").put_many({"1": "", "2": ""})
    assert routers.states() == [None, CONCURRENT]


async def test_a_transaction_has_one_history_over_all_runs() -> None:
    async def work(t: Any) -> None:
        await t.get("a" if t.attempt == 1 else "b", "key")
        t.put("c", "key", "")

    async with scripted(READ, ABORTED, READ, COMMITTED) as (db, routers):
        await db.transact(work)

    assert routers.states() == [NO_RESPONSE, ANSWERED, FAILED, ANSWERED]
    assert [history.transaction_attempt for history in routers.histories] == [1, 1, 2, 2]
    assert {history.keyspace for history in routers.histories} == {"a"}
    times = [history.elapsed_us for history in routers.histories]
    assert times == sorted(set(times))


async def test_one_read_holds_the_state_until_it_is_cancelled() -> None:
    async def work(t: Any) -> None:
        holder = asyncio.ensure_future(t.get("a", "1"))
        await asyncio.ensure_future(t.get("a", "2"))
        holder.cancel()
        await asyncio.wait([holder])
        t.put("a", "key", "")

    async with scripted(SILENT, BUSY, READ, COMMITTED) as (db, routers):
        await db.transact(work)
    assert routers.states() == [NO_RESPONSE, CONCURRENT, CONCURRENT, NO_RESPONSE]


async def test_only_the_automatic_lookup_carries_the_history_and_leaves_its_state() -> None:
    async def work(t: Any) -> None:
        t.put("a", "key", "")

    first_run = (UNKNOWN, REJECTED, [{"state": "STATE_ABORTED"}])
    second_run = (EXPIRED, [BUSY], [{"state": "STATE_UNSPECIFIED"}])
    async with scripted(*first_run, *second_run, [{"state": "STATE_COMMITTED"}]) as (db, routers):
        with pytest.raises(fulcrum.UnknownOutcomeError) as raised:
            await db.transact(work)
        assert await db.outcome(raised.value)

    assert routers.states() == [NO_RESPONSE, FAILED, FAILED, FAILED, ANSWERED, ANSWERED, None]
    assert (routers.histories[5].keyspace, routers.histories[5].transaction_attempt) == ("a", 2)
    assert routers.histories[5].elapsed_us > routers.histories[4].elapsed_us > routers.histories[3].elapsed_us

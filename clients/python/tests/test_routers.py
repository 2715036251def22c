"""When the client retries, leaves a router, changes its connection, and takes a new client id."""

import asyncio
import json
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from scripted import DRAINED, GOT, RECONNECT, REFUSED, RETIRED, SILENT, STOPPED, UNKNOWN, WRITTEN, scripted

import fulcrum
from fulcrum import _core, _routers
from fulcrum._history import NO_RESPONSE

pytestmark = pytest.mark.usefixtures("runner")

TABLE = json.loads((Path(__file__).parents[2] / "retries.json").read_text())
ERRORS = {row["code"]: {"error": {"code": row["code"], "action": f"ERROR_ACTION_{row['action']}"}} for row in TABLE}
REUSED = ERRORS["IDEMPOTENCY_KEY_REUSED"]


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(30):
        while True:
            if condition():
                return
            await asyncio.sleep(0.02)


async def failed_put(db: Any, **options: Any) -> str:
    with pytest.raises(fulcrum.FulcrumError) as raised:
        await db.keyspace("a").put("key", "", **options)
    return raised.value.code


@pytest.mark.parametrize("row", TABLE, ids=list(ERRORS))
@pytest.mark.parametrize("has_healthy_spare", [True, False])
async def test_each_error_has_the_effect_that_the_table_lists(row: Any, has_healthy_spare: bool) -> None:
    listed = "{0},{1}" if has_healthy_spare else "127.0.0.1:1,{0}"
    async with scripted(ERRORS[row["code"]], *[ERRORS["INVALID"]] * 2, listed=listed) as (db, routers):
        code = await failed_put(db)
        await failed_put(db)

    first, second = routers.arrivals[:2]
    leaves = row["leaves"] == "always" or (row["leaves"] == "for_healthy" and has_healthy_spare)
    assert (first.key == second.key) == row["retried"]
    assert (code == "UNKNOWN") == row["in_doubt"]
    assert (first.connection is not second.connection) == leaves


async def test_a_call_keeps_its_key_and_a_new_connection_has_a_new_id() -> None:
    async with scripted(UNKNOWN, WRITTEN, WRITTEN, WRITTEN, listed="{0}") as (db, routers):
        await db.keyspace("a").put("key", "")
        await db.keyspace("a").put("key", "")
        routers.arrivals[-1].connection.close()
        await until(lambda: not db._core._routers().current().is_connected())
        await db.keyspace("a").put("key", "")

    keys = [arrival.key for arrival in routers.arrivals]
    assert keys[0] == keys[1] and keys[1][0] < keys[2][0] < keys[3][0]


async def test_a_reused_key_is_replaced_unless_the_write_is_in_doubt() -> None:
    batch = {"batch_write": {"items": [REUSED]}}
    async with scripted(REUSED, WRITTEN, batch, WRITTEN, UNKNOWN, REUSED) as (db, routers):
        await db.keyspace("a").put("key", "")
        await db.keyspace("a").put_many({"key": ""})
        assert await failed_put(db) == "UNKNOWN"

    clients = [arrival.key[0] for arrival in routers.arrivals]
    assert clients[0] < clients[1] < clients[3] and len(clients) == 6


async def test_a_retired_pipeline_puts_no_write_in_doubt() -> None:
    # The scripted keyspace does not allow the repetition of an increment that is in doubt.
    async with scripted(RECONNECT, RETIRED, WRITTEN) as (db, routers):
        await db.keyspace("a").increment("key")
    assert routers.states() == [None, NO_RESPONSE, NO_RESPONSE]
    assert {arrival.router for arrival in routers.arrivals} == {0}


@pytest.mark.parametrize("code", ["UNREACHABLE", "NOT_PRIMARY"])
async def test_lasting_errors_cause_one_connection_per_second(code: str) -> None:
    begun = time.monotonic()
    async with scripted(*[ERRORS[code]] * 10_000, listed="{0}") as (db, routers):
        call = asyncio.ensure_future(db.keyspace("a").get("key"))
        await until(lambda: len({arrival.connection for arrival in routers.arrivals}) >= 4)
        call.cancel()
    # The first change needs no pause.
    assert time.monotonic() - begun >= 2


async def test_a_balancer_without_routers_gets_one_connection_per_second() -> None:
    accepted = []

    def close(_: Any, writer: Any) -> None:
        accepted.append(writer.close())

    async with await asyncio.start_server(close, "127.0.0.1") as server:
        async with fulcrum.aio.connect(f"127.0.0.1:{server.sockets[0].getsockname()[1]}") as db:
            await failed_put(db, timeout=1.5)
        assert len(accepted) <= 2


async def test_the_client_changes_its_connection_before_it_retires() -> None:
    async with scripted(WRITTEN, WRITTEN) as (db, routers):
        routers.id_fields = {"retires_in_ms": 1000}
        await db.keyspace("a").put("key", "")
        routers.id_fields = {}
        await until(routers.arrivals[0].connection.is_closing)
        prepared = len(routers.id_requests)
        await db.keyspace("a").put("key", "")
    assert (routers.arrivals[1].router, routers.arrivals[1].key) == (0, (prepared, 1))


async def test_the_client_returns_to_its_first_router_when_that_is_ready(monkeypatch: Any) -> None:
    monkeypatch.setattr(_routers, "RETURN_AFTER", 0)
    monkeypatch.setattr(_routers, "RETURN_EVERY", 0)
    async with scripted(STOPPED, GOT, GOT, GOT) as (db, routers):
        routers.id_fields = {"not_ready": True}
        await db.keyspace("a").get("key")
        await until(lambda: routers.id_requests and routers.id_requests[-1].connection.is_closing())
        await db.keyspace("a").get("key")
        routers.id_fields = {}
        await until(routers.arrivals[-1].connection.is_closing)
        await db.keyspace("a").get("key")
    assert [arrival.router for arrival in routers.arrivals] == [0, 1, 1, 0]


async def test_a_silent_watch_resumes_although_pings_are_answered(monkeypatch: Any) -> None:
    monkeypatch.setattr(_core, "WATCH_SILENCE_MAX", 0.1)
    async with scripted([{"start": {}}, SILENT], [{"current_complete": True}]) as (db, _):
        assert await db.keyspace("a").watch(include_current=True).poll(30)


async def test_goaway_ends_only_the_calls_that_the_router_has_not_accepted() -> None:
    async with scripted(DRAINED, REFUSED, WRITTEN) as (db, routers):
        await db.keyspace("a").increment("key")
        assert len(routers.arrivals) == 1
        await db.keyspace("a").increment("key")

    assert len({arrival.connection for arrival in routers.arrivals}) == 3
    assert {arrival.router for arrival in routers.arrivals} == {0}

"""The rules of a mirror, against a scripted router. `internals/mirror.md` states them."""

import asyncio
import contextlib
import gc
import time
import weakref
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any
from unittest.mock import Mock

import pytest
from scripted import COMMITTED, REJECTED, SILENT, UNKNOWN, WRITTEN, Routers, scripted
from support import until

import fulcrum
from fulcrum import _follower, _mirror
from fulcrum.v1 import kv_pb2 as kv, types_pb2 as pb

pytestmark = pytest.mark.usefixtures("runner")
BOUND = {"bounded_ms": 100_000}
COMMON = {
    "receipt": {"mode": pb.MODE_SYNC, "asked": BOUND, "achieved": BOUND, "basis": pb.STALENESS_BASIS_MIRROR},
    "fallback": {"consistency": {"linearizable": {}}},
}
DOWN = {"error": {"code": "NO_MAJORITY", "action": pb.ERROR_ACTION_RETRY}}
HISTORY_LOST = {"error": {"code": "HISTORY_LOST", "action": pb.ERROR_ACTION_FIX_REQUEST}}
GROUP_SILENT = {"error": {"code": "GROUP_SILENT", "action": pb.ERROR_ACTION_FIX_REQUEST}}


def value(version: int) -> dict[str, Any]:
    return {"value": {"value": b"%d" % version, "version": version}} if version else {}


def rows(**versions: int) -> list[dict[str, Any]]:
    """Each value is its version. 0 removes the key."""
    return [{"key": key.encode(), **value(version)} for key, version in versions.items()]


def got(version: int) -> dict[str, Any]:
    return {"get": kv.GetResponse(**value(version))}


def changes(age: float | None = 0, **versions: int) -> dict[str, Any]:
    proven_us = None if age is None else int(-age * 1e6)
    return {**COMMON, "token": b"token", "proven_us": proven_us, "rows": rows(**versions)}


@dataclass
class Followed:
    """A mirror of the prefix `k`, whose next call waits at the router."""

    db: Any
    mirror: Any
    routers: Routers

    async def respond(self, response: dict[str, Any]) -> kv.MirrorRequest:
        """Returns the next call, so the mirror has applied the response."""
        self.routers.mirror_responses.put_nowait(response)
        return await self.routers.mirror_calls.get()

    async def catch_up(self, **versions: int) -> None:
        """Only the second call was sent after everything that the client has done so far."""
        await self.respond(changes(**versions))
        await self.respond(changes())

    async def read(self, key: str) -> tuple[str, int]:
        """Returns the source and the version."""
        gets = len(self.routers.gets)
        entry = await self.mirror.get(key)
        source = "router" if len(self.routers.gets) > gets else "copy"
        return "lowered" if entry and entry.receipt.lowered else source, entry.version if entry else 0


@contextlib.asynccontextmanager
async def followed(*script: Any, age: float = 0, **options: Any) -> AsyncIterator[Followed]:
    async with scripted(*script) as (db, routers):
        routers.mirror_responses.put_nowait(changes(age, k1=1, k2=2))
        at = Followed(db, await db.keyspace("a").mirror("k", max_stale=100, **options), routers)
        await routers.mirror_calls.get()
        await routers.mirror_calls.get()
        yield at


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy machine, a call that the test holds must not time out."""
    monkeypatch.setattr(_follower, "CALL_TIMEOUT", 60)
    monkeypatch.setattr(_follower, "FIRST_PAUSE", 0.001)
    monkeypatch.setattr(_mirror, "LOWER_AFTER", 60)


async def test_a_hit_needs_no_turn_of_the_loop_and_is_counted() -> None:
    async with followed(age=5) as at:
        for read in at.mirror.get("k1"), at.mirror.get("k9"), at.mirror.get_many(["k1"]), at.mirror.count():
            pytest.raises(StopIteration, read.send, None)

        receipt = (await at.mirror.get("k1")).receipt
        assert (receipt.basis, receipt.achieved, receipt.whole) == ("mirror", "bounded:100000ms", False)
        assert 5 < receipt.staleness == receipt.message.staleness_us / 1e6 < 60
        assert [(await at.respond(changes())).hits for _ in range(2)] == [5, 0]


async def test_a_proof_counts_from_the_request_and_after_its_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    async with followed(got(1), age=200) as at:
        assert await at.read("k1") == ("router", 1)
        before_rows, apply = [], _follower.Copy.apply

        def observed(*arguments: Any) -> None:
            before_rows.append(at.mirror._hit("k2", None))
            apply(*arguments)

        monkeypatch.setattr(_follower.Copy, "apply", observed)
        await asyncio.sleep(0.2)
        await at.respond(changes(k2=3))
        entry = await at.mirror.get("k2")
        assert before_rows == [_mirror.MISS] and entry.version == 3 and entry.receipt.staleness > 0.2

        # Neither an older proof nor a missing one replaces it.
        await at.respond(changes(200))
        await at.respond(changes(None))
        assert await at.read("k2") == ("copy", 3)


@pytest.mark.parametrize(("step", "age", "source"), [(200, 0, "router"), (-200, 200, "router"), (-200, 0, "copy")])
async def test_the_wall_clock_only_makes_a_mirror_older(step: int, age: int, source: str, monkeypatch: Any) -> None:
    async with followed(got(1), {"batch_get": {"items": [value(1)]}}, age=age) as at:
        wall = time.time
        monkeypatch.setattr(time, "time", lambda: wall() + step)
        assert await at.read("k1") == (source, 1)
        await at.mirror.get_many(["k1"])
        assert len(at.routers.batches) == (source == "router")


async def test_an_own_write_stays_at_the_router_until_a_later_call_has_a_proof() -> None:
    page = {"scan": {"rows": rows(k1=5, k2=2), "count": 2}}
    async with followed(WRITTEN, WRITTEN, got(5), page, {"batch_get": {"items": [value(2), value(5)]}}) as at:
        await at.db.keyspace("a").put("outside", "")
        await at.db.keyspace("a").put("k1", "5")
        await at.respond({**changes(), "proven_us": 50_000_000})
        assert [await at.read("k1"), await at.read("k2")] == [("router", 5), ("copy", 2)]
        assert at.routers.gets[0].options == kv.ReadOptions(consistency={"linearizable": {}})

        assert [row.version async for row in at.mirror.scan()] == [5, 2]
        assert [row.version async for row in at.mirror.scan(start="k2")] == [2]
        assert [row.version for row in await at.mirror.get_many(["k2", "k1"])] == [2, 5]
        await at.catch_up(k1=5)
        assert await at.read("k1") == ("copy", 5) and not at.mirror._follower.pending


async def test_a_write_counts_unless_it_was_certainly_not_applied() -> None:
    partly = {"batch_write": {"items": [REJECTED, WRITTEN["write"]]}}
    unknown = {"error": {**UNKNOWN["error"], "code": "UNFINISHED"}}
    async with followed(REJECTED, partly, unknown, SILENT, COMMITTED) as at:
        keyspace = at.db.keyspace("a")
        with pytest.raises(fulcrum.InvalidError):
            await keyspace.put("k-rejected", "")
        with pytest.raises(fulcrum.BatchError):
            await keyspace.put_many({"k-item": "", "k-batch": ""})
        with pytest.raises(fulcrum.UnknownOutcomeError):
            await keyspace.put("k-unknown", "")
        cancelled = asyncio.create_task(keyspace.put("k-cancelled", ""))
        while len(at.routers.arrivals) < 4:  # noqa: ASYNC110
            await asyncio.sleep(0.002)
        cancelled.cancel()

        async def write(t: Any) -> None:
            t.put("other", "k-other", "")
            t.put("a", "k-commit", "")

        await at.db.transact(write)
        assert set(at.mirror._follower.pending) == {b"k-batch", b"k-unknown", b"k-cancelled", b"k-commit"}


async def test_an_append_counts_with_its_key_or_else_with_its_whole_prefix() -> None:
    alone, in_batch = ({"outcome": {"appended": {"suffix": suffix}}} for suffix in (b"3", b"4"))
    commit = {"commit": {"committed": {"appended_keys": [b"k5"]}}}
    unknown = {"error": {**UNKNOWN["error"], "code": "UNFINISHED"}}
    async with followed({"write": alone}, {"batch_write": {"items": [in_batch]}}, commit, unknown, got(2)) as at:

        async def write(t: Any) -> None:
            t.append("a", "k", "")

        await at.db.keyspace("a").append("k", "")
        await at.db.keyspace("a").append_many("k", [""])
        await at.db.transact(write)
        assert set(at.mirror._follower.pending) == {b"k3", b"k4", b"k5"} and await at.read("k2") == ("copy", 2)
        with pytest.raises(fulcrum.UnknownOutcomeError):
            await at.db.keyspace("a").append("k", "")
        assert await at.read("k2") == ("router", 2)


async def test_a_range_delete_or_many_writes_send_all_reads_to_the_router(monkeypatch: pytest.MonkeyPatch) -> None:
    deleted = [{"deleted": 1}]
    batch = {"batch_write": {"items": [WRITTEN["write"]] * 3}}
    async with followed(deleted, deleted, got(2), batch, got(2)) as at:
        await at.db.keyspace("a").delete_range(end="k")
        assert await at.read("k2") == ("copy", 2)
        await at.db.keyspace("a").delete_prefix("k1")
        assert await at.read("k2") == ("router", 2)
        await at.catch_up(k1=0)
        assert [await at.read("k1"), await at.read("k2")] == [("copy", 0), ("copy", 2)]

        monkeypatch.setattr(_follower, "PENDING_MAX", 2)
        await at.db.keyspace("a").put_many(dict.fromkeys(["k3", "k4", "k5"], ""))
        assert len(at.mirror._follower.pending) <= 2 and await at.read("k2") == ("router", 2)


async def test_a_key_never_goes_back_after_a_newer_answer_of_the_router() -> None:
    scanned = {"scan": {"rows": rows(k1=7), "count": 1}}
    async with followed(got(7), scanned, got(7), got(0), age=200) as at:
        assert await at.read("k1") == ("router", 7)
        assert [row.version async for row in at.mirror.scan()] == [7]
        # The copy is young enough now, but lacks what the router has shown.
        await at.respond(changes())
        assert [await at.read("k1"), await at.read("k2")] == [("router", 7), ("router", 0)]
        await at.respond(changes(k1=7, k2=0))
        assert [await at.read("k1"), await at.read("k2")] == [("copy", 7), ("copy", 0)]


async def test_a_key_returns_to_the_copy_once_the_router_shows_the_same_value() -> None:
    async with followed(WRITTEN, got(1), got(5)) as at:
        await at.respond(changes(k1=5))
        await at.db.keyspace("a").put("k1", "1")
        # After a lost history, the higher version of the copy is the older one.
        assert [await at.read("k1") for _ in range(3)] == [("router", 1), ("router", 5), ("copy", 5)]


async def test_a_value_neither_expires_in_the_copy_nor_is_shared_between_reads() -> None:
    async with followed() as at:
        at.mirror.codec = fulcrum.JSON
        await at.respond({**changes(), "rows": [{"key": b"k1", "value": {"value": b"[]", "expires_at_ms": 1}}]})
        for _ in range(2):
            found = [await at.mirror.get("k1"), *await at.mirror.get_many(["k1", "k1"])]
            for row in found + [row async for row in at.mirror.scan(limit=1)]:
                assert (row.value, row.expires_at_ms) == ([], 1)
                row.value.append("changed")


@pytest.mark.parametrize("error", [HISTORY_LOST, REJECTED])
async def test_a_rejection_drops_the_copy_and_a_reload_serves_nothing_before_its_proof(error: Any) -> None:
    async with followed(DOWN, DOWN, if_unreachable=1000) as at:
        assert (await at.respond(error)).token == b""
        with pytest.raises(fulcrum.UnavailableError):
            await at.mirror.get("k1")
        await at.respond(changes(None, k3=3))
        with pytest.raises(fulcrum.UnavailableError):
            await at.mirror.get("k3")
        await at.respond(changes(k4=4))
        assert [row.key async for row in at.mirror.scan()] == [b"k3", b"k4"]


async def test_the_pauses_between_failed_calls_are_random_and_grow(monkeypatch: pytest.MonkeyPatch) -> None:
    async with followed() as at:
        uniform = Mock(return_value=0)
        monkeypatch.setattr(_follower, "FIRST_PAUSE", 0.1)
        monkeypatch.setattr(_follower, "random", Mock(uniform=uniform))
        for response in *[HISTORY_LOST] * 5, changes(), HISTORY_LOST:
            await at.respond(response)
        assert [call.args for call in uniform.mock_calls] == [(0, 0.2), (0, 0.4), (0, 0.8), (0, 1.6), (0, 2), (0, 0.2)]


async def test_an_outage_lowers_reads_at_once_except_for_own_writes() -> None:
    async with followed(WRITTEN, DOWN, DOWN, got(1), age=200, if_unreachable=1000) as at:
        await at.db.keyspace("a").put("k2", "")
        assert [await at.read("k1"), await at.read("k1")] == [("lowered", 1)] * 2 and len(at.routers.gets) == 1
        (receipt,) = (await at.mirror.get_many(["k1"])).receipts
        assert (receipt.asked, receipt.achieved) == ("bounded:100000ms", "bounded:1000000ms")
        assert receipt.lowered == "silence" and receipt.staleness > 200
        with pytest.raises(fulcrum.UnavailableError):
            await at.mirror.get("k2")

        counted = await at.respond(changes(None))
        assert (counted.hits, counted.lowered, counted.misses) == (0, 3, 1)
        assert await at.read("k1") == ("router", 1)


@pytest.mark.parametrize("limit", [None, 150])
async def test_a_copy_beyond_its_limit_never_answers(limit: float | None) -> None:
    async with followed(DOWN, age=200, if_unreachable=limit) as at:
        with pytest.raises(fulcrum.UnavailableError):
            await at.mirror.get("k1")


async def test_a_silent_group_lowers_only_its_own_keys_and_a_rejection_none() -> None:
    async with followed(GROUP_SILENT, got(2), REJECTED, age=200, if_unreachable=1000) as at:
        await at.respond({**changes(None), "silent_groups": [7]})
        assert [await at.read("k1"), await at.read("k2")] == [("lowered", 1), ("router", 2)]
        assert at.routers.gets[0].options.silent_groups == [7]
        with pytest.raises(fulcrum.InvalidError):
            await at.mirror.get("k1")


async def test_a_mirror_that_outgrows_its_limit_warns_once_and_asks_the_router(caplog: Any) -> None:
    async with followed(got(1), {"scan": {"rows": rows(k1=1), "count": 1}}, max_bytes=3 * 103) as at:
        await at.respond(changes(k1=0, k2=3, k3=4, k4=5))
        at.routers.mirror_responses.put_nowait(changes(k5=6))
        await asyncio.to_thread(until, lambda: caplog.records)
        assert await at.read("k1") == ("router", 1) and [row.key async for row in at.mirror.scan()] == [b"k1"]
        assert not (at.mirror._follower.copy.rows or at.mirror._follower.pending or at.db._core.mirrors["a"])
    assert ["has outgrown max_bytes (309)" in message for message in caplog.messages] == [True]


async def test_a_load_fails_if_it_makes_no_progress() -> None:
    async with scripted() as (db, routers):
        for _ in range(10_000):
            routers.mirror_responses.put_nowait(changes(None))
        with pytest.raises(fulcrum.UnavailableError):
            await db.keyspace("a").mirror(max_stale=1, timeout=0.1)
        assert not db._core.mirrors["a"]


async def test_an_abandoned_mirror_stops_following() -> None:
    async with followed() as at:
        follower = weakref.ref(at.mirror._follower)
        at.mirror = None
        at.routers.mirror_responses.put_nowait(changes())
        await asyncio.to_thread(until, lambda: gc.collect() >= 0 and not follower())

"""The rules of appends and followers that need a fault. The shared scenarios have the others."""

import re
from pathlib import Path
from typing import Any

import pytest
from scripted import BUSY, REJECTED, scripted
from support import Proxy, done, transact

import fulcrum
from fulcrum import _core, _wire, partition
from fulcrum.v1 import types_pb2 as pb


@pytest.mark.usefixtures("fulcrum_router")
def test_the_code_of_the_guide_runs() -> None:
    guide = (Path(__file__).parents[3] / "docs/guides/feeds.md").read_text(encoding="utf-8")
    names: dict[str, Any] = {}
    exec("".join(re.findall(r"```python\n(.*?)```", guide, re.DOTALL)), names)
    names["db"].close()


def two_appends(keyspace: Any, feed: fulcrum.Key, prefix: str) -> Any:
    """The puts precede the appends, and reach other groups."""

    async def write(t: Any) -> Any:
        for number in range(6):
            t.put(keyspace, f"{prefix}{number}", "")
        t.append(keyspace, feed, "first in a commit")
        t.append(keyspace, feed, "second in a commit")
        return t.appended_keys

    return write


async def test_a_retry_appends_once_and_returns_the_same_key(
    connect: Any, proxy: Proxy, shared: fulcrum.Keyspace, prefix: str
) -> None:
    db = await connect(proxy.address)
    keyspace, feed = db.keyspace(shared.name), (prefix, partition(1))

    proxy.lose_response_to = b"alone"
    keys = [(await done(keyspace.append(feed, "alone"))).key]
    proxy.lose_response_to = b"in a batch"
    keys += await done(keyspace.append_many(feed, ["in a batch"] * 2))
    proxy.lose_response_to = b"in a commit"
    keys += await transact(db, two_appends(keyspace, feed, prefix))
    assert proxy.faults == 3 and len(keys) == 5
    assert [row.key for row in shared.scan(feed)] == keys


async def test_a_lookup_tells_the_keys(connect: Any, shared: fulcrum.Keyspace, prefix: str, monkeypatch: Any) -> None:
    db, call = await connect(), _core.Core.call
    keyspace, feed = db.keyspace(shared.name), (prefix, partition(1))
    lost: list[object] = [_wire.APPEND, _wire.COMMIT]

    async def lose(core: Any, method: Any, *rest: Any) -> Any:
        response = await call(core, method, *rest)
        if method in lost:
            raise fulcrum.UnknownOutcomeError("no response")
        return response

    monkeypatch.setattr(_core.Core, "call", lose)
    keys = await transact(db, two_appends(keyspace, feed, prefix))
    lost.append(_wire.TRANSACTION_OUTCOME)
    with pytest.raises(fulcrum.UnknownOutcomeError) as in_commit:
        await transact(db, two_appends(keyspace, feed, prefix))
    with pytest.raises(fulcrum.UnknownOutcomeError) as alone:
        await done(keyspace.append(feed, ""))

    lost.clear()
    for error in in_commit.value, alone.value:
        assert await done(db.outcome(error))
        keys += error.appended_keys
    assert len(keys) == 5 and [row.key for row in shared.scan(feed)] == keys


@pytest.mark.usefixtures("runner")
async def test_a_failed_request_stops_a_long_batch(monkeypatch: Any) -> None:
    monkeypatch.setattr(_wire, "BATCH_MAX", 1)
    items = [BUSY, {"outcome": {"appended": {"suffix": b"1"}}}, REJECTED]
    async with scripted(*({"batch_write": {"items": [item]}} for item in items)) as (db, routers):
        with pytest.raises(fulcrum.BatchError, match="first 1 of 3") as raised:
            await db.keyspace("a").append_many("{a}", ["1", "2", "3"])
    assert raised.value.appended_keys == [b"{a}1"] and not raised.value.nothing_applied
    assert len(routers.arrivals) == 3


@pytest.mark.usefixtures("runner")
async def test_a_follower_resumes_by_its_token_and_after_compacted_by_its_key() -> None:
    def error(code: str) -> dict[str, Any]:
        return {"error": {"code": code, "action": pb.ERROR_ACTION_FIX_REQUEST}}

    def current(*keys: bytes) -> dict[str, Any]:
        return {"group": 1, "current": [{"key": key, "value": {}} for key in keys]}

    start: Any = {"start": {"groups": {1: {"position": {}}}}}
    streams = [start, current(b"k2"), BUSY], [start, current(b"k2", b"k3"), error("COMPACTED")]
    async with scripted(*streams, [start, current(b"k4"), error("HISTORY_LOST")]) as (db, routers):
        rows = db.keyspace("a").follow("k", after="k1")
        assert [(await anext(rows)).key for _ in range(3)] == [b"k2", b"k3", b"k4"]
        with pytest.raises(fulcrum.InvalidError) as raised:
            await anext(rows)

    assert raised.value.code == "HISTORY_LOST"
    sent = [(watch.current_after, watch.include_current, watch.HasField("from")) for watch in routers.watches]
    assert sent == [(b"k1", True, False), (b"", False, True), (b"k3", True, False)]

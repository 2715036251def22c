"""Tests what the shared scenarios cannot: large reads, a change of routers, and the lifetime of a snapshot."""

import gc
from typing import Any

import pytest
from support import Proxy, done, until

import fulcrum
from fulcrum import _wire as wire


async def test_large_reads_keep_their_cut_at_another_router(
    connect: Any, proxy: Proxy, fulcrum_router: str, shared: fulcrum.Keyspace, prefix: str
) -> None:
    db = await connect(f"{proxy.address},{fulcrum_router}")
    numbers = db.keyspace(shared.name, codec=fulcrum.JSON)
    values = {(prefix, number): number for number in range(1100)}
    await done(numbers.put_many(values))

    snapshot = await done(db.snapshot(numbers))
    shared.delete_prefix((prefix,))
    proxy.close()

    assert {row.parts: row.value for row in await done(snapshot.scan(numbers, (prefix,)))} == values
    assert [row.value for row in await done(snapshot.get_many(numbers, list(values)))] == list(range(1100))
    pytest.raises(TypeError, snapshot.scan, numbers, level="linearizable").match("unknown options: level")
    await done(snapshot.close())


async def test_a_watch_ends_at_a_snapshot_and_its_token_continues(
    connect: Any, flavour: str, shared: fulcrum.Keyspace, prefix: str
) -> None:
    db = await connect()

    def keys(phase: str) -> list[bytes]:
        return [f"{prefix}{phase}/{number}".encode() for number in range(10)]

    async def snapshot_after(phase: str) -> Any:
        shared.put_many(dict.fromkeys(keys(phase), b""))
        snapshot = await done(db.snapshot(shared.name, keep_history=True))
        await done(snapshot.close())
        return snapshot

    async def changed(watch: Any) -> list[bytes]:
        assert not watch.has_ended
        changes = list(watch) if flavour == "sync" else [change async for change in watch]
        assert watch.has_ended and await done(watch.poll(None)) is None
        return sorted(change.key for change in changes)

    first, second, third = [await snapshot_after(phase) for phase in ("before", "between", "later")]
    keyspace = db.keyspace(shared.name)
    watch = keyspace.watch(prefix, after=first, until=second)
    assert await changed(watch) == keys("between")
    assert await changed(keyspace.watch(prefix, resume_token=watch.resume_token, until=third)) == keys("later")


def test_a_snapshot_is_renewed_until_it_is_closed_or_abandoned(
    fulcrum_db: fulcrum.Client, shared: fulcrum.Keyspace, monkeypatch: pytest.MonkeyPatch
) -> None:
    call = fulcrum_db._inner._core.call
    sent = []

    async def recorded(method: Any, *arguments: Any) -> Any:
        sent.append(method)
        response = await call(method, *arguments)
        if method is wire.BEGIN_SNAPSHOT:
            response.keep_every_ms = 50
        return response

    monkeypatch.setattr(fulcrum_db._inner._core, "call", recorded)
    with fulcrum_db.snapshot(shared, timeout=30) as snapshot:
        until(lambda: sent.count(wire.KEEP_SNAPSHOT) >= 2)
    assert wire.END_SNAPSHOT in sent
    until(snapshot._inner._renewals.done)

    abandoned = fulcrum_db.snapshot(shared, timeout=30)._inner._renewals
    until(lambda: gc.collect() >= 0 and abandoned.done())


def test_a_batch_reads_more_than_one_response_from_many_groups(fulcrum_db: fulcrum.Client) -> None:
    keyspace = fulcrum_db.create_keyspace("wide-batch", groups=12, replication_factor=1)
    values = {str(number): bytes([number]) * 100_000 for number in range(100)}
    keyspace.put_many(values)
    with fulcrum_db.snapshot(keyspace) as snapshot:
        rows = snapshot.get_many(keyspace, [*values] * 6)
    assert [row and row.value for row in rows] == [*values.values()] * 6
    fulcrum_db.drop_keyspace(keyspace.name)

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

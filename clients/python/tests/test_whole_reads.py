"""Batches of several requests show no part of a transaction."""

import random
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from scripted import BUSY, scripted

from fulcrum import InvalidError
from fulcrum.v1 import types_pb2 as pb

TOO_LARGE = {"error": {"code": "INVALID", "action": pb.ERROR_ACTION_FIX_REQUEST}}
NOT_WHOLE = {"error": {"code": "NOT_WHOLE", "action": pb.ERROR_ACTION_FIX_REQUEST}}
KEYS = [str(number) for number in range(1025)]


@pytest.mark.parametrize("between", [["absent"] * 2980, ["large"] * 18], ids=["3,000 keys", "18 MiB"])
def test_a_batch_is_whole_beside_transfers(fulcrum_db: Any, fulcrum_keyspace: Any, between: list[str]) -> None:
    bank = fulcrum_keyspace
    givers, takers = ([f"{side}/{number}" for number in range(10)] for side in ("giver", "taker"))
    bank.put_many({"large": bytes(1 << 20), **dict.fromkeys(givers + takers, "0")})
    stop = threading.Event()

    def transfer(t: Any) -> None:
        t.increment(bank, random.choice(givers), -1)
        t.increment(bank, random.choice(takers), 1)

    def transfers() -> None:
        while not stop.is_set():
            fulcrum_db.transact(transfer)

    with ThreadPoolExecutor() as pool:
        running = pool.submit(transfers)
        try:
            moved: set[int] = set()
            while len(moved) < 6 and not running.done():
                rows = bank.get_many(givers + between + takers)
                given, taken = (sum(int(row.value) for row in side) for side in (rows[:10], rows[-10:]))
                assert given == -taken and all(receipt.whole for receipt in rows.receipts)
                moved.add(taken)
        finally:
            stop.set()
        running.result()


def answer(items: list[Any], moment: bytes = b"") -> Any:
    return {"batch_get": {"items": items, "moment": moment, "receipts": [{"whole": True}]}}


def values(value: bytes, count: int) -> list[Any]:
    return [{"value": {"value": value}}] * count


@pytest.mark.usefixtures("runner")
async def test_a_whole_batch_keeps_its_moment_and_starts_again_after_a_failed_key() -> None:
    script = (
        answer(values(b"old", 1024), b"first"),
        answer([BUSY]),
        answer([*values(b"new", 1023), TOO_LARGE], b"second"),
        answer(values(b"new", 1)),
        answer(values(b"new", 1)),
    )
    async with scripted(*script) as (db, routers):
        assert [row.value for row in await db.keyspace("a").get_many(KEYS)] == [b"new"] * 1025
    assert [(len(batch.keys), batch.has_more, batch.moment) for batch in routers.batches] == [
        (1024, True, b""),
        (1, False, b"first"),
        (1024, True, b""),
        (1, True, b"second"),
        (1, False, b"second"),
    ]


@pytest.mark.usefixtures("runner")
async def test_a_batch_ends_if_it_makes_no_progress() -> None:
    async with scripted(answer([{}, TOO_LARGE], b"first"), answer([TOO_LARGE])) as (db, _):
        with pytest.raises(InvalidError):
            await db.keyspace("a").get_many(["1", "2"])


@pytest.mark.usefixtures("runner")
async def test_a_batch_that_loses_its_moment_starts_again_once() -> None:
    first = answer(values(b"", 1024), b"first")
    async with scripted(first, NOT_WHOLE, first, NOT_WHOLE) as (db, routers):
        with pytest.raises(InvalidError) as raised:
            await db.keyspace("a").get_many(KEYS)
    assert raised.value.code == "NOT_WHOLE"
    assert [batch.moment for batch in routers.batches] == [b"", b"first"] * 2

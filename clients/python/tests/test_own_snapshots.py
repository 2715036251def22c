"""A long read keeps its own snapshot while the application takes rows, and releases it when it needs no more calls."""

import asyncio
import os
import subprocess
import sys
from collections.abc import Callable
from typing import Any

import pytest
from scripted import BUSY, REJECTED, SILENT, Routers, scripted

import fulcrum
from fulcrum import _own_snapshot, _runtime

pytestmark = pytest.mark.usefixtures("runner")
KEYS = [str(number) for number in range(1025)]


def page(keys: str, token: bytes = b"", snapshot: bytes = b"") -> dict[str, Any]:
    rows = [{"key": key.encode(), "value": {}} for key in keys]
    return {"rows": rows, "count": len(rows), "resume_token": token, "snapshot": snapshot}


def batch(items: list[Any], snapshot: bytes = b"") -> dict[str, Any]:
    return {"batch_get": {"items": items, "moment": snapshot, "snapshot": snapshot, "receipts": [{"whole": True}]}}


@pytest.fixture
def advance(monkeypatch: pytest.MonkeyPatch) -> Callable[[float], None]:
    """Advances the clock of the renewals."""
    steps: list[float] = []
    monkeypatch.setattr(_own_snapshot, "now", lambda: _runtime.now() + sum(steps))
    return steps.append


async def received(routers: Routers, *expected: str) -> None:
    async with asyncio.timeout(30):
        while len(routers.snapshot_calls) < len(expected):  # noqa: ASYNC110
            await asyncio.sleep(0.002)
    assert routers.snapshot_calls == list(expected)


def synchronous(routers: Routers) -> fulcrum.Client:
    return fulcrum.connect(f"127.0.0.1:{routers.ports[0]}", timeout=30)


async def test_a_slow_reader_keeps_its_snapshot_once_a_minute(flavour: str, advance: Any) -> None:
    async with scripted({"scan": page("abcd", b"1", b"first")}, [page("e", b"2", b"second"), page("fg")]) as (db, at):
        with synchronous(at) as sync:
            rows: Any = iter(sync.keyspace("a").scan()) if flavour == "sync" else aiter(db.keyspace("a").scan())

            async def take(pause: float) -> bytes:
                advance(pause)
                return bytes((await (asyncio.to_thread(next, rows) if flavour == "sync" else anext(rows))).key)

            assert [await take(0), await take(40), await take(40)] == [b"a", b"b", b"c"]
            await received(at, "keep first")
            assert [await take(40), await take(40), await take(40)] == [b"d", b"e", b"f"]
            # The last page has arrived, although the application has not taken all its rows.
            await received(at, "keep first", "end second")
            assert await take(100) == b"g"
    assert at.snapshot_calls == ["keep first", "end second"]


async def test_a_reader_of_pages_keeps_its_snapshot(advance: Any) -> None:
    async with scripted({"scan": page("", b"1", b"own")}, [page("", b"2"), SILENT]) as (db, routers):
        pages = db.keyspace("a").scan().pages()
        await anext(pages)
        advance(60)
        await anext(pages)
        await received(routers, "keep own")
        await pages.aclose()
    assert routers.snapshot_calls == ["keep own", "end own"]


async def test_each_end_of_a_scan_or_count_releases_its_snapshot() -> None:
    def first(snapshot: bytes) -> Any:
        return {"scan": page("a", b"1", snapshot)}

    script = first(b"count"), [BUSY], [page("b")], first(b"limit"), first(b"failed"), [REJECTED], first(b"left")
    async with scripted(*script, first(b"cancelled"), [SILENT], {"scan": page("a")}) as (db, routers):
        keyspace = db.keyspace("a")
        assert await keyspace.count() == 2
        assert len([row async for row in keyspace.scan(limit=1)]) == 1
        with pytest.raises(fulcrum.InvalidError):
            _ = [row async for row in keyspace.scan()]
        async for _row in keyspace.scan():
            break

        streams = len(routers.scans)
        counting = asyncio.create_task(keyspace.count())
        while len(routers.scans) == streams:  # noqa: ASYNC110
            await asyncio.sleep(0.002)
        counting.cancel()
        assert await keyspace.count() == 1
    assert sorted(routers.snapshot_calls) == ["end cancelled", "end count", "end failed", "end left", "end limit"]


async def test_a_batch_releases_the_snapshot_of_each_attempt() -> None:
    full: list[Any] = [{}] * 1024
    script = batch(full, b"again"), batch([BUSY]), batch(full, b"done"), batch([{}]), batch(full, b"failed"), REJECTED
    async with scripted(*script) as (db, routers):
        assert await db.keyspace("a").get_many(KEYS) == [None] * 1025
        with pytest.raises(fulcrum.InvalidError):
            await db.keyspace("a").get_many(KEYS)
    assert sorted(routers.snapshot_calls) == ["end again", "end done", "end failed"]


async def test_a_forked_child_leaves_the_snapshot_to_its_parent() -> None:
    def read(db: fulcrum.Client) -> None:
        with db:
            pages: Any = db.keyspace("a").scan().pages()
            next(pages)
            if (pid := os.fork()) == 0:
                try:
                    pages.close()
                    db.close()
                finally:
                    os._exit(0)
            assert os.waitpid(pid, 0)[1] == 0 and routers.snapshot_calls == []
            pages.close()

    async with scripted({"scan": page("a", b"1", b"own")}) as (_, routers):
        await asyncio.to_thread(read, synchronous(routers))
    assert routers.snapshot_calls == ["end own"]


async def test_a_program_that_ends_at_once_releases_its_snapshot() -> None:
    program = "import asyncio, fulcrum, sys; asyncio.run(fulcrum.aio.connect(sys.argv[1]).keyspace('a').count())"
    async with scripted({"scan": page("a", b"1", b"own")}, [page("b")]) as (_, routers):
        command = [sys.executable, "-c", program, f"127.0.0.1:{routers.ports[0]}"]
        await asyncio.to_thread(subprocess.check_call, command)
        await received(routers, "end own")

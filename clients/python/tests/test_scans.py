"""The first page of a scan travels in the pipeline, and a stream continues after it."""

from typing import Any

import pytest
from scripted import BUSY, scripted

from fulcrum.v1 import types_pb2 as pb

pytestmark = pytest.mark.usefixtures("runner")


def page(key: bytes, token: bytes = b"", **receipt: Any) -> dict[str, Any]:
    return {"rows": [{"key": key, "value": {}}], "count": 1, "resume_token": token, "receipts": [receipt]}


async def test_a_scan_or_count_of_one_page_opens_no_stream() -> None:
    script = BUSY, {"scan": page(b"a")}, {"scan": {"count": 7}}, {"scan": page(b"b", b"more")}
    async with scripted(*script) as (db, routers):
        assert [row.key async for row in db.keyspace("a").scan()] == [b"a"]
        assert await db.keyspace("a").count() == 7
        assert [row.key async for row in db.keyspace("a").scan(limit=1)] == [b"b"]
    assert routers.scans == []


async def test_a_stream_continues_with_the_token_and_the_rest_of_the_limit() -> None:
    async with scripted({"scan": page(b"a", b"1")}, [page(b"b", b"2"), BUSY], [page(b"c", b"3")]) as (db, routers):
        assert [row.key async for row in db.keyspace("a").scan(limit=3)] == [b"a", b"b", b"c"]
    assert [(scan.resume_token, scan.limit) for scan in routers.scans] == [(b"1", 2), (b"2", 1)]


@pytest.mark.parametrize("has_cut", [True, False])
async def test_a_stream_keeps_the_cut_while_the_application_has_the_first_page(has_cut: bool) -> None:
    basis = pb.STALENESS_BASIS_CONFIRMING_ROUND if has_cut else pb.STALENESS_BASIS_LEASE
    async with scripted({"scan": page(b"a", b"1", whole=True, basis=basis)}, [page(b"b")]) as (db, routers):
        seen = [(row.key, len(routers.scans)) async for row in db.keyspace("a").scan()]
    assert seen == [(b"a", int(has_cut)), (b"b", 1)]

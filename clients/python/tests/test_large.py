"""Values in chunks. `nightly/` tests them through Django and LangGraph."""

from typing import Any

import pytest
from support import concurrently, until

import fulcrum
from fulcrum import _large
from fulcrum._large import LargeValues


@pytest.fixture
def values(shared: fulcrum.Keyspace, monkeypatch: pytest.MonkeyPatch) -> LargeValues:
    monkeypatch.setattr(_large, "CHUNK_BYTES", 4)
    return LargeValues(shared)


@pytest.fixture
def key(prefix: str) -> Any:
    return (fulcrum.partition(prefix),)


def chunks(values: LargeValues, key: Any) -> list[fulcrum.Row]:
    return [row for row in values.keyspace.scan(("chunk", *key)) if row.value]


def test_concurrent_writers_leave_one_whole_value(values: LargeValues, key: Any) -> None:
    written = [b"%d" % number * 10 for number in range(6)]

    def write_and_read(number: int) -> None:
        values.set(key, written[number])
        assert values.read(values.keyspace.get(key)) in written

    concurrently(write_and_read, range(len(written)))
    assert not values.replace(key, None, b"not absent")
    assert len(chunks(values, key)) == 3

    outdated = values.keyspace.get(key)
    values.set_many({key: b"new"})
    assert (values.read(outdated), chunks(values, key)) == (b"new", [])


@pytest.mark.parametrize("value", [None, b"new", b"new and large"])
def test_a_write_deletes_all_replaced_chunks_but_no_staged_ones(values: LargeValues, key: Any, value: Any) -> None:
    values.create({key: b"not swept"})
    values.create({key: b"concurrent"})
    staged = values._stage(key, b"staged", None, 0)

    values.set_many({key: value})
    row = values.keyspace.get(key)
    assert values.read(row) == value
    others = [chunk.key for chunk in chunks(values, key) if chunk.key not in _large._chunk_keys(row)]
    assert others == list(staged.chunks)[1:]


def test_a_rejected_write_keeps_the_expiry_of_the_flag(values: LargeValues, key: Any) -> None:
    values.set(key, b"lives for ever")
    assert not values.replace(key, None, b"lives briefly", ttl=1)
    flag, first_chunk, *_ = values.keyspace.scan(("chunk", *key))
    assert flag.expires_at_ms == first_chunk.expires_at_ms


def test_only_published_chunks_last(values: LargeValues, key: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_large, "STAGING_TTL", 0.3)
    values.set(key, b"published")
    interrupted = values._stage(key, b"suspended", None, 0)
    until(lambda: not any(values.keyspace.get_many(list(interrupted.chunks))))
    assert values.read(values.keyspace.get(key)) == b"published"

    values._publish([interrupted])
    values._sweep([key])
    assert (values.read(values.keyspace.get(key)), len(chunks(values, key))) == (b"suspended", 3)


def test_a_value_without_its_chunk_is_an_error(values: LargeValues, key: Any) -> None:
    values.create({key: b"\xff"})
    assert values.read(values.keyspace.get(key)) == b"\xff"
    values.keyspace.delete(chunks(values, key)[0].key)
    pytest.raises(fulcrum.DecodeError, values.read, values.keyspace.get(key))

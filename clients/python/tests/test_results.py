"""Compares results with their messages. A new field of the protocol fails here; add it to all packages then."""

from typing import Any

import pytest

import fulcrum
from fulcrum.v1 import kv_pb2 as kv, types_pb2 as pb


@pytest.mark.parametrize(
    ("message", "result", "omitted_or_renamed"),
    [
        (pb.Value, fulcrum.Row, ""),
        (pb.Value, fulcrum.Change, "written_at_ms"),
        (pb.Change, fulcrum.Change, "position ordinal put deleted expired renewed"),
        (pb.WriteOutcome.Applied, fulcrum.Written, ""),
        (pb.WriteOutcome.Stored, fulcrum.Written, ""),
        (kv.GetResponse, fulcrum.Entry, ""),
        (kv.ScanPage.Row, fulcrum.Row, ""),
        (kv.DeleteRangeProgress, fulcrum.Deleted, "resume_token"),
    ],
)
def test_a_result_has_the_fields_of_its_message(message: Any, result: Any, omitted_or_renamed: str) -> None:
    missing = set(message.DESCRIPTOR.fields_by_name) - {*dir(result), *result.__dataclass_fields__}
    assert missing == set(omitted_or_renamed.split())


def test_events_have_their_expiry_time_and_group(shared: fulcrum.Keyspace, prefix: str) -> None:
    key = prefix + "{a}"
    group = shared.put(key, "", ttl=3600).receipt.message.group
    (row,) = shared.scan(key)
    with shared.watch(key, include_current=True, progress=True) as watch:
        current = next(event for event in watch if event.kind == "current")
        shared.delete(key)
        deleted = next(event for event in watch if event.kind == "deleted")
        progress = next(iter(watch))

    assert row.expires_at_ms and (current.expires_at_ms, deleted.expires_at_ms) == (row.expires_at_ms, None)
    assert deleted.time_ms and progress.time_ms and deleted.time_ms <= progress.time_ms < row.expires_at_ms
    assert current.group == deleted.group == progress.group == group

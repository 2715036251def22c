"""Leaderless keyspaces: siblings, causal contexts, and the errors for features of ordered modes. Counters."""

import grpc
import pytest
from fulcrum.v1 import kv_pb2

from details import details
from messages import SESSION, absent, get, put

feature = pytest.mark.feature


@feature("siblings and counters")
def test_a_put_replaces_only_the_siblings_that_its_context_covers(kv, leaderless):
    for value in (b"1", b"2"):
        kv.Put(put(leaderless, b"cart", value))
    read = kv.Get(get(leaderless, b"cart", SESSION))
    assert not read.HasField("value")
    assert sorted(one.value for one in read.siblings) == [b"1", b"2"]
    kv.Put(put(leaderless, b"cart", b"3"))
    kv.Put(put(leaderless, b"cart", b"1,2", context=read.context))
    (row,) = [row for page in kv.Scan(kv_pb2.ScanRequest(keyspace=leaderless, prefix=b"cart")) for row in page.rows]
    assert sorted(one.value for one in row.siblings) == [b"1,2", b"3"]
    kv.Delete(kv_pb2.DeleteRequest(keyspace=leaderless, key=b"cart", context=row.context))
    read = kv.Get(get(leaderless, b"cart", SESSION))
    assert not read.HasField("value") and not read.siblings


@feature("siblings and counters")
def test_a_leaderless_keyspace_rejects_conditions(kv, leaderless):
    with pytest.raises(grpc.RpcError) as failed:
        kv.Put(put(leaderless, b"rejected", b"v", condition=absent()))
    assert details(failed.value).code == "NOT_IN_MODE"


@feature("siblings and counters")
def test_an_increment_returns_the_new_value(kv, sync):
    for by, expected in ((5, 5), (-7, -2)):
        written = kv.Increment(kv_pb2.IncrementRequest(keyspace=sync, key=b"counter", by=by))
        assert written.outcome.incremented.value == expected

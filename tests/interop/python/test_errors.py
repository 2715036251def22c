"""Errors with typed details, deadlines, cancellation, and compression."""

import threading
import time

import grpc
import pytest
from fulcrum.v1 import kv_pb2, kv_pb2_grpc, types_pb2

import connect
from details import details
from messages import get, put, write_of
from waiting import until

feature = pytest.mark.feature


def refused(call, *arguments, **named):
    with pytest.raises(grpc.RpcError) as caught:
        call(*arguments, **named)
    return caught.value


@feature("errors with details")
def test_an_unknown_keyspace_is_not_found(kv):
    error = refused(kv.Get, get("nowhere", b"k"))
    assert error.code() == grpc.StatusCode.NOT_FOUND
    found = details(error)
    assert (found.code, found.action, found.keyspace) == ("UNKNOWN_KEYSPACE", types_pb2.ERROR_ACTION_FIX_REQUEST, "nowhere")
    assert found.message == error.details()


@feature("errors with details")
@pytest.mark.parametrize(
    "request_of",
    [
        lambda keyspace: get(keyspace, b""),
        lambda keyspace: get(keyspace, b"k" * 4097),
        lambda keyspace: get(keyspace, b"k", types_pb2.Consistency()),
    ],
    ids=["no key", "a long key", "an empty level"],
)
def test_an_invalid_request_is_rejected(kv, sync, request_of):
    error = refused(kv.Get, request_of(sync))
    assert error.code() == grpc.StatusCode.INVALID_ARGUMENT
    assert (details(error).code, details(error).action) == ("INVALID", types_pb2.ERROR_ACTION_FIX_REQUEST)


@feature("errors with details")
def test_the_error_of_a_large_batch_states_the_limit(kv, sync):
    writes = [write_of(b"k%d" % number, b"") for number in range(1025)]
    error = refused(kv.BatchWrite, kv_pb2.BatchWriteRequest(keyspace=sync, writes=writes))
    assert details(error).code == "INVALID" and "1024" in error.details()


@feature("errors with details")
def test_errors_of_streams_have_details(kv, sync):
    error = refused(list, kv.Scan(kv_pb2.ScanRequest(keyspace=sync, prefix=b"a", start=b"b")))
    assert details(error).code == "INVALID"
    error = refused(list, kv.Watch(kv_pb2.WatchRequest(keyspace="nowhere")))
    assert details(error).code == "UNKNOWN_KEYSPACE"


@feature("errors with details")
def test_an_unknown_method_is_unimplemented(channel):
    missing = channel.unary_unary("/fulcrum.v1.Kv/Missing", lambda _: b"", lambda data: data)
    assert refused(missing, None).code() == grpc.StatusCode.UNIMPLEMENTED


@feature("errors with details")
def test_malformed_bytes_are_rejected(channel):
    garbage = channel.unary_unary("/fulcrum.v1.Kv/Get", lambda data: data, lambda data: data)
    error = refused(garbage, b"\xff\xff\xff\xff")
    assert error.code() in (grpc.StatusCode.INVALID_ARGUMENT, grpc.StatusCode.INTERNAL)


@feature("deadlines")
def test_the_client_ends_a_call_at_its_deadline(kv, sync):
    begun = time.monotonic()
    error = refused(list, kv.Watch(kv_pb2.WatchRequest(keyspace=sync, prefix=b"never/"), timeout=0.5))
    assert error.code() == grpc.StatusCode.DEADLINE_EXCEEDED
    assert time.monotonic() - begun < 3


@feature("deadlines")
def test_the_server_checks_the_deadline(channel, sync):
    # Sets only the header, so that the client itself has no deadline.
    ask = channel.unary_unary(
        "/fulcrum.v1.Kv/Put", kv_pb2.PutRequest.SerializeToString, kv_pb2.WriteResponse.FromString
    )
    # The router can only answer UNKNOWN if its timer fires before the handler has seen the request. That is rare.
    for _ in range(20):
        error = refused(ask, put(sync, b"late", b"v"), metadata=[("grpc-timeout", "1n")])
        if error.code() != grpc.StatusCode.UNKNOWN:
            break
    assert error.code() == grpc.StatusCode.DEADLINE_EXCEEDED
    found = details(error)
    assert (found.code, found.action) == ("DEADLINE_EXCEEDED", types_pb2.ERROR_ACTION_RETRY)
    kv = kv_pb2_grpc.KvStub(channel)
    assert not kv.Get(get(sync, b"late")).HasField("value"), "a write after its deadline must not be applied"


@feature("cancellation")
def test_the_channel_works_after_a_cancelled_call(kv, sync):
    for _ in range(50):
        kv.Put.future(put(sync, b"cancelled", b"v")).cancel()
    assert kv.Get(get(sync, b"cancelled")).HasField("receipt")


@feature("cancellation")
def test_the_router_releases_cancelled_watches(kv, sync):
    # Opens and cancels 40 watches three times. The router must still accept a new watch afterwards.
    for _ in range(3):
        watches = [kv.Watch(kv_pb2.WatchRequest(keyspace=sync, key=b"freed")) for _ in range(40)]
        for watch in watches:
            assert next(watch).HasField("start")
        for watch in watches:
            watch.cancel()
    assert next(kv.Watch(kv_pb2.WatchRequest(keyspace=sync, key=b"freed"), timeout=10)).HasField("start")


@feature("cancellation")
def test_the_channel_works_after_a_cancelled_pipeline(kv, sync):
    ended = threading.Event()

    def endless():
        number = 0
        while not ended.is_set():
            number += 1
            yield kv_pb2.PipelineRequest(ops=[kv_pb2.PipelineOp(id=number, get=get(sync, b"k"))])

    answering = kv.Pipeline(endless())
    next(answering)
    answering.cancel()
    ended.set()
    assert answering.code() == grpc.StatusCode.CANCELLED
    assert kv.Get(get(sync, b"k")).HasField("receipt")


@feature("compression")
def test_a_compressed_request_is_rejected_and_not_applied(kv, sync):
    with connect.channel(compression=grpc.Compression.Gzip) as gzip:
        error = refused(kv_pb2_grpc.KvStub(gzip).Put, put(sync, b"gzip", b"v" * 1000))
    assert error.code() == grpc.StatusCode.UNIMPLEMENTED
    assert "gzip" in error.details()
    assert not kv.Get(get(sync, b"gzip")).HasField("value")


@feature("compression")
def test_responses_are_not_compressed(channel, sync):
    # grpcio always announces that it accepts gzip and deflate.
    answered = kv_pb2_grpc.KvStub(channel).Get.with_call(get(sync, b"k"))
    headers = dict(answered[1].initial_metadata())
    assert headers.get("grpc-encoding", "identity") == "identity"
    until(lambda: answered[1].code() == grpc.StatusCode.OK)

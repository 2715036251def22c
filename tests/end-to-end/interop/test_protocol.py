"""Sends HTTP/2 frames like a gRPC library with unusual settings: compression, frequent pings, and many calls."""

import gzip
import socket

import hpack
import pytest
from hyperframe import frame as frames

import fulcrum
from fulcrum.testing import dev_cluster
from fulcrum.v1 import kv_pb2 as kv

UNIMPLEMENTED = "12"
REFUSED_STREAM = 7


class Connection:
    def __init__(self, router):
        self.socket = socket.create_connection(router.split(":"), timeout=60)
        self.input = self.socket.makefile("rb")
        self.encoder, self.decoder = hpack.Encoder(), hpack.Decoder()
        self.socket.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        self.send(frames.SettingsFrame())
        self.settings = self.receive(frames.SettingsFrame).settings
        self.send(frames.SettingsFrame(flags=["ACK"]))

    def send(self, *outgoing):
        self.socket.sendall(b"".join(frame.serialize() for frame in outgoing))

    def receive(self, kind):
        """Returns the next frame of this kind. The server must not close the connection meanwhile."""
        while True:
            frame, length = frames.Frame.parse_frame_header(memoryview(self.input.read(9)))
            frame.parse_body(memoryview(self.input.read(length)))
            assert not isinstance(frame, frames.GoAwayFrame), frame
            if isinstance(frame, frames.PingFrame) and "ACK" not in frame.flags:
                self.send(frames.PingFrame(opaque_data=frame.opaque_data, flags=["ACK"]))
            elif isinstance(frame, kind):
                return frame

    def begin(self, stream, method, **more):
        headers = {":method": "POST", ":scheme": "http", ":authority": "router", ":path": f"/fulcrum.v1.Kv/{method}"}
        headers |= {"content-type": "application/grpc", "te": "trailers", **more}
        return frames.HeadersFrame(stream, self.encoder.encode(headers), flags=["END_HEADERS"])

    def finish(self, stream, message, is_compressed=False):
        """Sends the request of a call. Returns the headers and trailers of the response."""
        data = bytes([is_compressed]) + len(message).to_bytes(4) + message
        self.send(frames.DataFrame(stream, data, flags=["END_STREAM"]))
        headers = {}
        while "grpc-status" not in headers:
            frame = self.receive(frames.HeadersFrame)
            assert frame.stream_id == stream
            headers |= self.decoder.decode(frame.data)
        return headers


@pytest.fixture(scope="module")
def router():
    with dev_cluster("--nodes", "1") as router:
        yield router


@pytest.fixture
def connection(router):
    connection = Connection(router)
    with connection.socket, connection.input:
        yield connection


def test_a_compressed_request_is_rejected_and_no_response_is_compressed(router, connection):
    with fulcrum.connect(router, timeout=60) as db:
        keyspace = db.create_keyspace("plain", groups=1, replication_factor=1)
        put = kv.PutRequest(keyspace="plain", key=b"key", value=b"v" * 1000).SerializeToString()
        connection.send(connection.begin(1, "Put", **{"grpc-encoding": "gzip"}))
        response = connection.finish(1, gzip.compress(put), is_compressed=True)
        assert response["grpc-status"] == UNIMPLEMENTED and "gzip" in response["grpc-message"]
        assert keyspace.get("key") is None
        connection.send(connection.begin(3, "Put", **{"grpc-accept-encoding": "gzip"}))
        response = connection.finish(3, put)
        assert response["grpc-status"] == "0" and "grpc-encoding" not in response


def test_frequent_pings_without_calls_do_not_close_the_connection(connection):
    for number in range(100):
        connection.send(frames.PingFrame(opaque_data=number.to_bytes(8)))
        assert connection.receive(frames.PingFrame).opaque_data == number.to_bytes(8)
    connection.send(connection.begin(1, "OpenSession"))
    assert connection.finish(1, b"")["grpc-status"] == "0"


def test_a_call_above_the_stream_limit_is_refused_alone(router, connection):
    limit = connection.settings[frames.SettingsFrame.MAX_CONCURRENT_STREAMS]
    streams = range(1, 2 * limit + 2, 2)
    # Only watches reach the limit. Other calls fill their share of the router's memory first.
    connection.send(connection.begin(streams[0], "OpenSession"))
    connection.send(*(connection.begin(stream, "Watch") for stream in streams[1:]))
    refusal = connection.receive(frames.RstStreamFrame)
    assert (limit, refusal.stream_id, refusal.error_code) == (20_000, streams[-1], REFUSED_STREAM)
    # The full connection delays no other one, and its own calls continue.
    with fulcrum.connect(router, timeout=60) as db:
        pytest.raises(fulcrum.InvalidError, db.keyspace("missing").get, "key")
    assert connection.finish(streams[0], b"")["grpc-status"] == "0"

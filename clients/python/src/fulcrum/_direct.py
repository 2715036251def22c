"""A direct connection: a second connection to a router, on which a synchronous caller sends and waits by itself.

It saves a call two changes of threads. One thread at a time holds it, for one call. A signal handler can raise an
exception at any point of that call, so the connection shares no state with the event loop, and then simply closes.
"""

import asyncio
import select
import socket
import ssl
from collections.abc import Callable
from typing import Any

from google.protobuf.message import DecodeError, Message
from h2 import events
from h2.exceptions import FlowControlError, H2Error

from fulcrum._connection import PING_AFTER_BYTES, PING_EVERY, Connection, error_in_trailers
from fulcrum._endpoint import Endpoint
from fulcrum._pipeline_stream import Answer, PipelineMethod, PipelineStream
from fulcrum._runtime import now
from fulcrum._settings import Credentials
from fulcrum.v1 import types_pb2 as pb

# Such a request fits into one frame and into the socket's buffer, and needs no pings during its upload.
REQUEST_BYTES_MAX = PING_AFTER_BYTES - 512
# The connection closes after this many seconds without a call.
IDLE_MAX = 10.0
READ_BYTES = 256 << 10
# Between two calls, a peer sends only a few frames that control the connection.
IDLE_READS_MAX = 16
# A message starts with a flag for compression, and its length.
PREFIX_BYTES = 5
# The client acknowledges the responses of a stream in steps of this size, which is far below the window.
ACKNOWLEDGE_BYTES = 64 << 10
# Windows lacks `poll`.
IS_SUPPORTED = hasattr(select, "poll")


class _Stream(PipelineStream):
    def __init__(self, method: PipelineMethod, credentials: Credentials, stream_id: int) -> None:
        super().__init__(method, credentials)
        self.id = stream_id
        self.is_accepted = False
        self.unacknowledged = 0
        self._received = bytearray()
        self.end: pb.Error | None = None
        """Why the peer has ended the stream."""
        self.answer: Answer | None = None
        """The answer to the last call, once it has arrived."""

    def receive(self, data: bytes) -> None:
        received: Any = self._received
        received += data
        while received and len(received) >= (end := PREFIX_BYTES + int.from_bytes(received[1:PREFIX_BYTES])):
            for answer in self.method.response.FromString(received[PREFIX_BYTES:end]).answers:
                if answer.id == self._last_id:
                    self.answer = answer
            del received[:end]


class _Transport(asyncio.Transport):
    """Lets the protocol write to a socket without an event loop."""

    def __init__(self, opened: socket.socket) -> None:
        super().__init__({"socket": opened})
        self._socket = opened

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self._socket.sendall(data)

    def is_closing(self) -> bool:
        return self._socket.fileno() < 0

    def close(self) -> None:
        self._socket.close()

    abort = close


class DirectConnection:
    """Takes only calls that it can send at once. The event loop sends the others, and reports rejected streams."""

    def __init__(self, endpoint: Endpoint, main: Connection, opened: socket.socket) -> None:
        self._endpoint = endpoint
        self._main = main
        self._socket = opened
        self._readable = select.poll()
        self._readable.register(opened, select.POLLIN)
        self._buffer = memoryview(bytearray(READ_BYTES))
        self._streams: dict[PipelineMethod, _Stream] = {}
        self._streams_by_id: dict[int, _Stream] = {}

        # Has an item unless a thread holds the connection. `pop` is atomic and never waits.
        self._free = [True]
        self._is_abandoned = False
        self._has_ended_stream = False
        self._used_at = now()
        self._tick_at = now() + PING_EVERY

        self._protocol = main.new_protocol()
        self._protocol.connection_made(_Transport(opened))
        handlers: dict[type[events.Event], Callable[[Any], None]] = {
            events.ResponseReceived: self._receive_headers,
            events.DataReceived: self._receive_data,
            events.TrailersReceived: self._receive_end,
            events.StreamEnded: self._receive_end,
            events.StreamReset: self._receive_end,
        }
        self._protocol.processor.processors.update(handlers)

    def call(
        self, method: PipelineMethod, field: str, request: Message, deadline: float, history: pb.CallHistory | None
    ) -> tuple[Answer, PipelineStream] | None:
        """Makes one attempt of a call, and blocks until its answer. `None` means that nothing was sent."""
        size = request.ByteSize()
        if size > REQUEST_BYTES_MAX or not self._main.accepts_calls():
            return None
        return self._hold(self._exchange, method, field, request, size, deadline, history)

    async def keep_open(self, is_wanted: Callable[[], bool]) -> None:
        """Answers pings and notices failures between calls, until the connection is idle or no longer wanted."""
        try:
            while not self._protocol.failure and now() < self._used_at + IDLE_MAX:
                await asyncio.sleep(PING_EVERY)
                self._hold(self._catch_up if is_wanted() and self._main.accepts_calls() else self._close)
        finally:
            self.abandon()

    def abandon(self) -> None:
        """Closes the connection from any thread. Only its holder may touch the socket, and does so within a tick."""
        self._is_abandoned = True
        self._hold(self._close)

    def _hold[T](self, work: Callable[..., T], *arguments: object) -> T | None:
        """Runs `work` unless the connection is closed or held. It closes after an exception."""
        try:
            self._free.pop()
        except IndexError:
            return None

        is_intact = False
        try:
            result = None if self._protocol.failure else work(*arguments)
            is_intact = not self._is_abandoned
            return result
        finally:
            if not is_intact:
                self._close()
            self._free.append(True)

    def _close(self) -> None:
        self._protocol.fail("the client closed the connection")

    def _exchange(
        self,
        method: PipelineMethod,
        field: str,
        request: Message,
        size: int,
        deadline: float,
        history: pb.CallHistory | None,
    ) -> tuple[Answer, PipelineStream] | None:
        self._used_at = now()
        # A write on a connection that has already ended would be in doubt.
        self._catch_up()
        if self._protocol.failure:
            return None
        stream = self._streams.get(method)
        if not (stream and stream.accepts_calls()):
            self._use_socket(self._replace_stream, method)
            return None
        if not stream.is_accepted:
            return None

        message = stream.new_message()
        stream.new_call(field, request, size, deadline, history).add_to(message)
        encoded = message.SerializeToString()
        try:
            self._protocol.h2.send_data(stream.id, len(encoded).to_bytes(PREFIX_BYTES) + encoded)
        except FlowControlError:
            return None
        self._use_socket(self._protocol.connection.flush)

        while not (answer := stream.answer):
            self._wait(stream, deadline)
        stream.answer = None
        return answer, stream

    def _wait(self, stream: _Stream, deadline: float) -> None:
        """Waits for bytes until the next tick. Raises the error of the attempt if no answer can follow."""
        if end := stream.end:
            # Only `RECONNECT` shows that the call was not applied.
            raise self._endpoint.retired() if end.code == "RECONNECT" else self._endpoint.lost(end.message)
        if self._is_abandoned:
            self._close()
        time = self._used_at = now()
        if self._protocol.failure or time >= deadline:
            raise self._endpoint.lost(self._protocol.failure or "timed out")

        if self._readable.poll(max(min(deadline, self._tick_at) - time, 0) * 1000):
            self._use_socket(self._read)
        else:
            self._tick_if_due()

    def _catch_up(self) -> None:
        """Handles the frames that have arrived since the last call."""
        for _ in range(IDLE_READS_MAX):
            if self._protocol.failure or not self._readable.poll(0):
                break
            self._use_socket(self._read)
        if self._protocol.is_retired or self._has_ended_stream:
            self._close()
        self._tick_if_due()

    def _tick_if_due(self) -> None:
        if now() >= self._tick_at and not self._protocol.failure:
            self._tick_at = now() + PING_EVERY
            self._use_socket(self._protocol.tick)

    def _use_socket(self, work: Callable[..., None], *arguments: object) -> None:
        try:
            work(*arguments)
        except (OSError, H2Error, DecodeError) as error:
            # The `TimeoutError` of a signal handler has no number, and belongs to the application.
            if isinstance(error, OSError) and error.errno is None:
                raise
            self._protocol.fail(str(error) or type(error).__name__)

    def _replace_stream(self, method: PipelineMethod) -> None:
        h2 = self._protocol.h2
        if retired := self._streams.get(method):
            self._acknowledge(self._streams_by_id.pop(retired.id))
            h2.end_stream(retired.id)
        stream = _Stream(method, self._endpoint.credentials, h2.get_next_available_stream_id())
        self._streams[method] = self._streams_by_id[stream.id] = stream
        h2.send_headers(stream.id, self._main.headers(method.path, stream.token))
        self._protocol.connection.flush()

    def _read(self) -> None:
        try:
            size = self._socket.recv_into(self._buffer)
        except BlockingIOError, ssl.SSLWantReadError:
            return
        if size:
            self._protocol.data_received(self._buffer[:size].tobytes())
        else:
            self._protocol.connection_lost(None)

    def _receive_headers(self, event: Any) -> None:
        if stream := self._streams_by_id.get(event.stream_id):
            stream.is_accepted = (":status", "200") in event.headers

    def _receive_data(self, event: Any) -> None:
        stream = self._streams_by_id.get(event.stream_id)
        if not (stream and stream.is_accepted):
            return
        stream.receive(event.data)
        stream.unacknowledged += event.flow_controlled_length
        if stream.unacknowledged >= ACKNOWLEDGE_BYTES:
            self._acknowledge(stream)

    def _acknowledge(self, stream: _Stream) -> None:
        self._protocol.h2.acknowledge_received_data(stream.unacknowledged, stream.id)
        stream.unacknowledged = 0

    def _receive_end(self, event: Any) -> None:
        if (stream := self._streams_by_id.get(event.stream_id)) and not stream.end:
            self._has_ended_stream = True
            stream.end = error_in_trailers(getattr(event, "headers", ())) or pb.Error(message="the stream was closed")

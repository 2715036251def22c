"""The part of HTTP/2 (RFC 9113) that a gRPC client needs if each connection has one call at a time.

The package does not use grpcio, because grpcio crashes the child of a `fork` while another thread is in a call.
"""

import functools
import os
import struct

import hpack

from fulcrum._runtime import Socket, now

DATA, HEADERS, RST_STREAM, SETTINGS, PING, GOAWAY, WINDOW_UPDATE, CONTINUATION = 0, 1, 3, 4, 6, 7, 8, 9
END_STREAM, ACK, END_HEADERS, PADDED, PRIORITY = 0x1, 0x1, 0x4, 0x8, 0x20
ENABLE_PUSH, INITIAL_WINDOW_SIZE = 2, 4
REFUSED_STREAM, CANCEL = 7, 8
FRAME_HEADER = struct.Struct(">IBI")
FRAME_BYTES = 16384
DEFAULT_WINDOW = 65535

RECEIVE_WINDOW = 4 << 20
MESSAGE_BYTES_MAX = 16 << 20
CALLS_MAX = 1 << 29
# A call sends a ping after 1 s of silence. The connection counts as broken after 2 s more.
PING_AFTER, PING_TIMEOUT = 1.0, 2.0


class RefusedError(ConnectionError):
    """The server has stated that it did not process the call."""


def _frame(kind: int, flags: int, stream: int, payload: bytes | bytearray = b"") -> bytes:
    return FRAME_HEADER.pack(len(payload) << 8 | kind, flags, stream) + payload


@functools.lru_cache(256)
def _encode(headers: tuple[tuple[str, str], ...]) -> bytes:
    """Encodes headers as literals, which do not depend on the state of a connection."""

    def literal(text: str) -> bytes:
        return bytes(hpack.hpack.encode_integer(len(text), 7)) + text.encode("ascii")

    return b"".join(b"\x10" + literal(name) + literal(value) for name, value in headers)


class Connection:
    """A connection and its current call. Methods raise `OSError` if the connection is no longer usable."""

    def __init__(self, socket: Socket) -> None:
        self._socket = socket
        self._pid = os.getpid()
        self._decoder = hpack.Decoder()
        self._input = bytearray()
        self._output = [
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
            _frame(SETTINGS, 0, 0, struct.pack(">HIHI", ENABLE_PUSH, 0, INITIAL_WINDOW_SIZE, RECEIVE_WINDOW)),
            _frame(WINDOW_UPDATE, 0, 0, RECEIVE_WINDOW.to_bytes(4)),
        ]
        self._header_block = b""
        self._stream = -1
        self._initial_window = self._connection_window = DEFAULT_WINDOW
        self._connection_consumed = 0
        self.has_settings = False
        self.is_reusable = True
        self._reset_call()

    def _reset_call(self) -> None:
        self.headers: dict[str, str] = {}
        """The response headers and trailers so far."""
        self.has_ended = False
        self.unsent = bytearray()
        self._must_end = self._has_sent_end = False
        self._body = bytearray()
        self._stream_window = self._initial_window
        self._stream_consumed = 0
        self._ping_at, self._has_pinged = now() + PING_AFTER, False

    def start(self, headers: tuple[tuple[str, str], ...]) -> None:
        """Starts a call. The next `write` or `receive` sends its headers."""
        self._stream += 2
        self.is_reusable &= self._stream < CALLS_MAX
        self._reset_call()
        self._output.append(_frame(HEADERS, END_HEADERS, self._stream, _encode(headers)))

    def write(self, message: bytes | None, *, last: bool) -> None:
        """Sends a gRPC message as far as flow control allows. `receive` sends the rest."""
        if message is not None:
            self.unsent += b"\0" + len(message).to_bytes(4) + message
        self._must_end = last
        self._flush()

    def take_message(self) -> bytes | None:
        """Returns the next gRPC message if it has arrived."""
        if len(self._body) < 5:
            return None
        end = 5 + int.from_bytes(self._body[1:5])
        if end > 5 + MESSAGE_BYTES_MAX:
            raise ConnectionError("the response exceeds 16 MiB")
        if len(self._body) < end:
            return None
        message = bytes(self._body[5:end])
        del self._body[:end]
        return message

    async def receive(self, deadline: float) -> bool:
        """Waits for bytes and processes them. Returns false if none arrived before the deadline."""
        if self._pid != os.getpid():
            raise ConnectionError("the connection belongs to the parent process")
        while True:
            self._flush()
            data = await self._socket.receive(max(min(deadline, self._ping_at) - now(), 0))
            if data is not None:
                self._process(data)
                return True
            if now() >= deadline:
                return False
            if now() >= self._ping_at:
                if self._has_pinged:
                    raise ConnectionError(f"no response to a ping within {PING_TIMEOUT:g} s")
                self._output.append(_frame(PING, 0, 0, bytes(8)))
                self._ping_at, self._has_pinged = now() + PING_TIMEOUT, True

    def finish(self) -> None:
        """Cancels the call unless both sides have ended it."""
        if self._pid != os.getpid():
            raise ConnectionError("the connection belongs to the parent process")
        if not (self.has_ended and self._has_sent_end):
            self._output.append(_frame(RST_STREAM, 0, self._stream, CANCEL.to_bytes(4)))
        self._reset_call()
        self.has_ended = True
        self._flush()

    def close(self) -> None:
        # A child shares the parent's epoll instance. Closing an asyncio socket there would unregister it for both.
        if self._pid == os.getpid():
            self._socket.close()

    def _flush(self) -> None:
        while self.unsent or (self._must_end and not self._has_sent_end):
            size = max(min(len(self.unsent), FRAME_BYTES, self._stream_window, self._connection_window), 0)
            if self.unsent and not size:
                break
            self._has_sent_end = self._must_end and size == len(self.unsent)
            flags = END_STREAM if self._has_sent_end else 0
            self._output.append(_frame(DATA, flags, self._stream, self.unsent[:size]))
            del self.unsent[:size]
            self._stream_window -= size
            self._connection_window -= size
        if self._output:
            data, self._output = b"".join(self._output), []
            self._socket.send(data)

    def _process(self, data: bytes) -> None:
        if not data:
            raise ConnectionError("the connection was closed")
        self._ping_at, self._has_pinged = now() + PING_AFTER, False
        self._input += data
        while len(self._input) >= FRAME_HEADER.size:
            length_and_kind, flags, stream = FRAME_HEADER.unpack_from(self._input)
            if length_and_kind >> 8 > FRAME_BYTES:
                raise ConnectionError("the response is not HTTP/2; check the port and the TLS settings")
            end = FRAME_HEADER.size + (length_and_kind >> 8)
            if len(self._input) < end:
                return
            payload = self._input[FRAME_HEADER.size : end]
            del self._input[:end]
            try:
                if stream:
                    self._on_call_frame(length_and_kind & 0xFF, flags, stream, payload)
                else:
                    self._on_connection_frame(length_and_kind & 0xFF, flags, payload)
            except (hpack.HPACKError, struct.error, IndexError, UnicodeError) as error:
                raise ConnectionError(f"malformed HTTP/2 frame: {error}") from error

    def _on_connection_frame(self, kind: int, flags: int, payload: bytearray) -> None:
        if kind == WINDOW_UPDATE:
            self._connection_window += int.from_bytes(payload)
        elif kind == PING and not flags & ACK:
            self._output.append(_frame(PING, ACK, 0, payload))
        elif kind == SETTINGS and not flags & ACK:
            window = dict(struct.iter_unpack(">HI", payload)).get(INITIAL_WINDOW_SIZE, self._initial_window)
            self._stream_window += window - self._initial_window
            self._initial_window, self.has_settings = window, True
            self._output.append(_frame(SETTINGS, ACK, 0))
        elif kind == GOAWAY:
            self.is_reusable = False
            if int.from_bytes(payload[:4]) < self._stream and not self.has_ended:
                raise RefusedError("the router is closing the connection")

    def _on_call_frame(self, kind: int, flags: int, stream: int, payload: bytearray) -> None:
        # Frames of cancelled calls still count for the window and the header table of the connection.
        is_current = stream == self._stream and not self.has_ended
        if kind == DATA:
            self._consume(len(payload), is_current)
        if kind in (DATA, HEADERS) and flags & PADDED:
            payload = payload[1 : len(payload) - payload[0]]
        if kind == HEADERS:
            self._header_block, self._header_flags = b"", flags
            payload = payload[5:] if flags & PRIORITY else payload
        if kind in (HEADERS, CONTINUATION):
            self._header_block += payload
            headers = self._decoder.decode(self._header_block) if flags & END_HEADERS else None
            if is_current and headers is not None:
                self.headers.update(headers)  # type: ignore[arg-type]
                self.has_ended = bool(self._header_flags & END_STREAM)
        elif is_current and kind == DATA:
            self._body += payload
            self.has_ended = bool(flags & END_STREAM)
        elif is_current and kind == WINDOW_UPDATE:
            self._stream_window += int.from_bytes(payload)
        elif is_current and kind == RST_STREAM:
            code = int.from_bytes(payload)
            raise (RefusedError if code == REFUSED_STREAM else ConnectionError)(f"the call was reset with code {code}")

    def _consume(self, size: int, is_current: bool) -> None:
        """Reopens the receive windows when a quarter of them is used."""
        self._connection_consumed += size
        self._stream_consumed += size if is_current else 0
        if self._connection_consumed > RECEIVE_WINDOW // 4:
            self._output.append(_frame(WINDOW_UPDATE, 0, 0, self._connection_consumed.to_bytes(4)))
            self._connection_consumed = 0
        if self._stream_consumed > RECEIVE_WINDOW // 4:
            self._output.append(_frame(WINDOW_UPDATE, 0, self._stream, self._stream_consumed.to_bytes(4)))
            self._stream_consumed = 0

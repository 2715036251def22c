"""One HTTP/2 connection: how it is opened, and how the client notices that it is dead."""

import asyncio
import contextlib
import socket
from collections.abc import Iterable
from typing import Any

import grpclib.client
from google.protobuf import any_pb2, empty_pb2, unknown_fields
from grpclib.config import Configuration
from grpclib.const import Status
from grpclib.encoding.base import StatusDetailsCodecBase
from grpclib.metadata import decode_bin_value
from grpclib.protocol import H2Protocol
from h2.events import TrailersReceived
from h2.settings import SettingCodes
from hyperframe.frame import GoAwayFrame

from fulcrum._runtime import detach, now, spawn
from fulcrum._settings import Address, Credentials
from fulcrum._threads import in_thread, unpatched
from fulcrum.v1 import types_pb2 as pb

# Seconds for resolving a name and connecting, and the head start of each address of the name.
OPEN_TIMEOUT = 10.0
NEXT_ADDRESS_AFTER = 0.25
# Seconds for TLS and the peer's first frame. A balancer accepts connections to a frozen router until it removes it.
HANDSHAKE_TIMEOUT = 4.0
PING_EVERY = 0.5
PING_TIMEOUT = 2.0
# A second silence of so many ticks within so many seconds also ends the connection.
LAPSE_TICKS = 3
RELAPSE_WITHIN = 30.0
# A ping waits behind the bytes that were sent before it. Pings within an upload show that a slow link still works.
PING_AFTER_BYTES = 16 << 10
# nginx ends a connection after 1,000 calls. The client changes earlier, so that nginx refuses none.
CALLS_MAX = 900
# Each received frame costs time in h2, so large responses need more than the default of 16 KiB.
FRAME_BYTES_MAX = 256 << 10
# The reason with which a call ends if the peer has not accepted it before its GOAWAY.
REFUSED = "refused by GOAWAY"
# The number of the field `details` of `google.rpc.Status`.
STATUS_DETAILS_FIELD = 3


class _ErrorDetails(StatusDetailsCodecBase):
    def encode(self, status: Status, message: str | None, details: Any) -> bytes:
        raise NotImplementedError

    def decode(self, status: Status, message: str | None, data: bytes) -> pb.Error | None:
        """Finds the `fulcrum.v1.Error` among the details of a `google.rpc.Status`."""
        fields: Any = unknown_fields.UnknownFieldSet(empty_pb2.Empty.FromString(data))
        details = pb.Error()
        for field in fields:
            if field.field_number != STATUS_DETAILS_FIELD:
                continue
            is_unpacked = any_pb2.Any.FromString(field.data).Unpack(details)
            if is_unpacked:
                return details
        return None


def error_in_trailers(trailers: Iterable[tuple[str, str]]) -> pb.Error | None:
    encoded = dict(trailers).get("grpc-status-details-bin", "")
    return _ErrorDetails().decode(Status.UNKNOWN, None, decode_bin_value(encoded.encode()))


def authorization(token: str) -> list[tuple[str, str]]:
    return [("authorization", f"Bearer {token}")] if token else []


class _Protocol(H2Protocol):
    """Adds the graceful end of a connection, and a keepalive for which any received byte counts as an answer."""

    def __init__(self, *settings: Any) -> None:
        super().__init__(*settings)
        self.greeted = asyncio.Event()
        """Set when the peer has sent its first bytes, or the connection has failed."""
        self.failure = ""
        self.is_retired = False
        """Whether the peer has sent GOAWAY."""
        self._silent_ticks = 0
        self._sent_at_last_sign = 0
        self._suspected_until = now()

    def connection_made(self, transport: Any) -> None:
        super().connection_made(transport)
        self._transport = transport
        self.h2 = self.connection._connection
        self.connection.data_send_process = self._after_data_frame  # type: ignore[method-assign]
        self.h2._frame_dispatch_table[GoAwayFrame] = self._receive_goaway
        self.processor.processors[TrailersReceived] = self._receive_trailers
        self.h2.update_settings({SettingCodes.MAX_FRAME_SIZE: FRAME_BYTES_MAX})
        # h2 would reject a large frame that it reads together with the peer's acknowledgement of the setting.
        self.h2.max_inbound_frame_size = FRAME_BYTES_MAX
        self.connection.flush()

    def _receive_goaway(self, frame: GoAwayFrame) -> tuple[list[Any], list[Any]]:
        """Lets the accepted calls continue. h2 would reject all further frames."""
        if frame.error_code:
            return self.h2._receive_goaway_frame(frame)

        self.is_retired = True
        for stream_id, stream in self.processor.streams.items():
            if stream_id > frame.last_stream_id:
                stream.__terminated__(REFUSED)
                # The end of the connection must not replace that reason.
                stream.wrapper = None
        return [], []

    def _receive_trailers(self, event: TrailersReceived) -> None:
        """Keeps a complete response readable. After a reset, grpclib would skip its messages and report its status."""
        self.processor.process_trailers_received(event)
        if stream := self.processor.streams.get(event.stream_id):
            stream.wrapper = None

    def data_received(self, data: bytes) -> None:
        self._silent_ticks = -1
        self._sent_at_last_sign = self.connection.data_sent
        if not self.greeted.is_set():
            self.greeted.set()
            # The fourth byte of a frame is its type. A server starts with SETTINGS.
            if data[3:4] not in (b"", b"\x04"):
                self.fail(f"it answered {data[:12]!r} instead of HTTP/2")
                return

        super().data_received(data)
        if self.connection.is_closing():
            self.fail("the peer ended the connection")

    def connection_lost(self, exc: BaseException | None) -> None:
        self.fail(str(exc or "the peer closed the connection"))

    def fail(self, reason: str) -> None:
        """Ends all calls at once. A regular close would wait for unsent bytes and the end of TLS."""
        if self.failure:
            return
        self.failure = reason
        self.greeted.set()
        self.processor.close(reason)
        self._transport.abort()
        # Reading the rest of a complete response must not write to the socket.
        self.connection.ack = lambda *_: None  # type: ignore[method-assign]
        # grpclib does not wake calls that have not sent their headers yet.
        self.connection.write_ready.set()
        self.connection.stream_close_waiter.set()

    def _after_data_frame(self) -> None:
        if self.connection.data_sent >= self._sent_at_last_sign + PING_AFTER_BYTES:
            self._ping()

    def _ping(self) -> None:
        self._sent_at_last_sign = self.connection.data_sent
        if not self.connection.is_closing():
            self.h2.ping(bytes(8))
            self.connection.flush()

    def tick(self) -> None:
        """Silence is counted in ticks instead of time, so that a stalled client does not blame the peer."""
        self._silent_ticks += 1
        if self._silent_ticks * PING_EVERY > PING_TIMEOUT:
            self.fail(f"a ping was not answered within {PING_TIMEOUT:g} s")
        elif self._silent_ticks == LAPSE_TICKS and now() < self._suspected_until:
            self.fail("the router has stalled again")
        elif self._silent_ticks:
            self._ping()

        if self._silent_ticks == LAPSE_TICKS:
            self._suspected_until = now() + RELAPSE_WITHIN

    async def keep_alive(self) -> None:
        try:
            while not self.failure:
                await asyncio.sleep(PING_EVERY)
                self.tick()
        except asyncio.CancelledError:
            self.fail("the event loop has ended")
            raise


class Connection(grpclib.client.Channel):
    """A channel that connects only once."""

    def __init__(self, address: Address, credentials: Credentials) -> None:
        # A slow reader of one stream must not use up the window of the whole connection.
        settings = Configuration(http2_connection_window_size=2**31 - 1)
        super().__init__(*address, ssl=credentials.context(), config=settings, status_details_codec=_ErrorDetails())
        self._server_name = (credentials.tls.server_name or address.host) if credentials.tls else None
        self._open_calls = 0
        self._all_calls = 0

    async def open(self, target: tuple[Any, ...]) -> Connection:
        """Connects to one result of `getaddrinfo`, and waits for the peer's first frame."""
        self._target = target
        family, kind, protocol, _, peer = target
        self._socket = socket.socket(family, kind, protocol)
        try:
            self._socket.setblocking(False)
            await self._loop.sock_connect(self._socket, peer)
        except BaseException:
            self._socket.close()
            raise

        async with asyncio.timeout(HANDSHAKE_TIMEOUT):
            await self._handshake()
        detach(self.protocol.keep_alive())
        return self

    def connect_again(self, credentials: Credentials) -> socket.socket:
        """Opens another socket to the same peer, with the current certificates. The call blocks."""
        family, kind, protocol, _, peer = self._target
        with socket.socket(family, kind, protocol) as plain:
            plain.settimeout(HANDSHAKE_TIMEOUT)
            plain.connect(peer)
            context = credentials.context()
            opened = context.wrap_socket(plain, server_hostname=self._server_name) if context else plain.dup()
        opened.setblocking(False)
        return opened

    def new_protocol(self) -> _Protocol:
        return _Protocol(grpclib.client.Handler(), self._config, self._h2_config)

    def headers(self, path: str, token: str) -> list[tuple[str, str]]:
        """The headers of a call that bypasses grpclib."""
        target = [(":method", "POST"), (":scheme", self._scheme), (":path", path), (":authority", self._authority)]
        return [*target, ("te", "trailers"), ("content-type", "application/grpc"), *authorization(token)]

    async def _handshake(self) -> None:
        _, self.protocol = await self._loop.create_connection(
            self.new_protocol,
            sock=self._socket,
            ssl=self._ssl,
            server_hostname=self._server_name,
        )
        try:
            await self.protocol.greeted.wait()
        except asyncio.CancelledError:
            self.close()
            raise
        if self.protocol.is_retired:
            self.protocol.fail("the peer accepts no calls")
        if self.protocol.failure:
            raise ConnectionError(self.protocol.failure)

    async def __connect__(self) -> H2Protocol:
        return self.protocol

    def accepts_calls(self) -> bool:
        return not (self.protocol.failure or self.protocol.is_retired or self._all_calls >= CALLS_MAX)

    def reserve_call(self) -> bool:
        """Returns whether the peer accepts another call. If so, the caller must call `end_call`."""
        is_full = self._open_calls >= self.protocol.h2.remote_settings.max_concurrent_streams
        if is_full or not self.accepts_calls():
            return False
        self._open_calls += 1
        self._all_calls += 1
        return True

    def end_call(self) -> None:
        self._open_calls -= 1
        if not self._open_calls and not self.protocol.failure and not self.accepts_calls():
            self.close()

    def close(self) -> None:
        if self._loop.is_closed():
            self._socket.close()
        else:
            self.protocol.fail("the client closed the connection")

    def __del__(self) -> None:
        """grpclib would log an error for each client that is open when the process ends. `Core` closes connections."""


async def open_connection(address: Address, credentials: Credentials) -> Connection | str:
    """Connects to the first address of a name that answers. Otherwise returns the reasons."""
    deadline = now() + OPEN_TIMEOUT
    try:
        targets = await asyncio.wait_for(_resolve(address), OPEN_TIMEOUT)
    except (OSError, UnicodeError) as error:
        return f"cannot resolve the name: {str(error) or 'timed out'}"

    reasons: list[str] = []

    async def attempt(target: tuple[Any, ...]) -> Connection | None:
        try:
            return await Connection(address, credentials).open(target)
        except OSError as error:
            reasons.append(f"{type(error).__name__}: {str(error) or 'timed out'}")
            return None

    running: set[asyncio.Future[Connection | None]] = set()
    try:
        while (targets or running) and now() < deadline:
            if targets:
                running.add(spawn(attempt(targets.pop(0))))
            patience = NEXT_ADDRESS_AFTER if targets else deadline - now()
            done, _ = await asyncio.wait(running, timeout=patience, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                running.remove(task)
                if connection := task.result():
                    return connection
        return "; ".join(reasons) or "timed out"
    finally:
        for task in running:
            if not task.cancel() and not task.cancelled() and (unused := task.result()):
                unused.close()


async def _resolve(address: Address) -> list[tuple[Any, ...]]:
    resolve = unpatched(socket, "getaddrinfo")
    # Text would load the codec `idna`, which fails while the interpreter ends.
    host = address.host.encode("ascii" if address.host.isascii() else "idna")
    with contextlib.suppress(socket.gaierror):
        return list(resolve(host, address.port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST))
    return list(await in_thread(lambda: resolve(host, address.port, type=socket.SOCK_STREAM)))

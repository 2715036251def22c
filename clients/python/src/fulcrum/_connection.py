"""The connection to one router. Each gRPC call is one attempt.

An attempt fails with `UnavailableError` if it was certainly not sent, and with `UnknownOutcomeError` if its response
is lost. Callers wait for a response in a separate task, because grpclib reports a failure by cancelling the task.
"""

import asyncio
import math
import os
import ssl
from collections.abc import AsyncGenerator, Callable
from dataclasses import dataclass
from typing import Any

import grpclib.client
from google.protobuf import any_pb2, empty_pb2, unknown_fields
from google.protobuf.message import Message
from grpclib.config import Configuration
from grpclib.const import Cardinality, Status
from grpclib.encoding.base import StatusDetailsCodecBase
from grpclib.protocol import H2Protocol

from fulcrum._runtime import now
from fulcrum._wire import Method, R, error_of
from fulcrum.errors import InvalidError, UnavailableError, UnknownOutcomeError
from fulcrum.v1 import types_pb2 as pb

CONNECT_TIMEOUT = 2.0
PING_EVERY = 1.0
PING_TIMEOUT = 2.0
CALL_TIMEOUT_MIN = 0.001
CALL_TIMEOUT_MAX = 86400
# The number of the field `details` of `google.rpc.Status`.
STATUS_DETAILS_FIELD = 3
NOT_APPLIED = (Status.INVALID_ARGUMENT, Status.UNIMPLEMENTED, Status.PERMISSION_DENIED, Status.UNAUTHENTICATED)
Call = grpclib.client.Stream[Any, Any]


@dataclass(frozen=True)
class Tls:
    """PEM files: the authority that signed the routers' certificates, and the client's certificate with its key."""

    ca: str | os.PathLike[str]
    cert: str | os.PathLike[str] | None = None
    key: str | os.PathLike[str] | None = None
    server_name: str | None = None
    """The name in the routers' certificates. Default: the host of each address."""


class Credentials:
    """The files are loaded once, because a forked child may lack the right to read them."""

    def __init__(self, tls: Tls | None, token: str | Callable[[], str]) -> None:
        self.token = token if callable(token) else lambda: token
        self.context = None
        self.server_name = None

        if tls:
            self.context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            self.server_name = tls.server_name
            self.context.set_alpn_protocols(["h2"])
            try:
                self.context.load_verify_locations(tls.ca)
                if tls.cert:
                    self.context.load_cert_chain(tls.cert, tls.key)
            except OSError as error:
                raise InvalidError(f"cannot load {tls}: {error}; check the files") from error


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


class Connection(grpclib.client.Channel):
    def __init__(self, host: str, port: int, credentials: Credentials) -> None:
        self.address = f"{host}:{port}"
        self._token = credentials.token
        self._watched: H2Protocol | None = None

        settings = Configuration(
            _keepalive_time=PING_EVERY,
            _keepalive_timeout=PING_TIMEOUT,
            _http2_max_pings_without_data=0,
            _http2_min_sent_ping_interval_without_data=PING_EVERY / 2,
            # A slow reader of one stream must not use up the window of the whole connection.
            http2_connection_window_size=2**31 - 1,
            ssl_target_name_override=credentials.server_name,
        )
        super().__init__(host, port, ssl=credentials.context, config=settings, status_details_codec=_ErrorDetails())

    async def responses(
        self, method: Method[R], request: Message | Callable[[Call], object], deadline: float = math.inf
    ) -> AsyncGenerator[R]:
        """Yields the responses of a call. Its end is an error, because callers know which response is the last.

        Instead of a request, a pipeline passes a function. It receives the call when the router has accepted it.
        """
        await self._connect(deadline)

        path = f"/fulcrum.v1.{method.name}"
        token = self._token().strip()
        timeout = None if deadline == math.inf else min(max(deadline - now(), CALL_TIMEOUT_MIN), CALL_TIMEOUT_MAX)
        header = {"authorization": f"Bearer {token}"} if token else None
        call = self.request(path, Cardinality.STREAM_STREAM, Message, method.response, timeout=timeout, metadata=header)

        try:
            async with call:
                await call.send_request()
                if isinstance(request, Message):
                    await call.send_message(request, end=True)
                else:
                    await call.recv_initial_metadata()
                    request(call)
                async for response in call:
                    yield response
        except grpclib.GRPCError as error:
            if error.details:
                raise error_of(error.details) from None
            reason = f"{error.status.name}: {error.message}"
            if error.status in NOT_APPLIED:
                raise InvalidError(reason) from None
            raise self.lost(reason) from None
        except Exception as error:
            raise self.lost(str(error) or type(error).__name__) from error
        raise self.lost("the call has ended")

    def lost(self, reason: str) -> UnknownOutcomeError:
        return UnknownOutcomeError(f"no response from the router {self.address} ({reason})")

    async def _connect(self, deadline: float) -> None:
        try:
            async with asyncio.timeout(min(deadline - now(), CONNECT_TIMEOUT)):
                protocol = await self.__connect__()
        except OSError as error:
            reason = f"cannot reach the router {self.address} ({str(error) or 'timed out'}); nothing was applied"
            advice = "check the address and the TLS settings, or start a local cluster with `fulcrum dev`"
            raise UnavailableError(f"{reason}; {advice}") from error

        if protocol is not self._watched:
            self._watched = protocol
            _end_calls_when_closed(protocol)

    def __del__(self) -> None:
        """grpclib would log an error for each client that is open when the process ends. `Core` closes connections."""


def _end_calls_when_closed(protocol: H2Protocol) -> None:
    """After an unanswered ping, grpclib waits for unsent bytes and the end of TLS before it ends the calls."""
    if protocol.connection.is_closing():
        protocol.processor.close("the connection was closed, or a ping was not answered")
    else:
        asyncio.get_running_loop().call_later(PING_EVERY / 2, _end_calls_when_closed, protocol)

"""The gRPC calls to one router. Each call is one attempt.

An attempt fails with `UnavailableError` if it was certainly not sent, and with `UnknownOutcomeError` if its response
is lost. Callers wait for a response in a separate task, because grpclib reports a failure by cancelling the task.
"""

import asyncio
import math
from collections.abc import AsyncGenerator, Callable
from typing import Any

import grpclib.client
from google.protobuf.message import Message
from grpclib.const import Cardinality, Status

from fulcrum._connection import REFUSED, Connection, authorization, open_connection
from fulcrum._runtime import cancel, current_trace, detach, now
from fulcrum._settings import Address, Credentials
from fulcrum._wire import Method, R, error_of
from fulcrum.errors import FulcrumError, InvalidError, UnavailableError, UnknownOutcomeError
from fulcrum.v1.types_pb2 import CallHistory

# After this many seconds, a call tries the next router. The connection continues to open, for a later attempt.
CONNECT_TIMEOUT = 2.0
# Failures cause at most one new connection in this many seconds.
CONNECT_EVERY = 1.0
CALL_TIMEOUT_MIN = 0.001
CALL_TIMEOUT_MAX = 86400
NOT_APPLIED = (Status.INVALID_ARGUMENT, Status.UNIMPLEMENTED, Status.PERMISSION_DENIED, Status.UNAUTHENTICATED)
# How grpclib reports that a proxy has rejected the size of a request.
TOO_LARGE = "Received :status = '413'"
Call = grpclib.client.Stream[Any, Any]


class Endpoint:
    """The connections of one event loop to one router. There are several if a proxy limits the calls of each."""

    def __init__(self, address: Address, credentials: Credentials) -> None:
        self.target = address
        self.address = f"{address.host}:{address.port}"
        self.credentials = credentials
        self._connections: list[Connection] = []
        self._opening: asyncio.Future[str] | None = None
        # Until this time, calls get the failure of `_opening`.
        self._reopen_at = -math.inf
        self.connected_at = -math.inf

    async def responses(
        self,
        method: Method[R],
        request: Message | Callable[[Call], object],
        deadline: float = math.inf,
        history: CallHistory | None = None,
    ) -> AsyncGenerator[R]:
        """Yields the responses of a call. Its end is an error, because callers know which response is the last.

        Instead of a request, a pipeline passes a function. It receives the call when the router has accepted it.
        """
        token = self.credentials.token()
        connection = await self._reserve(deadline)
        try:
            async with _new_call(connection, method, token, deadline, history) as call:
                await call.send_request()
                # GOAWAY can arrive while the headers wait for the socket.
                if connection.protocol.is_retired:
                    raise ConnectionError(REFUSED)
                if connection.protocol.failure:
                    raise ConnectionError(connection.protocol.failure)

                if isinstance(request, Message):
                    await call.send_message(request, end=True)
                else:
                    await call.recv_initial_metadata()
                    request(call)
                async for response in call:
                    yield response
                # grpclib ignores the status if the requests have not ended, or the connection has.
                call._maybe_raise()
        except grpclib.GRPCError as error:
            raise self.unless_token_changed(self._error_of(error), token) from None
        except Exception as error:
            if str(error) == REFUSED:
                raise self.retired() from None
            raise self.lost(str(error) or type(error).__name__) from error
        finally:
            connection.end_call()
        raise self.lost("the call has ended")

    def _error_of(self, error: grpclib.GRPCError) -> FulcrumError:
        if error.details:
            return error_of(error.details)
        if error.message == TOO_LARGE:
            advice = "raise its limit (nginx: `client_max_body_size 0`)"
            return InvalidError(f"the proxy {self.address} rejected the request as too large (HTTP 413); {advice}")

        reason = f"{error.status.name}: {error.message}"
        if error.status is Status.UNAUTHENTICATED:
            return InvalidError(reason, code="UNAUTHENTICATED")
        return InvalidError(reason) if error.status in NOT_APPLIED else self.lost(reason)

    def unless_token_changed(self, error: FulcrumError, sent_token: str) -> FulcrumError:
        """Returns `error`, or an error that allows a retry if the rejected token has been replaced since."""
        if error.code == "UNAUTHENTICATED" and self.credentials.token() != sent_token:
            return UnavailableError(f"{error}; the token has changed since", code=error.code)
        return error

    def is_connected(self) -> bool:
        return any(not connection.protocol.failure for connection in self._connections)

    def accepts_calls(self) -> bool:
        return any(connection.accepts_calls() for connection in self._connections)

    def retired(self) -> UnavailableError:
        reason = f"the connection to the router {self.address} is retiring; nothing was applied; retry the request"
        return UnavailableError(reason, code="RECONNECT")

    def lost(self, reason: str) -> UnknownOutcomeError:
        return UnknownOutcomeError(f"no response from the router {self.address} ({reason})")

    async def _reserve(self, deadline: float) -> Connection:
        """Returns a connection that has room for the call."""
        deadline = min(deadline, now() + CONNECT_TIMEOUT)
        reason = ""
        while not reason:
            for connection in self._connections:
                if connection.reserve_call():
                    return connection

            if not self._opening or (self._opening.done() and now() >= self._reopen_at):
                self._opening = detach(self._open())
            opening = self._opening
            await asyncio.wait([opening], timeout=deadline - now())
            reason = opening.result() if opening.done() and not opening.cancelled() else "timed out"

        advice = "check the address and the TLS settings, or start a local cluster with `fulcrum dev`"
        raise UnavailableError(f"cannot reach the router {self.address} ({reason}); nothing was applied; {advice}")

    async def _open(self) -> str:
        """Adds a connection, or returns why that failed."""
        begun = now()
        opened = await open_connection(self.target, self.credentials)
        if isinstance(opened, str):
            self._reopen_at = begun + CONNECT_EVERY
            return opened

        self.connected_at = now()
        self._connections = [opened, *(other for other in self._connections if not other.protocol.failure)]
        return opened.protocol.failure

    def close(self) -> None:
        if self._opening:
            cancel(self._opening)
        for connection in self._connections:
            connection.close()


def _new_call(
    connection: Connection, method: Method[Any], token: str, deadline: float, history: CallHistory | None
) -> Call:
    headers: dict[str, str | bytes] = dict(authorization(token))
    if trace := current_trace():
        headers["traceparent"] = f"00-{trace[:16].hex()}-{trace[16:24].hex()}-{trace[24:].hex()}"
    if history is not None:
        headers["fulcrum-call-bin"] = history.SerializeToString()

    timeout = None if deadline == math.inf else min(max(deadline - now(), CALL_TIMEOUT_MIN), CALL_TIMEOUT_MAX)
    kind = Cardinality.STREAM_STREAM
    return connection.request(method.path, kind, Message, method.response, timeout=timeout, metadata=headers)

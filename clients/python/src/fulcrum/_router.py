"""gRPC calls to one router. Each call is one attempt, on a pooled connection.

An attempt fails with `UnavailableError` if it was certainly not sent, and with `UnknownOutcomeError` if its response
is lost.
"""

import base64
import contextlib
import math
from collections import deque
from dataclasses import dataclass
from typing import Any, Generic, TypeVar
from urllib.parse import unquote

from google.protobuf import any_pb2, empty_pb2
from google.protobuf.message import DecodeError, Message
from google.protobuf.unknown_fields import UnknownFieldSet

from fulcrum._config import Config
from fulcrum._http2 import Connection, RefusedError
from fulcrum._runtime import Runtime, now
from fulcrum.errors import FulcrumError, InvalidError, UnavailableError, UnknownOutcomeError, from_wire
from fulcrum.v1 import admin_pb2 as admin
from fulcrum.v1 import kv_pb2 as kv
from fulcrum.v1 import transactions_pb2 as txn
from fulcrum.v1 import types_pb2 as pb

R = TypeVar("R", bound=Message)

CONNECT_TIMEOUT = 2.0
IDLE_CONNECTIONS_MAX = 64


@dataclass(frozen=True, eq=False)
class Method(Generic[R]):
    name: str
    response: type[R]
    pipeline: "tuple[Method[Any], str, str] | None" = None
    """The stream that can carry the method, and its fields for the request and the response."""


KV_PIPELINE = Method("Kv/Pipeline", kv.PipelineResponse)
OPEN_SESSION = Method("Kv/OpenSession", kv.OpenSessionResponse)
GET = Method("Kv/Get", kv.GetResponse, (KV_PIPELINE, "get", "get"))
PUT = Method("Kv/Put", kv.WriteResponse, (KV_PIPELINE, "put", "write"))
DELETE = Method("Kv/Delete", kv.WriteResponse, (KV_PIPELINE, "delete", "write"))
INCREMENT = Method("Kv/Increment", kv.WriteResponse, (KV_PIPELINE, "increment", "write"))
BATCH_GET = Method("Kv/BatchGet", kv.BatchGetResponse)
BATCH_WRITE = Method("Kv/BatchWrite", kv.BatchWriteResponse)
SCAN = Method("Kv/Scan", kv.ScanPage)
DELETE_RANGE = Method("Kv/DeleteRange", kv.DeleteRangeProgress)
AWAIT_LOCK = Method("Kv/AwaitLock", kv.AwaitLockResponse)
WATCH = Method("Kv/Watch", kv.WatchResponse)
WRITE_OUTCOME = Method("Kv/GetOutcome", kv.GetOutcomeResponse)
TRANSACTION_PIPELINE = Method("Transactions/Pipeline", txn.TransactionPipelineResponse)
READ = Method("Transactions/Read", txn.TransactionReadResponse, (TRANSACTION_PIPELINE, "read", "read"))
COMMIT = Method("Transactions/Commit", txn.CommitResponse, (TRANSACTION_PIPELINE, "commit", "commit"))
TRANSACTION_OUTCOME = Method("Transactions/GetOutcome", txn.TransactionOutcomeResponse)
CREATE_KEYSPACE = Method("Admin/CreateKeyspace", admin.Keyspace)
GET_KEYSPACE = Method("Admin/GetKeyspace", admin.Keyspace)
DROP_KEYSPACE = Method("Admin/DropKeyspace", admin.DropKeyspaceResponse)


def milliseconds_until(deadline: float) -> int:
    """At least 1, because 0 selects the server's default. At most the 8 digits of `grpc-timeout`."""
    return max(math.ceil(min((deadline - now()) * 1000, 99_999_999)), 1)


class Router:
    def __init__(self, host: str, port: int, config: Config, runtime: Runtime) -> None:
        self.address = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        self._host, self._port, self._config, self._runtime = host, port, config, runtime
        self._idle: deque[Connection] = deque()
        self._is_closed = False

    async def call(self, method: Method[R], request: Message, deadline: float) -> R:
        with await self.open(method, request, deadline) as stream:
            response = await stream.read(deadline)
            await stream.await_end(deadline)
            return response

    async def open(self, method: Method[R], request: Message | None, deadline: float | None) -> "Stream[R]":
        """Starts a call. Without `request`, the caller writes a stream of requests."""
        headers = [
            (":method", "POST"),
            (":scheme", "https" if self._config.tls else "http"),
            (":path", f"/fulcrum.v1.{method.name}"),
            (":authority", self.address),
            ("content-type", "application/grpc"),
            ("te", "trailers"),
        ]
        if token := self._config.token().strip():
            headers.append(("authorization", f"Bearer {token}"))
        connection = await self._take_idle() or await self._connect(deadline or math.inf)
        if deadline is not None:
            headers.append(("grpc-timeout", f"{milliseconds_until(deadline)}m"))
        connection.start(tuple(headers))
        stream = Stream(self, connection, method.response)
        if request is not None:
            stream.write(request, last=True)
        return stream

    async def _take_idle(self) -> Connection | None:
        while True:
            try:
                connection = self._idle.pop()
            except IndexError:
                return None
            # Notice a closed connection now. After a write was sent on it, the outcome would be unknown.
            with contextlib.suppress(OSError):
                while await connection.receive(deadline=0):
                    pass
                if connection.is_reusable:
                    return connection
            connection.close()

    async def _connect(self, deadline: float) -> Connection:
        name, deadline = self._config.server_name or self._host, min(deadline, now() + CONNECT_TIMEOUT)
        timeout = milliseconds_until(deadline) / 1000
        try:
            with contextlib.ExitStack() as on_failure:
                socket = await self._runtime.connect(self._host, self._port, self._config.tls, name, timeout)
                connection = Connection(socket)
                on_failure.callback(connection.close)
                while not connection.has_settings:
                    if not await connection.receive(deadline):
                        raise TimeoutError
                on_failure.pop_all()
                return connection
        except OSError as error:
            raise self.not_sent(str(error) or "timed out") from error

    def not_sent(self, reason: str) -> UnavailableError:
        advice = "check the address and the TLS settings, or start a local cluster with `fulcrum dev`"
        return UnavailableError(f"cannot reach the router {self.address} ({reason}); nothing was applied; {advice}")

    def lost(self, reason: str) -> UnknownOutcomeError:
        return UnknownOutcomeError(f"no response from the router {self.address} ({reason})")

    def give_back(self, connection: Connection) -> None:
        if connection.is_reusable and not self._is_closed and len(self._idle) < IDLE_CONNECTIONS_MAX:
            self._idle.append(connection)
        else:
            connection.close()

    def close_idle(self) -> None:
        with contextlib.suppress(IndexError):
            while True:
                self._idle.pop().close()

    def close(self) -> None:
        self._is_closed = True
        self.close_idle()


class Stream(Generic[R]):
    """One call. Closing it cancels the call if it has not ended."""

    def __init__(self, router: Router, connection: Connection, response: type[R]) -> None:
        self.router = router
        self.connection = connection
        self._response = response
        self._is_open = True

    def write(self, request: Message | None, *, last: bool = False) -> None:
        try:
            self.connection.write(None if request is None else request.SerializeToString(), last=last)
        except BaseException as error:
            raise self._break(error) from None

    async def read(self, deadline: float) -> R:
        response = await self.poll(deadline)
        if response is None:
            raise self.router.lost("timed out")
        return response

    async def poll(self, deadline: float) -> R | None:
        """Returns the next response, or `None` at the deadline. The end of the call is an error."""
        if not self._is_open:
            raise self.router.lost("the call was interrupted")
        try:
            while (message := self.connection.take_message()) is None and not self.connection.has_ended:
                if not await self.connection.receive(deadline):
                    return None
            if message is not None:
                return self._response.FromString(message)
        except BaseException as error:
            raise self._break(error) from None
        raise self._status()

    async def await_accept(self, deadline: float) -> None:
        """Waits until the router has accepted a stream of requests. Nothing may have been written yet."""
        try:
            while not self.connection.headers:
                if not await self.connection.receive(deadline):
                    raise TimeoutError("timed out")
        except BaseException as error:
            raise self._break(error) from None
        if self.connection.has_ended:
            raise self._status()

    async def await_end(self, deadline: float) -> None:
        """Waits for the trailers after the only response, so that the router does not see a cancelled call."""
        try:
            while not self.connection.has_ended and await self.connection.receive(deadline):
                pass
        except OSError as error:
            self._break(error)

    def _break(self, error: BaseException) -> BaseException:
        """Closes the connection, because an error or an interrupt may have left half a frame."""
        self._is_open = False
        self.connection.close()
        if not isinstance(error, OSError | DecodeError):
            return error
        self.router.close_idle()
        return self.router.not_sent(str(error)) if isinstance(error, RefusedError) else self.router.lost(str(error))

    def _status(self) -> FulcrumError:
        headers = self.connection.headers
        if details := _error_details(headers.get("grpc-status-details-bin", "")):
            return from_wire(details)
        status = headers.get("grpc-status")
        reason = f"the call ended with gRPC status {status} {unquote(headers.get('grpc-message', ''))}".strip()
        # INVALID_ARGUMENT, PERMISSION_DENIED, UNIMPLEMENTED and UNAUTHENTICATED mean that nothing was applied.
        return InvalidError(reason) if status in ("3", "7", "12", "16") else self.router.lost(reason)

    def close(self) -> None:
        if self._is_open:
            self._is_open = False
            try:
                self.connection.finish()
            except (OSError, RuntimeError):
                self.connection.is_reusable = False
            self.router.give_back(self.connection)

    def __enter__(self) -> "Stream[R]":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _error_details(header: str) -> pb.Error | None:
    """Decodes the `fulcrum.v1.Error` in field 3 of a `google.rpc.Status`."""
    details = pb.Error()
    with contextlib.suppress(ValueError, DecodeError):
        fields: Any = UnknownFieldSet(empty_pb2.Empty.FromString(base64.b64decode(header + "==")))
        for field in fields:
            if field.field_number == 3 and any_pb2.Any.FromString(field.data).Unpack(details):
                return details
    return None

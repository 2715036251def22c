"""gRPC calls to one router. Each call is one attempt.

An attempt fails with `UnavailableError` if it was certainly not sent, and with `UnknownOutcomeError` if its response
is lost. Each call has its own task, because grpclib reports a failure by cancelling the task that waits for it.
"""

import asyncio
import contextlib
import math
import os
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

import grpclib.client
from google.protobuf import any_pb2, empty_pb2
from google.protobuf.message import Message
from google.protobuf.unknown_fields import UnknownFieldSet
from grpclib.config import Configuration
from grpclib.const import Cardinality, Status
from grpclib.encoding.base import StatusDetailsCodecBase
from grpclib.encoding.proto import ProtoCodec
from grpclib.protocol import H2Protocol

from fulcrum._config import Config
from fulcrum._pipeline import Pipeline
from fulcrum._runtime import now, spawn
from fulcrum.errors import FulcrumError, InvalidError, UnavailableError, UnknownOutcomeError, from_wire
from fulcrum.v1 import admin_pb2 as admin
from fulcrum.v1 import kv_pb2 as kv
from fulcrum.v1 import transactions_pb2 as txn
from fulcrum.v1 import types_pb2 as pb

R = TypeVar("R", bound=Message)

CONNECT_TIMEOUT, PING_EVERY, PING_TIMEOUT = 2.0, 1.0, 2.0
# A larger request gets its own gRPC call, so that it does not delay others.
PIPELINED_BYTES_MAX = 64 << 10
NOT_APPLIED = (Status.INVALID_ARGUMENT, Status.UNIMPLEMENTED, Status.PERMISSION_DENIED, Status.UNAUTHENTICATED)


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


class _ErrorDetails(StatusDetailsCodecBase):
    def encode(self, status: Status, message: str | None, details: Any) -> bytes:
        raise NotImplementedError

    def decode(self, status: Status, message: str | None, data: bytes) -> pb.Error | None:
        """Finds the `fulcrum.v1.Error` in field 3 of a `google.rpc.Status`."""
        details = pb.Error()
        fields: Any = UnknownFieldSet(empty_pb2.Empty.FromString(data))
        for field in fields:
            if field.field_number == 3 and any_pb2.Any.FromString(field.data).Unpack(details):
                return details
        return None


class _Channel(grpclib.client.Channel):
    def __del__(self) -> None:
        """grpclib would log an error for each client that is open when the process ends. `Core` closes channels."""


class Router:
    def __init__(self, host: str, port: int, config: Config) -> None:
        self.address = f"{host}:{port}"
        self._config = config
        self._pipelines: dict[Method[Any], Pipeline] = {}
        self._connection: H2Protocol | None = None
        settings = Configuration(
            _keepalive_time=PING_EVERY,
            _keepalive_timeout=PING_TIMEOUT,
            _http2_max_pings_without_data=0,
            _http2_min_sent_ping_interval_without_data=PING_EVERY / 2,
            # A slow reader of one stream must not use up the window of the whole connection.
            http2_connection_window_size=2**31 - 1,
            ssl_target_name_override=config.server_name,
        )
        self._channel = _Channel(
            host, port, ssl=config.tls, config=settings, codec=ProtoCodec(), status_details_codec=_ErrorDetails()
        )

    async def call(self, method: Method[R], request: Message, deadline: float) -> R:
        if not method.pipeline or (size := request.ByteSize()) > PIPELINED_BYTES_MAX:
            return await asyncio.create_task(self._call_alone(method, request, deadline))
        stream, request_field, response_field = method.pipeline
        answer = await self._pipeline(stream).call(request_field, request, size, deadline)
        if not answer.HasField(response_field):
            raise from_wire(answer.error)
        response: R = getattr(answer, response_field)
        return response

    async def _call_alone(self, method: Method[R], request: Message, deadline: float) -> R:
        async with self.open(method, deadline) as stream:
            await stream.send_message(request, end=True)
            response = await stream.recv_message()
        if response is None:
            raise self.lost("the response is empty")
        return response

    def _pipeline(self, method: Method[Any]) -> Pipeline:
        pipeline, token = self._pipelines.get(method), self._config.token()
        # A stream keeps the rights of the token that opened it.
        if pipeline is None or not pipeline.is_open or pipeline.token != token:
            if pipeline:
                pipeline.retire()
            pipeline = self._pipelines[method] = Pipeline(self, method, token)
        return pipeline

    @contextlib.asynccontextmanager
    async def open(self, method: Method[R], deadline: float | None) -> AsyncIterator[grpclib.client.Stream[Any, R]]:
        """Starts a gRPC call, and converts its errors."""
        await self._connect(deadline or math.inf)
        token = self._config.token().strip()
        call = self._channel.request(
            f"/fulcrum.v1.{method.name}",
            Cardinality.STREAM_STREAM,
            Message,
            method.response,
            timeout=None if deadline is None else min(max(deadline - now(), 0.001), 86400),
            metadata={"authorization": f"Bearer {token}"} if token else None,
        )
        try:
            async with call:
                await call.send_request()
                yield call
        except grpclib.GRPCError as error:
            if error.details:
                raise from_wire(error.details) from None
            reason = f"{error.status.name}: {error.message}"
            raise (InvalidError(reason) if error.status in NOT_APPLIED else self.lost(reason)) from None
        except FulcrumError:
            raise
        except Exception as error:
            raise self.lost(str(error) or type(error).__name__) from error

    async def _connect(self, deadline: float) -> None:
        if self._connection and not self._connection.connection.is_closing():
            return
        try:
            async with asyncio.timeout(min(deadline - now(), CONNECT_TIMEOUT)):
                connection = await self._channel.__connect__()
        except OSError as error:
            reason = f"cannot reach the router {self.address} ({str(error) or 'timed out'}); nothing was applied"
            advice = "check the address and the TLS settings, or start a local cluster with `fulcrum dev`"
            raise UnavailableError(f"{reason}; {advice}") from error
        if connection is not self._connection:
            self._connection = connection
            _end_calls_when_closed(connection)

    def lost(self, reason: str) -> UnknownOutcomeError:
        return UnknownOutcomeError(f"no response from the router {self.address} ({reason})")

    def close(self) -> None:
        for pipeline in self._pipelines.values():
            pipeline.retire()
        self._channel.close()


def _end_calls_when_closed(connection: H2Protocol) -> None:
    """After an unanswered ping, grpclib waits for unsent bytes and the end of TLS before it ends the calls."""
    if connection.connection.is_closing():
        connection.processor.close("the connection was closed, or a ping was not answered")
    else:
        asyncio.get_running_loop().call_later(PING_EVERY / 2, _end_calls_when_closed, connection)


class Stream(Generic[R]):
    """A call with many responses. Closing it cancels the call."""

    def __init__(self, router: Router, method: Method[R], request: Message, deadline: float | None = None) -> None:
        self.router = router
        self._pid = os.getpid()
        self._responses: asyncio.Queue[R | FulcrumError] = asyncio.Queue(1)
        self._task = spawn(self._receive(method, request, deadline))

    async def _receive(self, method: Method[R], request: Message, deadline: float | None) -> None:
        try:
            async with self.router.open(method, deadline) as stream:
                await stream.send_message(request, end=True)
                async for response in stream:
                    await self._responses.put(response)
            raise self.router.lost("the stream has ended")
        except FulcrumError as error:
            await self._responses.put(error)

    async def poll(self, deadline: float) -> R | None:
        """Returns the next response, or `None` at the deadline. The end of the call is an error."""
        if self._pid != os.getpid() or (self._task.done() and self._responses.empty()):
            raise self.router.lost("the stream was closed, or belongs to the parent process")
        try:
            async with asyncio.timeout(None if deadline == math.inf else deadline - now()):
                response = await self._responses.get()
        except TimeoutError:
            return None
        if isinstance(response, FulcrumError):
            raise response
        return response

    def close(self) -> None:
        """Can be called from any thread."""
        if self._pid == os.getpid() and not self._task.get_loop().is_closed():
            self._task.get_loop().call_soon_threadsafe(self._task.cancel)

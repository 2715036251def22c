"""Scripted gRPC servers that take the place of the routers."""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator
from typing import Any, NamedTuple

import grpclib.server
from google.protobuf import any_pb2
from grpclib.const import Cardinality, Handler
from hyperframe.frame import GoAwayFrame

import fulcrum
from fulcrum._connection import STATUS_DETAILS_FIELD, _ErrorDetails
from fulcrum.v1 import admin_pb2 as admin, kv_pb2 as kv, transactions_pb2 as txn, types_pb2 as pb

BUSY = {"error": {"code": "OVERLOADED", "action": pb.ERROR_ACTION_RETRY}}
STOPPED = {"error": {"code": "STOPPED", "action": pb.ERROR_ACTION_RETRY}}
UNKNOWN = {"error": {"code": "UNKNOWN", "action": pb.ERROR_ACTION_CHECK_OUTCOME}}
EXPIRED = {"error": {"code": "OUTCOME_EXPIRED", "action": pb.ERROR_ACTION_FIX_REQUEST}}
ABORTED = {"error": {"code": "ABORTED", "action": pb.ERROR_ACTION_RESTART_TRANSACTION}}
REJECTED = {"error": {"code": "UNAUTHENTICATED", "action": pb.ERROR_ACTION_FIX_REQUEST}}
RECONNECT = {"error": {"code": "RECONNECT", "action": pb.ERROR_ACTION_RETRY}}
GOT = {"get": kv.GetResponse()}
APPLIED = {"outcome": {"applied": {"version": 1}}}
WRITTEN = {"write": APPLIED}
READ = {"read": {"observed": [txn.Observed()]}}
COMMITTED = {"commit": txn.CommitResponse(committed={})}
LOST = "ends the stream"
RETIRED = "ends the stream with RECONNECT"
DRAINED = "sends GOAWAY, answers WRITTEN, ends the stream with RECONNECT, and resets it"
REFUSED = "sends a GOAWAY that excludes the stream"
SILENT = "sends nothing"


class ErrorEncoder(_ErrorDetails):
    def encode(self, status: Any, message: str | None, details: Any) -> bytes:
        packed = any_pb2.Any()
        packed.Pack(details)
        return bytes([STATUS_DETAILS_FIELD << 3 | 2, packed.ByteSize()]) + packed.SerializeToString()


class Arrival(NamedTuple):
    router: int
    connection: Any
    key: tuple[int, int]
    """The client id and sequence number of a put."""


class Routers:
    """Gives each request the next response of a script, and records its history."""

    def __init__(self, script: tuple[Any, ...]) -> None:
        self._script = iter(script)
        self.histories: list[Any] = []
        self.batches: list[kv.BatchGetRequest] = []
        self.scans: list[kv.ScanRequest] = []
        """The scans that have opened a stream."""
        self.watches: list[kv.WatchRequest] = []
        self.mirror_calls: asyncio.Queue[kv.MirrorRequest] = asyncio.Queue()
        self.mirror_responses: asyncio.Queue[Any] = asyncio.Queue()
        """A call of a mirror waits for one of these, instead of the script."""
        self.gets: list[kv.GetRequest] = []
        self.snapshot_calls: list[str] = []
        """Each renewal and release, such as `keep TOKEN` and `end TOKEN`."""
        self.ports: list[int] = []
        self.arrivals: list[Arrival] = []
        self.id_requests: list[Arrival] = []
        self.id_fields: dict[str, Any] = {}
        """Further fields of each `OpenSessionResponse`."""

    def _arrival(self, stream: Any, key: pb.IdempotencyKey) -> Arrival:
        port = stream.peer._transport.get_extra_info("sockname")[1]
        return Arrival(self.ports.index(port), stream._stream.connection, (key.client, key.sequence))

    def states(self) -> list[int | None]:
        return [history and history.state for history in self.histories]

    def __mapping__(self) -> dict[str, Handler]:
        methods = {
            "Kv/Pipeline": (self._pipeline, kv.PipelineRequest, kv.PipelineResponse),
            "Transactions/Pipeline": (self._pipeline, txn.TransactionPipelineRequest, txn.TransactionPipelineResponse),
            "Transactions/GetOutcome": (self._single, txn.TransactionOutcomeRequest, txn.TransactionOutcomeResponse),
            "Kv/Scan": (self._single, kv.ScanRequest, kv.ScanPage),
            "Kv/DeleteRange": (self._single, kv.DeleteRangeRequest, kv.DeleteRangeProgress),
            "Kv/Watch": (self._single, kv.WatchRequest, kv.WatchResponse),
            "Kv/Put": (self._single, kv.PutRequest, kv.WriteResponse),
            "Kv/Mirror": (self._mirror, kv.MirrorRequest, kv.MirrorResponse),
            "Kv/KeepSnapshot": (self._snapshot, kv.KeepSnapshotRequest, kv.KeepSnapshotResponse),
            "Kv/EndSnapshot": (self._snapshot, kv.EndSnapshotRequest, kv.EndSnapshotResponse),
            "Kv/OpenSession": (self._unscripted, kv.OpenSessionRequest, kv.OpenSessionResponse),
            "Admin/GetKeyspace": (self._unscripted, admin.GetKeyspaceRequest, admin.Keyspace),
        }
        return {
            f"/fulcrum.v1.{name}": Handler(serve, Cardinality.STREAM_STREAM, request, response)
            for name, (serve, request, response) in methods.items()
        }

    async def _pipeline(self, stream: Any) -> None:
        await stream.send_initial_metadata()
        async for message in stream:
            for call in message.ops if isinstance(message, kv.PipelineRequest) else message.calls:
                self.histories.append(call.history if call.HasField("history") else None)
                if isinstance(call, kv.PipelineOp):
                    self.arrivals.append(self._arrival(stream, call.put.idempotency))
                    if call.HasField("batch_get"):
                        self.batches.append(call.batch_get)
                    if call.HasField("get"):
                        self.gets.append(call.get)
                answer = next(self._script)
                if answer in (DRAINED, REFUSED):
                    last_stream_id = stream._stream.id if answer == DRAINED else 0
                    stream.peer._transport.write(GoAwayFrame(last_stream_id=last_stream_id).serialize())
                if answer == DRAINED:
                    await stream.send_message(stream._send_type(answers=[{"id": call.id, **WRITTEN}]))
                if answer in (DRAINED, RETIRED):
                    details: Any = RECONNECT["error"]
                    raise grpclib.GRPCError(grpclib.Status.UNAVAILABLE, "scripted", pb.Error(**details))
                if answer == LOST:
                    return
                if answer not in (SILENT, REFUSED):
                    await stream.send_message(stream._send_type(answers=[{"id": call.id, **answer}]))

    async def _single(self, stream: Any) -> None:
        if isinstance(request := await stream.recv_message(), kv.ScanRequest):
            self.scans.append(request)
        if isinstance(request, kv.WatchRequest):
            self.watches.append(request)
        header = stream.metadata.get("fulcrum-call-bin")
        self.histories.append(header and pb.CallHistory.FromString(header))
        for response in next(self._script):
            if response == SILENT:
                await asyncio.Event().wait()
            if "error" in response:
                raise grpclib.GRPCError(grpclib.Status.UNAVAILABLE, "scripted", pb.Error(**response["error"]))
            await stream.send_message(stream._send_type(**response))

    async def _mirror(self, stream: Any) -> None:
        self.mirror_calls.put_nowait(await stream.recv_message())
        response = await self.mirror_responses.get()
        if "error" in response:
            raise grpclib.GRPCError(grpclib.Status.UNAVAILABLE, "scripted", pb.Error(**response["error"]))
        await stream.send_message(kv.MirrorResponse(**response))

    async def _snapshot(self, stream: Any) -> None:
        """Fails each call, which the client must ignore."""
        request = await stream.recv_message()
        verb = "keep" if isinstance(request, kv.KeepSnapshotRequest) else "end"
        self.snapshot_calls.append(f"{verb} {request.snapshot.decode()}")
        raise grpclib.GRPCError(grpclib.Status.INVALID_ARGUMENT, "scripted")

    async def _unscripted(self, stream: Any) -> None:
        if isinstance(await stream.recv_message(), kv.OpenSessionRequest):
            self.id_requests.append(self._arrival(stream, pb.IdempotencyKey()))
            await stream.send_message(kv.OpenSessionResponse(client=len(self.id_requests), **self.id_fields))
        else:
            await stream.send_message(admin.Keyspace(options={"mode": pb.MODE_SYNC}, may_repeat_puts=True))


@contextlib.asynccontextmanager
async def scripted(*script: Any, listed: str = "{0},{1}") -> AsyncIterator[tuple[Any, Routers]]:
    routers = Routers(script)
    addresses = []
    async with contextlib.AsyncExitStack() as stack:
        for _ in range(2):
            listener = socket.create_server(("127.0.0.1", 0))
            addresses.append(f"127.0.0.1:{listener.getsockname()[1]}")
            routers.ports.append(listener.getsockname()[1])
            server = grpclib.server.Server([routers], status_details_codec=ErrorEncoder())
            await server.start(sock=listener)
            stack.callback(server.close)
        yield await stack.enter_async_context(fulcrum.aio.connect(listed.format(*addresses), timeout=30)), routers

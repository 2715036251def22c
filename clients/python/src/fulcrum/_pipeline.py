"""Sends concurrent calls in shared messages, on one stream per service and router."""

import asyncio
import contextlib
from typing import Any, Self, cast

from google.protobuf.message import Message

from fulcrum._client_id import ClientId
from fulcrum._connection import Connection
from fulcrum._direct import IS_SUPPORTED, DirectConnection
from fulcrum._endpoint import CONNECT_EVERY, Call, Endpoint
from fulcrum._pipeline_stream import Answer, PipelineMethod, PipelineStream, UnsentCall
from fulcrum._runtime import cancel, detach, now, spawn
from fulcrum._settings import Address, Credentials
from fulcrum._threads import in_thread
from fulcrum._wire import BATCH_MAX, OPEN_SESSION, Method, R, error_of
from fulcrum.errors import FulcrumError, UnavailableError, UnknownOutcomeError
from fulcrum.v1 import kv_pb2 as kv
from fulcrum.v1.types_pb2 import CallHistory

# A larger request gets its own gRPC call, so that it does not delay others.
PIPELINED_BYTES_MAX = 64 << 10
# With this size, a message of batches stays below the router's limit for decoded lists.
MESSAGE_BYTES_MAX = 256 << 10
# A direct connection opens after this many synchronous calls without one, so a short program never pays for it.
DIRECT_AFTER_CALLS = 16


class Router(Endpoint):
    """The connections to one router, with their pipelines and client id. A `with` block keeps them open."""

    def __init__(self, index: int, address: Address, credentials: Credentials) -> None:
        super().__init__(address, credentials)
        self.index = index
        """The position in the client's list of addresses."""
        self.users = 1
        """The running `with` blocks, and 1 until the client leaves these connections."""
        self.is_left = False
        self.client_id: ClientId | None = None
        self._id_connection: Connection | None = None
        self._pipelines: dict[PipelineMethod, Pipeline] = {}
        self._loop = asyncio.get_running_loop()
        self._direct: DirectConnection | None = None
        self._direct_task: asyncio.Future[None] | None = None
        self._calls_without_direct = 0

    def __enter__(self) -> Self:
        self.users += 1
        return self

    def __exit__(self, *_: object) -> None:
        self.users -= 1
        if not self.users:
            self.close()

    def leave(self) -> None:
        """Closes the connections after their last call."""
        self.is_left = True
        self.__exit__()

    def usable_id(self) -> ClientId | None:
        """An id ends with its connection. Copies of a process would otherwise share it."""
        return self.client_id if self._id_connection and self._id_connection.accepts_calls() else None

    async def fetch_id(self, deadline: float) -> ClientId:
        issued = await self.call(OPEN_SESSION, kv.OpenSessionRequest(), deadline, None)
        self.client_id = ClientId(issued)
        self._id_connection = next(filter(Connection.accepts_calls, self._connections), None)
        return self.client_id

    def open_pipelines_of(self, other: Router) -> None:
        """Saves the first calls the round trip that opens a pipeline."""
        self._pipelines = {method: Pipeline(self, method) for method in other._pipelines}

    async def call(self, method: Method[R], request: Message, deadline: float, history: CallHistory | None) -> R:
        """Makes one attempt of a call."""
        size = request.ByteSize() if method.pipeline else 0
        if not method.pipeline or size > PIPELINED_BYTES_MAX:
            async with contextlib.aclosing(self.responses(method, request, deadline, history)) as responses:
                return await spawn(anext(responses))

        pipeline = self._pipelines.get(method.pipeline)
        if pipeline is None or not pipeline.accepts_calls():
            pipeline = Pipeline(self, method.pipeline)
            self._pipelines[method.pipeline] = pipeline

        return cast(R, self._response(await pipeline.call(method.field, request, size, deadline, history), pipeline))

    def call_directly(
        self, method: Method[R], request: Message, deadline: float, history: CallHistory | None
    ) -> R | None:
        """Makes one attempt of a call in the caller's thread. After `None`, nothing was sent, and `call` must do it."""
        if not (method.pipeline and IS_SUPPORTED):
            return None
        if direct := self._direct:
            answered = direct.call(method.pipeline, method.field, request, deadline, history)
            return cast(R, self._response(*answered)) if answered else None

        self._calls_without_direct += 1
        if self._calls_without_direct >= DIRECT_AFTER_CALLS:
            self._calls_without_direct = 0
            self._loop.call_soon_threadsafe(self._open_direct)
        return None

    def _open_direct(self) -> None:
        main = next(filter(Connection.accepts_calls, self._connections), None)
        if main and (not self._direct_task or self._direct_task.done()):
            self._direct_task = detach(self._keep_direct(main))

    async def _keep_direct(self, main: Connection) -> None:
        """Calls use the event loop while a direct connection is missing, so its failure needs no report."""
        if self.is_left:
            return
        try:
            with contextlib.suppress(OSError), self:
                self._direct = DirectConnection(self, main, await in_thread(main.connect_again, self.credentials))
                await self._direct.keep_open(lambda: not self.is_left)
        finally:
            self._direct = None
        await asyncio.sleep(CONNECT_EVERY)

    def _response(self, answer: Answer, pipeline: PipelineStream) -> Any:
        field = answer.WhichOneof("answer")
        if field is None or field == "error":
            if answer.error.code == "RECONNECT":
                pipeline.retire()
            raise self.unless_token_changed(error_of(answer.error), pipeline.token)
        return getattr(answer, field)

    def close(self) -> None:
        if self._direct_task:
            cancel(self._direct_task)
        for pipeline in self._pipelines.values():
            cancel(pipeline.reader)
        super().close()


class Pipeline(PipelineStream):
    """One stream. Each unsent call has a caller that waits for it, and leaves the queue at its deadline.

    A retired stream completes its calls and ends. A new stream takes the later calls.
    """

    def __init__(self, endpoint: Endpoint, method: PipelineMethod) -> None:
        super().__init__(method, endpoint.credentials)
        self._is_open = True
        self._endpoint = endpoint
        self._loop = asyncio.get_running_loop()

        self._unsent: dict[int, UnsentCall] = {}
        self._has_unsent = asyncio.Event()
        self._callers: dict[int, asyncio.Future[Any]] = {}
        self._writer: asyncio.Future[None] | None = None
        self.reader = detach(self._read())

    def accepts_calls(self) -> bool:
        return super().accepts_calls() and self._is_open

    def retire(self) -> None:
        super().retire()
        self._has_unsent.set()

    async def call(self, field: str, request: Message, size: int, deadline: float, history: CallHistory | None) -> Any:
        call = self.new_call(field, request, size, deadline, history)
        call_id = call.id
        self._unsent[call_id] = call
        self._has_unsent.set()

        answer = self._loop.create_future()
        self._callers[call_id] = answer
        timer = self._loop.call_later(deadline - now(), self._fail, call_id)
        try:
            return await answer
        finally:
            timer.cancel()
            self._unsent.pop(call_id, None)
            del self._callers[call_id]

    async def _read(self) -> None:
        def start_writing(call: Call) -> None:
            self._writer = spawn(self._write(call))

        failure = None
        method: Method[Any] = self.method
        try:
            async for message in self._endpoint.responses(method, start_writing):
                for answer in message.answers:
                    if (caller := self._callers.get(answer.id)) and not caller.done():
                        caller.set_result(answer)
        except FulcrumError as error:
            failure = error
        finally:
            self._is_open = False
            if not self._loop.is_closed():
                if self._writer:
                    self._writer.cancel()
                for call_id in self._callers:
                    self._fail(call_id, failure)

    async def _write(self, call: Call) -> None:
        try:
            while await self._has_unsent.wait():
                self._has_unsent.clear()
                while self._unsent:
                    await call.send_message(self._take_message())
                if self._is_retired:
                    return await call.end()
        except Exception:
            # If the router has ended the stream, its last answers and its status are still to be read.
            if call._stream.trailers is None:
                self.reader.cancel()

    def _take_message(self) -> Message:
        message = self.new_message()
        total_size = 0

        for call_id in list(self._unsent)[:BATCH_MAX]:
            call = self._unsent.pop(call_id)
            if not self._callers[call_id].done():
                call.add_to(message)

            total_size += call.size
            if total_size > MESSAGE_BYTES_MAX:
                break
        return message

    def _fail(self, call_id: int, failure: FulcrumError | None = None) -> None:
        caller = self._callers[call_id]
        if caller.done():
            return
        failure = failure or self._endpoint.lost("timed out" if self._is_open else "the stream was closed")

        # Only `RECONNECT` shows that the unanswered calls of a stream were not applied.
        if failure.code == "RECONNECT":
            caller.set_exception(self._endpoint.retired())
        elif call_id not in self._unsent:
            caller.set_exception(UnknownOutcomeError(str(failure)))
        elif failure.nothing_applied and not self._writer:
            # The stream never opened. Each caller gets its own copy of the reason.
            caller.set_exception(type(failure)(str(failure), **vars(failure)))
        else:
            caller.set_exception(UnavailableError(f"{failure}; the request was not sent; retry it"))

"""Sends the concurrent calls of an asyncio client in shared messages, on one stream per service and router."""

import asyncio
import contextlib
import math
from typing import Any

from google.protobuf.message import Message

from fulcrum._config import Config
from fulcrum._router import CONNECT_TIMEOUT, KV_PIPELINE, Method, R, Router, Stream, milliseconds_until
from fulcrum._runtime import Runtime, now
from fulcrum.errors import AuthError, FulcrumError, UnavailableError, UnknownOutcomeError, from_wire
from fulcrum.v1 import kv_pb2 as kv
from fulcrum.v1 import transactions_pb2 as txn

# A larger request gets its own connection, so that it does not delay others.
REQUEST_BYTES_MAX = 64 << 10
# Limits of the calls in flight per router. Further calls wait. A message may contain 1,024 calls.
PIPELINED_CALLS_MAX, OTHER_CALLS_MAX = 1024, 32
MESSAGE_BYTES_MAX = 1 << 20
UNSENT_BYTES_MAX = 8 << 20


class PipelinedRouter(Router):
    def __init__(self, host: str, port: int, config: Config, runtime: Runtime) -> None:
        super().__init__(host, port, config, runtime)
        self._pipelines: dict[Method[Any], Pipeline] = {}
        self._pipelined_calls = asyncio.Semaphore(PIPELINED_CALLS_MAX)
        self._other_calls = asyncio.Semaphore(OTHER_CALLS_MAX)

    async def call(self, method: Method[R], request: Message, deadline: float) -> R:
        size = request.ByteSize()
        route = method.pipeline if size <= REQUEST_BYTES_MAX else None
        slots = self._pipelined_calls if route else self._other_calls
        await _acquire(slots, deadline)
        try:
            if not route:
                return await super().call(method, request, deadline)
            stream, request_field, response_field = route
            answer = await self._pipeline(stream).call(request_field, request, size, deadline)
        finally:
            slots.release()
        if not answer.HasField(response_field):
            raise from_wire(answer.error)
        response: R = getattr(answer, response_field)
        return response

    def _pipeline(self, method: Method[Any]) -> "Pipeline":
        pipeline, token = self._pipelines.get(method), self._config.token()
        # A stream keeps the rights of the token that opened it.
        if pipeline is None or not pipeline.is_open or pipeline.token != token:
            if pipeline:
                pipeline.retire()
            pipeline = self._pipelines[method] = Pipeline(self, method, token)
        return pipeline

    def close(self) -> None:
        super().close()
        for pipeline in self._pipelines.values():
            pipeline.retire()


async def _acquire(slots: asyncio.Semaphore, deadline: float) -> None:
    if not slots.locked():
        await slots.acquire()
        return
    try:
        async with asyncio.timeout(deadline - now()):
            await slots.acquire()
    except TimeoutError:
        reason = "too many calls are in flight; the request was not sent; make fewer concurrent calls"
        raise UnavailableError(reason, "OVERLOADED") from None


class Pipeline:
    """One stream. The calls of one iteration of the event loop share a message."""

    def __init__(self, router: Router, method: Method[Any], token: str) -> None:
        self.token = token
        self.is_open = True
        self._router, self._method = router, method
        self._loop = asyncio.get_running_loop()
        self._stream: Stream[Any] | None = None
        self._last_id = 0
        self._queued: dict[int, tuple[str, Message, int, float]] = {}
        self._callers: dict[int, asyncio.Future[Any]] = {}
        self._reader = self._loop.create_task(self._read())

    async def call(self, field: str, request: Message, size: int, deadline: float) -> Any:
        self._last_id = call_id = self._last_id + 1
        if not self._queued:
            self._loop.call_soon(self._flush)
        self._queued[call_id] = (field, request, size, deadline)
        answer = self._callers[call_id] = self._loop.create_future()
        timer = self._loop.call_later(deadline - now(), self._fail, call_id)
        try:
            return await answer
        finally:
            timer.cancel()
            self._queued.pop(call_id, None)
            del self._callers[call_id]
            if not self.is_open:
                self.retire()

    def retire(self) -> None:
        """Ends the stream as soon as no call waits for it."""
        self.is_open = False
        if not self._callers and not self._loop.is_closed():
            self._reader.cancel()

    def _flush(self) -> None:
        """Sends the queued calls. They stay queued until the router has accepted the stream and reads it."""
        while self._queued and self._stream and len(self._stream.connection.unsent) < UNSENT_BYTES_MAX:
            message: Any = kv.PipelineRequest() if self._method is KV_PIPELINE else txn.TransactionPipelineRequest()
            add = (message.ops if self._method is KV_PIPELINE else message.calls).add
            total = 0
            for call_id in list(self._queued):
                field, request, size, deadline = self._queued.pop(call_id)
                if not self._callers[call_id].done():
                    add(id=call_id, deadline_ms=milliseconds_until(deadline), **{field: request})
                    total += size
                if total > MESSAGE_BYTES_MAX:
                    break
            self._stream.write(message)

    async def _read(self) -> None:
        failure: FulcrumError = self._router.lost("the stream was closed")
        try:
            with await self._router.open(self._method, None, None) as stream:
                await stream.await_accept(now() + CONNECT_TIMEOUT)
                self._stream = stream
                while True:
                    self._flush()
                    for answer in (await stream.read(math.inf)).answers:
                        with contextlib.suppress(KeyError, asyncio.InvalidStateError):
                            self._callers[answer.id].set_result(answer)
        except FulcrumError as error:
            failure = error
        finally:
            self.is_open, self._stream = False, None
            for call_id in self._callers:
                self._fail(call_id, failure)

    def _fail(self, call_id: int, failure: FulcrumError | None = None) -> None:
        caller = self._callers[call_id]
        if caller.done():
            return
        failure = failure or self._router.lost("timed out")
        # The status of a stream does not show which of the calls that were sent have been applied.
        if call_id not in self._queued:
            caller.set_exception(UnknownOutcomeError(str(failure)))
        elif isinstance(failure, AuthError | UnavailableError):
            caller.set_exception(type(failure)(str(failure), failure.code))
        else:
            caller.set_exception(UnavailableError(f"{failure}; the request was not sent; retry it"))

"""Sends concurrent calls in shared messages, on one stream per service and router."""

import asyncio
from typing import TYPE_CHECKING, Any

from google.protobuf.message import Message

from fulcrum._runtime import now, spawn
from fulcrum.errors import AuthError, FulcrumError, UnavailableError, UnknownOutcomeError
from fulcrum.v1 import kv_pb2 as kv
from fulcrum.v1 import transactions_pb2 as txn

if TYPE_CHECKING:
    from fulcrum._router import Method, Router

MESSAGE_CALLS_MAX, MESSAGE_BYTES_MAX = 1024, 1 << 20


class Pipeline:
    """One stream. Each queued call has a caller that waits for it, and leaves the queue at its deadline."""

    def __init__(self, router: "Router", method: "Method[Any]", token: str) -> None:
        self.token = token
        self.is_open = True
        self._router, self._method = router, method
        self._loop = asyncio.get_running_loop()
        self._last_id = 0
        self._queued: dict[int, tuple[str, Message, int, float]] = {}
        self._has_queued = asyncio.Event()
        self._callers: dict[int, asyncio.Future[Any]] = {}
        self._reader = spawn(self._read())

    async def call(self, field: str, request: Message, size: int, deadline: float) -> Any:
        self._last_id = call_id = self._last_id + 1
        self._queued[call_id] = (field, request, size, deadline)
        self._has_queued.set()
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
        if not self._callers:
            self._reader.cancel()

    async def _read(self) -> None:
        failure: FulcrumError = self._router.lost("the stream was closed")
        try:
            async with self._router.open(self._method, None) as stream:
                # Nothing is sent before the router has accepted the stream and its token.
                await stream.recv_initial_metadata()
                writer = spawn(self._write(stream))
                try:
                    async for message in stream:
                        for answer in message.answers:
                            if (caller := self._callers.get(answer.id)) and not caller.done():
                                caller.set_result(answer)
                    raise failure
                finally:
                    writer.cancel()
        except FulcrumError as error:
            failure = error
        finally:
            self.is_open = False
            for call_id in self._callers:
                self._fail(call_id, failure)

    async def _write(self, stream: Any) -> None:
        try:
            while await self._has_queued.wait():
                self._has_queued.clear()
                while self._queued:
                    await stream.send_message(self._take_message())
        except Exception:
            self._reader.cancel()

    def _take_message(self) -> Any:
        is_kv = self._method.response is kv.PipelineResponse
        message: Any = kv.PipelineRequest() if is_kv else txn.TransactionPipelineRequest()
        add, total, sent = (message.ops if is_kv else message.calls).add, 0, now()
        for call_id in list(self._queued)[:MESSAGE_CALLS_MAX]:
            field, request, size, deadline = self._queued.pop(call_id)
            if not self._callers[call_id].done():
                # 0 would select the router's default. The router allows at most 60 s.
                add(id=call_id, deadline_ms=max(int(min(deadline - sent, 60) * 1000), 1), **{field: request})
                total += size
            if total > MESSAGE_BYTES_MAX:
                break
        return message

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

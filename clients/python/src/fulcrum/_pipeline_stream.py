"""The messages and limits of a pipeline's stream, on the event loop and on a direct connection."""

from dataclasses import dataclass

from google.protobuf.message import Message

from fulcrum._runtime import current_trace, now
from fulcrum._settings import Credentials
from fulcrum._wire import CALL_BYTES_MAX, KV_PIPELINE, Method
from fulcrum.v1 import kv_pb2 as kv, transactions_pb2 as txn
from fulcrum.v1.types_pb2 import CallHistory

# The longest deadline that a router allows, in seconds.
DEADLINE_MAX = 60
# The id, deadline, trace and framing of a call need at most this many bytes.
CALL_OVERHEAD_BYTES = 64
# Seconds between two checks whether the token has changed.
TOKEN_CHECK_EVERY = 1.0

PipelineMethod = Method[kv.PipelineResponse] | Method[txn.TransactionPipelineResponse]
PipelineRequest = kv.PipelineRequest | txn.TransactionPipelineRequest
Answer = kv.PipelineAnswer | txn.TransactionAnswer


@dataclass(slots=True)
class UnsentCall:
    id: int
    field: str
    """The field of the request in a message of the pipeline."""
    request: Message
    size: int
    deadline: float
    trace: bytes
    history: CallHistory | None

    def add_to(self, message: PipelineRequest) -> None:
        sent = message.ops.add() if isinstance(message, kv.PipelineRequest) else message.calls.add()
        sent.id = self.id
        # 0 would select the router's default.
        sent.deadline_ms = max(int(min(self.deadline - now(), DEADLINE_MAX) * 1000), 1)
        getattr(sent, self.field).CopyFrom(self.request)
        if self.trace:
            sent.trace = self.trace
        if self.history is not None:
            sent.history.CopyFrom(self.history)


class PipelineStream:
    """A stream keeps the token that opened it. It retires when that changes, and before a proxy's limit of bytes."""

    def __init__(self, method: PipelineMethod, credentials: Credentials) -> None:
        self.method = method
        self.token = credentials.token()
        self._credentials = credentials
        self._token_checked_at = now()
        self._bytes_left = CALL_BYTES_MAX
        self._is_retired = False
        self._last_id = 0

    def accepts_calls(self) -> bool:
        if self.token and now() >= self._token_checked_at + TOKEN_CHECK_EVERY:
            self._token_checked_at = now()
            self._is_retired |= self._credentials.token() != self.token

        if self._is_retired or self._bytes_left <= 0:
            self.retire()
        return not self._is_retired

    def retire(self) -> None:
        self._is_retired = True

    def new_call(
        self, field: str, request: Message, size: int, deadline: float, history: CallHistory | None
    ) -> UnsentCall:
        if history is not None:
            size += history.ByteSize()
        self._last_id += 1
        self._bytes_left -= size + CALL_OVERHEAD_BYTES
        return UnsentCall(self._last_id, field, request, size, deadline, current_trace(), history)

    def new_message(self) -> PipelineRequest:
        return kv.PipelineRequest() if self.method is KV_PIPELINE else txn.TransactionPipelineRequest()

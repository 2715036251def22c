"""The history of a call. With it, routers count the call once, however many requests it needs."""

import copy

from fulcrum._runtime import now
from fulcrum.v1 import types_pb2 as pb

State = pb.CallHistory.State
NO_RESPONSE = pb.CallHistory.STATE_UNSPECIFIED
ANSWERED = pb.CallHistory.STATE_ANSWERED
FAILED = pb.CallHistory.STATE_FAILED
CONCURRENT = pb.CallHistory.STATE_CONCURRENT
# No router's metrics keep a request that ends with these errors.
UNCOUNTED_CODES = ("STOPPED", "RECONNECT", "UNAUTHENTICATED")


def state_after(error: pb.Error | None) -> State:
    """Routers count an error of the caller as an answer. `None` is an error that no router has sent."""
    if error is None or error.code in UNCOUNTED_CODES:
        return NO_RESPONSE
    return ANSWERED if error.action == pb.ERROR_ACTION_FIX_REQUEST else FAILED


class History:
    """All requests of a call share this object. One at a time holds the state, so that each change counts once."""

    transaction_attempt = 0
    keyspace = ""
    """The keyspace in which a transaction counts."""
    _is_frozen = False

    def __init__(self) -> None:
        self.begun = now()
        self._state = NO_RESPONSE
        self._is_held = False
        self._is_first = True

    def begin_request(self) -> pb.CallHistory | None:
        """Returns what the request carries. The caller passes that to `end_request`, also after a cancellation."""
        state = CONCURRENT if self._is_held else self._state
        self._is_held |= not self._is_frozen
        if self._is_first and not self.transaction_attempt:
            self._is_first = False
            return None

        return pb.CallHistory(
            elapsed_us=int((now() - self.begun) * 1e6),
            state=state,
            transaction_attempt=self.transaction_attempt,
            keyspace=self.keyspace,
        )

    def end_request(self, sent: pb.CallHistory | None, state: State) -> None:
        if not self._is_frozen and (sent is None or sent.state != CONCURRENT):
            self._is_held = False
            self._state = state or self._state

    def keep_failed(self) -> None:
        """A part of a batch has failed for good. Answers to its other parts must not count as a recovery."""
        self._is_held |= self._state == FAILED

    def frozen(self) -> History:
        """Returns a copy whose state never changes. Routers count a lookup only if the transaction has committed."""
        history = copy.copy(self)
        history._is_frozen = True
        return history

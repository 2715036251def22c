"""Retries, the choice of a router, and client ids. Every request goes through this module."""

import asyncio
import math
import os
import random
import sys
from collections import defaultdict
from collections.abc import AsyncGenerator, Awaitable, Callable

from google.protobuf.message import Message

from fulcrum._history import ANSWERED, NO_RESPONSE, History, State, state_after
from fulcrum._pipeline import Router
from fulcrum._runtime import Closing, forget_closed_loops, now, spawn
from fulcrum._session import ClientId, Session
from fulcrum._settings import Address, Credentials
from fulcrum._wire import AWAIT_LOCK, OPEN_SESSION, SCAN, Method, R, Seconds, seconds
from fulcrum.errors import FulcrumError, InvalidError, UnavailableError, UnknownOutcomeError
from fulcrum.v1 import kv_pb2 as kv

FIRST_PAUSE = 0.005
LONGEST_PAUSE = 0.2

# While one caller renews the client id, others use the old one for at most this many seconds.
ID_RENEWAL_GRACE = 5
# The servers have already waited for the missing replicas, or they complete the change themselves.
FINAL_CODES = ("NOT_ENOUGH_REPLICAS", "NO_MAJORITY", "AWAITS_NODES", "NO_QUORUM", "UNFINISHED")
# These errors state the outcome of all attempts, even if an earlier response was lost.
OUTCOME_CODES = ("ABORTED", "NOT_INCREMENTED", "UNFINISHED")
# The router is silent, is stopping, or gets no response from the nodes.
ROUTER_FAILURE_CODES = ("UNKNOWN", "UNREACHABLE", "STOPPED")
# The group is unavailable, at least on this router's side of a partition.
GROUP_UNAVAILABLE_CODES = (
    "DEADLINE_EXCEEDED",
    "WRONG_GROUP",
    "NOT_PRIMARY",
    "CANNOT_SERVE",
    "NOT_READY",
    "FENCED",
    "NOT_ENOUGH_REPLICAS",
    "NO_MAJORITY",
    "AWAITS_NODES",
    "NO_QUORUM",
)
# A timeout counts against a router only if its deadline was at least this many seconds after the last switch. A retry
# in the last moments of a call would otherwise lead back to the faulty router.
TRIAL_TIME = 0.25
# An error this close to the deadline is a timeout. Routers reserve that time for their response.
TIMEOUT_MARGIN = 0.05
# For this long after a router has failed, the errors of an unavailable group do not lead to it.
AVOID_TIME = 30

# The connections of the parent process. Closing them in a child would unregister the parent's sockets.
_inherited: list["LoopState"] = []


def backoff(failures: int) -> float:
    """The pause before the next attempt. It is random, so that clients do not retry together."""
    return min(FIRST_PAUSE * 2.0 ** min(failures - 1, 10), LONGEST_PAUSE) * random.uniform(0.5, 1)


class Retries:
    """The state of one request over all its attempts.

    A write has `may_repeat`, which decides whether to send it again after a lost response. Its outcome is then unknown
    until an attempt succeeds, whatever errors follow. A request has a `history` if routers count its call.
    """

    def __init__(
        self,
        deadline: float,
        may_repeat: Callable[[], Awaitable[bool]] | bool | None = None,
        session: Session | None = None,
        history: History | None = None,
    ) -> None:
        self.history = history
        self._may_repeat = may_repeat
        self._session = session
        self.restart(deadline)

    def restart(self, deadline: float) -> None:
        self.deadline = deadline
        self.is_in_doubt = False
        self._failures = 0
        self._first_cause = ""

    async def after(self, error: FulcrumError) -> None:
        """Pauses before the next attempt, or raises the final error."""
        self._failures += 1
        self._first_cause = self._first_cause or str(error)
        if self._session:
            self._session.observe_error(error)

        is_lost = isinstance(error, UnknownOutcomeError)
        pause = backoff(self._failures)
        self.is_in_doubt |= is_lost and self._may_repeat is not None

        is_transient = (is_lost or isinstance(error, UnavailableError)) and error.code not in FINAL_CODES
        if is_transient and now() + pause < self.deadline:
            await asyncio.sleep(pause)
            is_allowed = not is_lost or await self._may_repeat_after_loss()
            if is_allowed and now() < self.deadline:
                return
        raise self.final(error) from error.__cause__

    async def _may_repeat_after_loss(self) -> bool:
        if callable(self._may_repeat):
            return await self._may_repeat()
        return self._may_repeat is not False

    def final(self, error: FulcrumError) -> FulcrumError:
        """The error for the caller. It states what all attempts together may have applied."""
        if self.is_in_doubt and error.code not in OUTCOME_CODES:
            reason = str(error) if error.code == "UNKNOWN" else f"a response was lost, and a retry failed: {error.code}"
            error = UnknownOutcomeError(f"the request may have been applied ({reason}); check that before a retry")
        elif error.code == "UNKNOWN":
            error = UnavailableError(f"{error}; nothing was applied; retry the request")

        # The last attempt often only runs out of time.
        if isinstance(error, UnavailableError | UnknownOutcomeError) and self._first_cause not in str(error):
            error.args = (f"{error} [first attempt: {self._first_cause}]",)
        return error


class LoopState:
    """The connections and the client id of one event loop. A forked child has other loops than its parent."""

    def __init__(self, addresses: list[Address], credentials: Credentials) -> None:
        self.routers = {address: Router(address, credentials) for address in addresses}
        self.client_id: ClientId | None = None
        self.opening_id: asyncio.Future[None] | None = None
        """Ends with the request for a client id."""
        self._loop = asyncio.get_running_loop()
        self._pid = os.getpid()

    def close(self) -> None:
        """Closes the connections from any thread, and does not wait."""
        if self._pid != os.getpid():
            _inherited.append(self)
            return

        for router in self.routers.values():
            try:
                self._loop.call_soon_threadsafe(router.close)
            except RuntimeError:
                router.close()


class Core:
    """The state that all calls of a client share, in all threads."""

    def __init__(self, addresses: list[Address], credentials: Credentials, timeout: float) -> None:
        self.sessions: defaultdict[str, Session] = defaultdict(Session)
        self._credentials = credentials
        self._timeout = timeout
        self._is_closed = False
        self._loops: dict[asyncio.AbstractEventLoop, LoopState] = {}

        # The client uses the first router until it fails.
        self._addresses = addresses
        self._failed_at = dict.fromkeys(addresses, -math.inf)
        self._switched_at = -math.inf

    def deadline(self, timeout: Seconds = None) -> float:
        return now() + (self._timeout if timeout is None else seconds("timeout", timeout))

    def _state(self) -> LoopState:
        if self._is_closed:
            raise InvalidError("the client is closed; the request was not sent; connect again")
        if state := self._loops.get(asyncio.get_running_loop()):
            return state

        # Some frameworks create a loop for each request.
        for loop in list(self._loops):
            if loop.is_closed() and (ended := self._loops.pop(loop, None)):
                ended.close()
        forget_closed_loops()
        return self._loops.setdefault(asyncio.get_running_loop(), LoopState(self._addresses, self._credentials))

    def _router(self) -> Router:
        return self._state().routers[self._addresses[0]]

    def _switch_if_at_fault(self, router: Router | None, code: str, deadline: float) -> None:
        addresses = self._addresses
        lacked_time = deadline <= now() + TIMEOUT_MARGIN and deadline < self._switched_at + TRIAL_TIME
        # A concurrent call may have switched already.
        if lacked_time or not router or router.target != addresses[0]:
            return

        steps = 0
        if code in ROUTER_FAILURE_CODES:
            self._failed_at[router.target] = now()
            steps = 1
        elif code in GROUP_UNAVAILABLE_CODES:
            usable = (n for n in range(1, len(addresses)) if now() >= self._failed_at[addresses[n]] + AVOID_TIME)
            steps = next(usable, 0)

        if steps:
            self._addresses = addresses[steps:] + addresses[:steps]
            self._switched_at = now()

    def _observe_items(self, response: Message, router: Router, deadline: float) -> State:
        """The response to a batch reports its failures per item. Returns the state of the call."""
        state = ANSWERED
        if isinstance(response, (kv.BatchGetResponse, kv.BatchWriteResponse)):
            for item in response.items:
                if item.HasField("error"):
                    self._switch_if_at_fault(router, item.error.code, deadline)
                    state = max(state, state_after(item.error))
        return state

    def observe_error(self, error: FulcrumError, router: Router | None, deadline: float) -> FulcrumError:
        """Stops using the router or the client id that caused the error, and returns it."""
        self._switch_if_at_fault(router, error.code, deadline)
        if error.code == "OUTCOME_EXPIRED" and not self._is_closed:
            self._state().client_id = None
        return error

    async def call(self, method: Method[R], request: Message, retries: Retries) -> R:
        """Sends a request until it succeeds, fails permanently or runs out of time."""
        if now() >= retries.deadline:
            reason = "the timeout passed before the request was sent; nothing was applied; use a longer timeout"
            raise UnavailableError(reason, code="DEADLINE_EXCEEDED")

        history = retries.history
        while True:
            router = None
            state = NO_RESPONSE
            sent = history.begin_request() if history else None
            try:
                router = self._router()
                response = await router.call(method, request, retries.deadline, sent)
                state = self._observe_items(response, router, retries.deadline)
                return response
            except FulcrumError as error:
                state = state_after(error.details)
                failure = self.observe_error(error, router, retries.deadline)
            finally:
                if history:
                    history.end_request(sent, state)
            await retries.after(failure)

    async def stream(self, method: Method[R], request: Message, retries: Retries) -> AsyncGenerator[R]:
        """Yields responses until the caller stops. After a failure, it sends `request` again.

        The caller keeps the position of `request` up to date, and restarts `retries` after each progress.
        """
        history = retries.history
        while True:
            router = None
            state = NO_RESPONSE
            sent = history.begin_request() if history else None
            try:
                router = self._router()
                # Only scans need a deadline at the router. A scan that outlasts it resumes.
                responses = router.responses(method, request, retries.deadline if method is SCAN else math.inf, sent)
                async with Closing(responses):
                    while True:
                        async with asyncio.timeout(retries.deadline - now()):
                            response = await spawn(anext(responses))
                        state = ANSWERED
                        yield response
            except TimeoutError:
                # The wait for a lock can time out at a healthy router.
                if method is AWAIT_LOCK and router and router.is_connected():
                    raise UnavailableError("the lock is held", code="LOCK_TIMEOUT") from None
                self._switch_if_at_fault(router, "UNKNOWN", retries.deadline)
                failure: FulcrumError = UnknownOutcomeError("no response from the router (timed out)")
            except FulcrumError as error:
                # Routers count only the first response of a stream.
                state = state or state_after(error.details)
                failure = self.observe_error(error, router, retries.deadline)

            if history:
                history.end_request(sent, state)
            await retries.after(failure)

    async def client_id(self, deadline: float) -> ClientId:
        state = self._state()
        if current := state.client_id:
            if now() < current.renew_at:
                return current
            current.renew_at = min(deadline, now() + ID_RENEWAL_GRACE)
        elif state.opening_id and not state.opening_id.done():
            # The first writes of a client share one request. After its failure, each gets its own error.
            await asyncio.wait([state.opening_id], timeout=(deadline - now()) / 2)
            if state.client_id:
                return state.client_id

        opening = asyncio.get_running_loop().create_future()
        state.opening_id = opening
        try:
            state.client_id = ClientId(await self.call(OPEN_SESSION, kv.OpenSessionRequest(), Retries(deadline)))
            return state.client_id
        finally:
            opening.cancel()

    def close(self) -> None:
        """Never waits, so a finalizer can call it."""
        self._is_closed = True
        states, self._loops = self._loops, {}
        for state in list(states.values()):
            state.close()

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        # While the interpreter ends, the modules may be gone. The system then closes the sockets.
        if not is_finalizing():
            self.close()

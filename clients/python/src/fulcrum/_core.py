"""Retries and client ids. Every request goes through this module."""

import asyncio
import math
import random
import sys
from collections import defaultdict
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from typing import TYPE_CHECKING, NoReturn

from google.protobuf.message import Message

from fulcrum._client_id import ClientId
from fulcrum._history import ANSWERED, NO_RESPONSE, History, State, state_after
from fulcrum._pipeline import Router
from fulcrum._routers import Choice, Routers
from fulcrum._runtime import Closing, forget_closed_loops, now, on_loop, sleep, spawn
from fulcrum._scanned import NO_END, Span, span_of
from fulcrum._session import Session
from fulcrum._settings import Address, Credentials
from fulcrum._threads import background_loop, started_loop
from fulcrum._wire import AWAIT_LOCK, SCAN, WATCH, Method, R, Seconds, seconds
from fulcrum.errors import FulcrumError, InvalidError, UnavailableError, UnknownOutcomeError
from fulcrum.v1 import kv_pb2 as kv

if TYPE_CHECKING:
    from fulcrum._follower import Follower

FIRST_PAUSE = 0.005
LONGEST_PAUSE = 0.2

# While one caller renews the client id, others use the old one for at most this many seconds.
ID_RENEWAL_GRACE = 5
# The servers have already waited for the missing replicas, or they complete the change themselves.
FINAL_CODES = ("NOT_ENOUGH_REPLICAS", "NO_MAJORITY", "AWAITS_NODES", "NO_QUORUM", "UNFINISHED")
# These errors state the outcome of all attempts, even if an earlier response was lost.
OUTCOME_CODES = ("ABORTED", "NOT_INCREMENTED", "UNFINISHED")
# These errors reject an idempotency key. A write that is not in doubt can start again under a new client id.
NEW_ID_CODES = ("OUTCOME_EXPIRED", "IDEMPOTENCY_KEY_REUSED")
# Routers report the progress of a watch within 10 s. Behind a proxy that answers pings, only this limit shows a frozen
# router. It applies once until the next progress, so that a slow message still arrives.
WATCH_SILENCE_MAX = 12.0

BatchResponse = kv.BatchGetResponse | kv.BatchWriteResponse


def backoff(failures: int) -> float:
    """The pause before the next attempt. It is random, so that clients do not retry together."""
    return min(FIRST_PAUSE * 2.0 ** min(failures - 1, 10), LONGEST_PAUSE) * random.uniform(0.5, 1)


def may_have_applied(error: BaseException) -> bool:
    """Whether a write that has ended with this exception, such as a cancellation, may have changed something."""
    return not (isinstance(error, FulcrumError) and error.nothing_applied)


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
        self.failures = 0
        self._first_cause = ""
        self._has_reconnected = False

    def check_time_left(self) -> None:
        if now() >= self.deadline:
            reason = "the timeout passed before the request was sent; nothing was applied; use a longer timeout"
            raise UnavailableError(reason, code="DEADLINE_EXCEEDED")

    async def after(self, error: FulcrumError) -> None:
        """Pauses before the next attempt, or raises the final error."""
        if error.code == "RECONNECT" and not self._has_reconnected and now() < self.deadline:
            self._has_reconnected = True
            return

        self.failures += 1
        self._first_cause = self._first_cause or str(error)
        if self._session:
            self._session.observe_error(error)

        is_lost = isinstance(error, UnknownOutcomeError)
        pause = backoff(self.failures)
        self.is_in_doubt |= is_lost and self._may_repeat is not None

        is_transient = (is_lost or isinstance(error, UnavailableError)) and error.code not in FINAL_CODES
        if is_transient and now() + pause < self.deadline:
            await sleep(pause)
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


class Core:
    """The state that all calls of a client share, in all threads."""

    def __init__(self, addresses: list[Address], credentials: Credentials, timeout: float) -> None:
        self.sessions: defaultdict[str, Session] = defaultdict(Session)
        self.mirrors: defaultdict[str, set[Follower]] = defaultdict(set)
        self._credentials = credentials
        self._timeout = timeout
        self._is_closed = False
        self._choice = Choice(addresses)
        self._loops: dict[asyncio.AbstractEventLoop, Routers] = {}

    def deadline(self, timeout: Seconds = None) -> float:
        return now() + (self._timeout if timeout is None else seconds("timeout", timeout))

    def note_writes(self, keyspace: str, keys: Iterable[bytes]) -> None:
        """Tells the mirrors of writes that may have been applied. It must precede the return of the call."""
        if followers := self.mirrors.get(keyspace):
            written = list(keys)
            for follower in list(followers):
                follower.note_writes(written)

    def note_range(self, keyspace: str, span: Span = (b"", NO_END)) -> None:
        """The same for a range delete or a dropped keyspace."""
        for follower in list(self.mirrors.get(keyspace, ())):
            follower.note_range(*span)

    def note_append(self, keyspace: str, prefix: bytes, suffix: bytes) -> None:
        """The same for an append. While its suffix is unknown, any key of the prefix can be the new one."""
        if suffix:
            self.note_writes(keyspace, (prefix + suffix,))
        else:
            self.note_range(keyspace, span_of(prefix, b"", b""))

    def _routers(self) -> Routers:
        if self._is_closed:
            raise InvalidError("the client is closed; the request was not sent; connect again")
        if routers := self._loops.get(asyncio.get_running_loop()):
            return routers

        # Some frameworks create a loop for each request.
        for loop in list(self._loops):
            if loop.is_closed() and (ended := self._loops.pop(loop, None)):
                ended.close()
        forget_closed_loops()
        # Such a loop can end before a planned change does.
        if self._choice.is_return_due() and (lasting := background_loop()):
            lasting.call_soon_threadsafe(lambda: self._is_closed or self._routers().current())
        return self._loops.setdefault(asyncio.get_running_loop(), Routers(self._choice, self._credentials))

    def _direct_router(self) -> Router | None:
        """The router for an attempt in the thread of a synchronous caller. `None` on an event loop."""
        if asyncio._get_running_loop():
            return None
        loop = started_loop()
        routers = self._loops.get(loop) if loop else None
        return routers.settled() if routers else None

    async def _observe_items(self, response: BatchResponse, router: Router | None, deadline: float) -> State:
        """The response to a batch reports its failures per item. Returns the state of the call."""
        state = ANSWERED
        for item in response.items:
            if item.HasField("error"):
                await on_loop()
                self._observe(item.error.code, router, deadline)
                state = max(state, state_after(item.error))
        return state

    def _observe(self, code: str, router: Router | None, deadline: float) -> None:
        """Stops using the router or the client id that caused an error."""
        routers = self._loops.get(asyncio.get_running_loop())
        if not (routers and router):
            return
        if code in NEW_ID_CODES:
            router.client_id = None
        routers.leave_if_at_fault(router, code, deadline)

    async def call(self, method: Method[R], request: Message, retries: Retries) -> R:
        """Sends a request until it succeeds, fails permanently or runs out of time."""
        retries.check_time_left()
        history = retries.history
        while True:
            router = None
            state = NO_RESPONSE
            sent = history.begin_request() if history else None
            try:
                router = self._direct_router()
                response = router.call_directly(method, request, retries.deadline, sent) if router else None
                if response is None:
                    router = None
                    await on_loop()
                    with self._routers().current() as router:
                        response = await router.call(method, request, retries.deadline, sent)
                state = ANSWERED
                if isinstance(response, BatchResponse):
                    state = await self._observe_items(response, router, retries.deadline)
                return response
            except FulcrumError as error:
                state = state_after(error.details)
                await on_loop()
                self._observe(error.code, router, retries.deadline)
                failure = error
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
                with self._routers().current() as router:
                    # Only scans need a deadline at the router. A scan that outlasts it resumes.
                    deadline = retries.deadline if method is SCAN else math.inf
                    patience = math.inf
                    async with Closing(router.responses(method, request, deadline, sent)) as responses:
                        while True:
                            async with asyncio.timeout(min(retries.deadline - now(), patience)):
                                response = await spawn(anext(responses))
                            state = ANSWERED
                            yield response

                            if method is WATCH:
                                patience = math.inf if retries.failures else WATCH_SILENCE_MAX
                                if self._routers().has_returned_from(router):
                                    raise router.retired()
            except TimeoutError:
                # The wait for a lock can time out at a healthy router.
                if method is AWAIT_LOCK and router and (router.is_connected() or router.is_left):
                    raise UnavailableError("the lock is held", code="LOCK_TIMEOUT") from None
                self._observe("UNKNOWN", router, retries.deadline)
                failure: FulcrumError = UnknownOutcomeError("no response from the router (timed out)")
            except FulcrumError as error:
                # Routers count only the first response of a stream.
                state = state or state_after(error.details)
                self._observe(error.code, router, retries.deadline)
                failure = error

            if history:
                history.end_request(sent, state)
            await retries.after(failure)

    async def client_id(self, deadline: float) -> ClientId:
        """Returns the id for a new call."""
        direct = self._direct_router()
        if direct and (current := direct.usable_id()) and now() < current.renew_at:
            return current

        await on_loop()
        routers = self._routers()
        if current := routers.current().usable_id():
            if now() < current.renew_at:
                return current
            current.renew_at = min(deadline, now() + ID_RENEWAL_GRACE)
        elif routers.opening_id and not routers.opening_id.done():
            # The first writes on a connection share one request. After its failure, each gets its own error.
            await asyncio.wait([routers.opening_id], timeout=(deadline - now()) / 2)
            if current := routers.current().usable_id():
                return current

        opening = asyncio.get_running_loop().create_future()
        routers.opening_id = opening
        retries = Retries(deadline)
        try:
            retries.check_time_left()
            while True:
                with self._routers().current() as router:
                    try:
                        return await router.fetch_id(deadline)
                    except FulcrumError as error:
                        self._observe(error.code, router, deadline)
                        await retries.after(error)
        finally:
            opening.cancel()

    def close(self) -> None:
        """Never waits, so a finalizer can call it."""
        self._is_closed = True
        for followers in list(self.mirrors.values()):
            for follower in list(followers):
                follower.end()
        loops, self._loops = self._loops, {}
        for routers in list(loops.values()):
            routers.close()

    def __reduce__(self) -> NoReturn:
        """A handle stores its core before its other attributes, so that `pickle` and `deepcopy` end with this error."""
        reason = "a Fulcrum client, or a handle such as a keyspace, lock or transaction, cannot be pickled or copied"
        advice = "pass the name of the keyspace, and call `fulcrum.connect()` in the other process"
        raise TypeError(f"{reason}, because it has connections and credentials; {advice}")

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        # While the interpreter ends, the modules may be gone. The system then closes the sockets.
        if not is_finalizing():
            self.close()

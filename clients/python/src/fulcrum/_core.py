"""Retries, the choice of a router, and client ids. Every request goes through this module."""

import asyncio
import contextlib
import os
import random
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import TypeVar

from google.protobuf.message import Message

from fulcrum._config import Config
from fulcrum._router import GET_KEYSPACE, OPEN_SESSION, Method, R, Router, Stream
from fulcrum._runtime import now
from fulcrum._state import ClientId, KeyspaceState
from fulcrum.errors import FulcrumError, InvalidError, UnavailableError, UnknownOutcomeError
from fulcrum.v1 import admin_pb2 as admin
from fulcrum.v1 import kv_pb2 as kv

Page = TypeVar("Page", kv.ScanPage, kv.DeleteRangeProgress)

FIRST_PAUSE, LONGEST_PAUSE = 0.005, 0.2
# The servers have already waited for the missing replicas, or they complete the change themselves.
FINAL_CODES = ("NOT_ENOUGH_REPLICAS", "NO_MAJORITY", "NO_QUORUM", "UNFINISHED")
# These errors state the outcome of all attempts, even if an earlier response was lost.
OUTCOME_CODES = ("ABORTED", "NOT_INCREMENTED", "UNFINISHED")
ROUTER_FAILURE_CODES = ("UNKNOWN", "UNREACHABLE", "STOPPED")

# The connections of the parent process. Closing them in a child would unregister the parent's sockets.
_inherited: list[Router] = []


def backoff(failures: int) -> float:
    """The pause before the next attempt. It is random, so that clients do not retry together."""
    return min(FIRST_PAUSE * 2.0 ** min(failures - 1, 10), LONGEST_PAUSE) * random.uniform(0.5, 1)


async def always() -> bool:
    """The `may_repeat` of a write that is safe to repeat in every mode."""
    return True


class Retries:
    """The state of one request over all its attempts.

    A write has the function `may_repeat`, which decides whether to send it again after a lost response. Its outcome is
    then unknown until an attempt succeeds, whatever errors follow.
    """

    def __init__(self, core: "Core", deadline: float, may_repeat: Callable[[], Awaitable[bool]] | None = None) -> None:
        self.deadline = deadline
        self.is_in_doubt = False
        self._core, self._may_repeat = core, may_repeat
        self._failures = 0

    async def after(self, error: FulcrumError, router: Router | None) -> None:
        """Pauses before the next attempt, or raises the final error."""
        if not await self.should_repeat(error, router):
            raise self.final(error) from error.__cause__

    async def should_repeat(
        self, error: FulcrumError, router: Router | None, *, is_partly_applied: bool = False
    ) -> bool:
        self._failures += 1
        self._core.observe_error(error, router)
        is_lost = isinstance(error, UnknownOutcomeError)
        self.is_in_doubt |= is_lost and self._may_repeat is not None
        pause = backoff(self._failures)
        is_transient = (is_lost or isinstance(error, UnavailableError)) and error.code not in FINAL_CODES
        if not is_transient or now() + pause >= self.deadline:
            return False
        await asyncio.sleep(pause)
        if (is_lost or is_partly_applied) and self._may_repeat and not await self._may_repeat():
            return False
        return now() < self.deadline

    def final(self, error: FulcrumError) -> FulcrumError:
        if self.is_in_doubt and error.code not in OUTCOME_CODES:
            reason = str(error) if error.code == "UNKNOWN" else f"a response was lost, and a retry failed: {error.code}"
            return UnknownOutcomeError(f"the request may have been applied ({reason}); check that before a retry")
        if error.code == "UNKNOWN":
            return UnavailableError(f"{error}; nothing was applied; retry the request")
        return error


class Core:
    def __init__(self, config: Config) -> None:
        self.config = config
        self.is_closed = False
        self._pid = os.getpid()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._client_id: ClientId | None = None
        self._keyspaces: dict[str, KeyspaceState] = {}
        self._routers: list[Router] = []
        self._current = 0

    def router(self) -> Router:
        """The router in use. The client keeps it until it fails."""
        if self.is_closed:
            raise InvalidError("the client is closed; the request was not sent; connect again")
        self._follow_loop()
        return self._routers[self._current]

    def _follow_loop(self) -> None:
        """Connections belong to one event loop. A forked child has another loop, and also needs its own client id."""
        if self._loop is not asyncio.get_running_loop():
            self._close_routers()
            self._loop, self._pid, self._client_id = asyncio.get_running_loop(), os.getpid(), None
            self._routers = [Router(host, port, self.config) for host, port in self.config.routers]

    def observe_error(self, error: FulcrumError, router: Router | None) -> None:
        if error.code in ROUTER_FAILURE_CODES and router in self._routers[self._current : self._current + 1]:
            self._current = (self._routers.index(router) + 1) % len(self._routers)
        elif error.code == "OUTCOME_EXPIRED":
            self._client_id = None
        elif error.code == "HISTORY_LOST" and error.details:
            # The caller learns of the loss once. Otherwise, all later requests to the group would fail.
            for state in list(self._keyspaces.values()):
                state.forget_group(error.details.group)

    def deadline(self, timeout: float | None) -> float:
        return now() + (self.config.timeout if timeout is None else timeout)

    def state(self, keyspace: str) -> KeyspaceState:
        return self._keyspaces.get(keyspace) or self._keyspaces.setdefault(keyspace, KeyspaceState())

    async def call(self, method: Method[R], request: Message, retries: Retries) -> R:
        """Sends a request until it succeeds, fails permanently or runs out of time."""
        if now() >= retries.deadline:
            reason = "the timeout passed before the request was sent; nothing was applied; use a longer timeout"
            raise retries.final(UnavailableError(reason, "DEADLINE_EXCEEDED"))
        while True:
            router = None
            try:
                router = self.router()
                return await router.call(method, request, retries.deadline)
            except FulcrumError as error:
                await retries.after(error, router)

    async def read(self, method: Method[R], request: Message, deadline: float) -> R:
        """Like `call`, for a request that is always safe to repeat."""
        return await self.call(method, request, Retries(self, deadline))

    async def pages(
        self, method: Method[Page], request: kv.ScanRequest | kv.DeleteRangeRequest, timeout: float | None
    ) -> AsyncGenerator[Page, None]:
        """Yields the pages of a range, and resumes after failures. The timeout applies to each page."""
        is_write = isinstance(request, kv.DeleteRangeRequest)
        retries = Retries(self, self.deadline(timeout), always if is_write else None)
        while True:
            router = self.router()
            try:
                # A range delete has no deadline as a whole. The router limits each of its pages.
                stream = Stream(router, method, request, None if is_write else retries.deadline)
                with contextlib.closing(stream):
                    while True:
                        if (page := await stream.poll(retries.deadline)) is None:
                            raise router.lost("timed out")
                        yield page
                        if not page.resume_token:
                            return
                        request.resume_token = page.resume_token
                        retries = Retries(self, self.deadline(timeout), always if is_write else None)
            except FulcrumError as error:
                await retries.after(error, router)

    async def describe(self, keyspace: str, deadline: float) -> admin.Keyspace:
        found = await self.read(GET_KEYSPACE, admin.GetKeyspaceRequest(name=keyspace), deadline)
        self.state(keyspace).describe(found.options)
        return found

    async def client_id(self, deadline: float) -> ClientId:
        self._follow_loop()
        current = self._client_id
        if current is not None:
            if now() < current.renew_at:
                return current
            # Other callers use the old id while this caller waits for a new one.
            current.renew_at = min(deadline, now() + 5)
        self._client_id = issued = ClientId(await self.read(OPEN_SESSION, kv.OpenSessionRequest(), deadline))
        return issued

    def close(self) -> None:
        self.is_closed = True
        self._close_routers()

    def _close_routers(self) -> None:
        if self._pid != os.getpid():
            _inherited.extend(self._routers)
        elif self._loop and not self._loop.is_closed():
            for router in self._routers:
                self._loop.call_soon_threadsafe(router.close)
        self._routers = []

    def __del__(self) -> None:
        self._close_routers()

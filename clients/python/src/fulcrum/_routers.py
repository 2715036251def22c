"""The choice of a router, and planned changes of the connection. `clients/README.md` has the rules."""

import asyncio
import contextlib
import math
import os

from fulcrum._endpoint import CONNECT_EVERY
from fulcrum._pipeline import Router
from fulcrum._runtime import cancel, detach, now
from fulcrum._settings import Address, Credentials
from fulcrum.errors import FulcrumError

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
# Seconds from leaving the first router to the first attempt to return, and between further attempts.
RETURN_AFTER = 30.0
RETURN_EVERY = 10.0
# The client checks this often whether a planned change is due, until it has been idle for `IDLE_AFTER` seconds.
PLAN_EVERY = 0.25
IDLE_AFTER = 60.0
# Seconds for a connection and its client id in the background.
PREPARE_TIMEOUT = 3.0

# The connections of the parent process. Closing them in a child would unregister the parent's sockets.
_inherited: list[Routers] = []


class Choice:
    """The address that a client uses, in all its event loops."""

    def __init__(self, addresses: list[Address]) -> None:
        self.addresses = addresses
        self.index = 0
        self.failed_at = [-math.inf] * len(addresses)
        self.return_at = math.inf
        self.switched_at = -math.inf

    def switch(self, index: int) -> None:
        if self.index == 0:
            self.return_at = now() + RETURN_AFTER
        self.index = index
        self.switched_at = now()

    def is_return_due(self) -> bool:
        return self.index != 0 and now() >= self.return_at

    def next_healthy(self) -> int | None:
        """The next address that has not failed lately. A single address can be a balancer, so it follows itself."""
        others = [*range(self.index + 1, len(self.addresses)), *range(self.index)]
        if not others:
            return 0
        return next((index for index in others if now() >= self.failed_at[index] + AVOID_TIME), None)


class Routers:
    """The connections of one event loop. A forked child has other loops than its parent."""

    def __init__(self, choice: Choice, credentials: Credentials) -> None:
        self.opening_id: asyncio.Future[None] | None = None
        """Ends with the request for a client id."""
        self._choice = choice
        self._credentials = credentials
        self._loop = asyncio.get_running_loop()
        self._pid = os.getpid()

        # `_open` also has the routers that were left and still have calls.
        self._open: list[Router] = []
        self._listed = [self._new_router(index) for index in range(len(choice.addresses))]
        self._current = self._listed[choice.index]

        self._planner: asyncio.Future[None] | None = None
        self._is_used = False
        # The address to which the error of an unavailable group has asked to change.
        self._wanted: int | None = None
        self._blamed_at = -math.inf
        self._prepared_at = -math.inf
        self._id_asked_at = -math.inf

    def current(self) -> Router:
        """Returns the router for a new attempt."""
        self._is_used = True
        if not self._planner or self._planner.done():
            self._planner = detach(self._plan())
        if self._current.index != self._choice.index:
            self._follow_choice()
        return self._current

    def settled(self) -> Router | None:
        """Like `current`, for other threads. Returns `None` if the event loop must first update the connections."""
        self._is_used = True
        router = self._current
        return router if self._planner and not self._planner.done() and router.index == self._choice.index else None

    def has_returned_from(self, router: Router) -> bool:
        """Whether `router` is a spare, and the first router serves the client again."""
        current = self.current()
        client_id = current.usable_id()
        return router.index != 0 and current.index == 0 and client_id is not None and client_id.is_router_ready

    def leave_if_at_fault(self, router: Router, code: str, deadline: float) -> None:
        choice = self._choice
        lacked_time = deadline <= now() + TIMEOUT_MARGIN and deadline < choice.switched_at + TRIAL_TIME
        # A concurrent call may have switched already.
        if lacked_time or not self._is_current(router):
            return

        is_repeated = router.accepts_calls() and now() < self._blamed_at + AVOID_TIME
        if code in ROUTER_FAILURE_CODES:
            choice.failed_at[router.index] = now()
            if not is_repeated or self._may_connect():
                self._leave((router.index + 1) % len(self._listed))
        elif code in GROUP_UNAVAILABLE_CODES and (index := choice.next_healthy()) is not None:
            # If the group is down for all routers, the calls to other groups must not wait for each new connection.
            if is_repeated or index == router.index:
                self._wanted = index
                self._blamed_at = now()
            else:
                self._leave(index)

    def _is_current(self, router: Router) -> bool:
        return router is self._current and router.index == self._choice.index

    def _may_connect(self) -> bool:
        return now() >= max(self._current.connected_at, self._prepared_at) + CONNECT_EVERY

    def _leave(self, index: int) -> None:
        if self._current.is_connected():
            self._blamed_at = now()
        self._choice.switch(index)
        self._follow_choice()

    def _follow_choice(self) -> None:
        # Without a connection, there is nothing to abandon. A slow handshake then continues for a later attempt.
        if self._current.is_connected() and not self._current.is_left:
            self._replace(self._new_router(self._current.index))
        self._current = self._listed[self._choice.index]
        self._wanted = None

    def _new_router(self, index: int) -> Router:
        router = Router(index, self._choice.addresses[index], self._credentials)
        self._open = [router, *(other for other in self._open if other.users)]
        return router

    def _replace(self, router: Router) -> None:
        self._listed[router.index].leave()
        self._listed[router.index] = router

    async def _plan(self) -> None:
        used_at = now()
        while self._is_used or now() < used_at + IDLE_AFTER:
            if self._is_used:
                self._is_used = False
                used_at = now()
            await asyncio.sleep(PLAN_EVERY)
            if self._is_current(self._current) and self._may_connect():
                with contextlib.suppress(FulcrumError), self._current as router:
                    await self._change_if_due(router)

    async def _change_if_due(self, router: Router) -> None:
        client_id = router.usable_id()
        if self._choice.is_return_due():
            self._choice.return_at = now() + RETURN_EVERY
            await self._change(router, 0)
        elif self._wanted is not None:
            await self._change(router, self._wanted)
        elif client_id and now() >= client_id.change_at:
            await self._change(router, router.index)
        elif not client_id and router.accepts_calls() and self._id_asked_at < router.connected_at:
            # A client that only reads also needs to know when its connection retires.
            self._id_asked_at = now()
            await router.fetch_id(now() + PREPARE_TIMEOUT)

    async def _change(self, old: Router, index: int) -> None:
        """Opens a connection, and gives it the new calls if its router is ready."""
        self._prepared_at = now()
        new = self._new_router(index)
        new.open_pipelines_of(old)
        is_ready = False
        with contextlib.suppress(FulcrumError):
            is_ready = (await new.fetch_id(now() + PREPARE_TIMEOUT)).is_router_ready

        self._wanted = None
        if not is_ready:
            self._choice.failed_at[index] = now()
        if not (is_ready and self._is_current(old)):
            new.leave()
            return

        self._replace(new)
        self._choice.switch(index)
        self._follow_choice()

    def close(self) -> None:
        """Closes the connections from any thread, and does not wait."""
        if self._pid != os.getpid():
            _inherited.append(self)
            return

        if self._planner:
            cancel(self._planner)
        for router in self._open:
            try:
                self._loop.call_soon_threadsafe(router.close)
            except RuntimeError:
                router.close()

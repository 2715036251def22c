"""Watches that resume after a broken stream, without missing or repeating a change."""

import math
from collections import deque
from typing import Self

from google.protobuf.message import DecodeError

from fulcrum._core import Core, Retries
from fulcrum._results import Change
from fulcrum._router import WATCH, Stream
from fulcrum._runtime import now
from fulcrum.errors import FulcrumError, InvalidError
from fulcrum.v1 import kv_pb2 as kv
from fulcrum.v1 import types_pb2 as pb

# A broken watch retries for this many seconds.
STALL_TIMEOUT = 60.0
# Routers report progress every 0.5 s, and end a watch whose group is silent for 30 s.
SILENCE_MAX = 45.0
CLOSE_DELAY_MAX = 1.0


class Watch:
    """An iterator of changes. `async with` starts the watch at once. Otherwise, the first iteration starts it."""

    def __init__(self, core: Core, request: kv.WatchRequest, resume_token: bytes | None) -> None:
        self._core, self._request = core, request
        try:
            self._token = pb.WatchToken.FromString(resume_token) if resume_token else None
        except DecodeError:
            raise InvalidError("the resume token is malformed; use the `resume_token` of a watch") from None
        self._owes_complete = request.include_current
        self._stream: Stream[kv.WatchResponse] | None = None
        self._retries: Retries | None = None
        self._silent_at = 0.0
        # Events, each with the position of its group after the event. Either can be absent.
        self._ready: deque[tuple[Change | None, int, pb.WatchPosition | None]] = deque()
        self._is_closed = False

    @property
    def resume_token(self) -> bytes | None:
        """Continues after the last change that was returned. A resumed watch can repeat `current` values."""
        return self._token.SerializeToString() if self._token else None

    async def poll(self, timeout: float) -> Change | None:
        """Returns the next change, or `None` after the timeout or if the watch is closed."""
        deadline = now() + timeout
        while not self._is_closed:
            while self._ready:
                change, group, position = self._ready.popleft()
                if position and self._token:
                    self._token.groups[group].CopyFrom(position)
                if change:
                    return change
            await self._receive(min(deadline, now() + CLOSE_DELAY_MAX))
            if now() >= deadline and not self._ready:
                return None
        self._close_stream()
        return None

    async def _receive(self, deadline: float) -> None:
        router = self._core.router()
        try:
            if self._stream is None:
                if self._token:
                    self._request.include_current = False
                    getattr(self._request, "from").CopyFrom(self._token)
                self._stream = Stream(router, WATCH, self._request)
                self._silent_at = now() + SILENCE_MAX
            router = self._stream.router
            response = await self._stream.poll(deadline)
            if response is None and now() >= self._silent_at:
                raise router.lost(f"the watch was silent for {SILENCE_MAX:g} s")
        except FulcrumError as error:
            self._close_stream()
            self._retries = self._retries or Retries(self._core, now() + STALL_TIMEOUT)
            await self._retries.after(error, router)
            return
        if response:
            self._silent_at = now() + SILENCE_MAX
            self._take(response)

    def _take(self, response: kv.WatchResponse) -> None:
        if response.HasField("start"):
            self._token = response.start
        elif self._token:
            # Only progress of a group shows that the watch works again.
            self._retries = None
            self._token.map_version = max(self._token.map_version, response.map_version)
            group = response.group
            for row in response.current:
                self._ready.append((Change("current", row.key, row.value.value, row.value.version), group, None))
            for change in response.changes:
                # With current values, the position advances only after the whole message.
                position = None if response.current else _position_after(change, response.position)
                self._ready.append((_change(change), group, position))
            self._ready.append((None, group, response.position if response.HasField("position") else None))
        if response.current_complete and self._owes_complete:
            self._owes_complete = False
            self._ready.append((Change("current_complete"), 0, None))

    def _close_stream(self) -> None:
        if stream := self._stream:
            self._stream = None
            stream.close()

    def close(self) -> None:
        """Ends the watch. An iteration in another thread or task ends within 1 s."""
        self._is_closed = True
        if stream := self._stream:
            stream.close()

    def __del__(self) -> None:
        # A loop that ends with `break` does not close its iterator.
        if stream := getattr(self, "_stream", None):
            stream.close()

    async def __aenter__(self) -> Self:
        deadline = self._core.deadline(None)
        self._retries = Retries(self._core, deadline)
        try:
            while not self._token:
                await self._receive(now() + CLOSE_DELAY_MAX)
        finally:
            self._retries = None
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Change:
        change = await self.poll(math.inf)
        if change is None:
            raise StopAsyncIteration
        return change


def _change(change: pb.Change) -> Change:
    if change.HasField("put"):
        return Change("put", change.key, change.put.value, change.put.version)
    if change.HasField("deleted"):
        return Change("deleted", change.key, version=change.deleted)
    return Change("expired", change.key, version=change.expired)


def _position_after(change: pb.Change, of_message: pb.WatchPosition) -> pb.WatchPosition:
    position = pb.WatchPosition()
    position.CopyFrom(of_message)
    position.position.CopyFrom(change.position)
    position.part = change.ordinal + 1
    return position

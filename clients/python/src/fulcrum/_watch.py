"""Watches that resume after a broken stream, without missing or repeating a change."""

import asyncio
import contextlib
import math
from collections import deque
from collections.abc import AsyncGenerator, Iterable, Iterator
from typing import Any, Self

from fulcrum._access import Access
from fulcrum._codecs import Codec, V
from fulcrum._core import LONGEST_PAUSE, Core, Retries
from fulcrum._keys import Key, encode_key
from fulcrum._results import Change, Row
from fulcrum._runtime import Closing, cancel, now, on_loop, sleep, spawn
from fulcrum._session import format_token, parse_token
from fulcrum._wire import WATCH, Seconds, bounds, patience
from fulcrum.errors import CompactedError, InvalidError
from fulcrum.v1 import kv_pb2 as kv, types_pb2 as pb

# An append adds so many bytes to its prefix.
_SUFFIX_BYTES = 17
_NO_FEED = "the prefix has keys of other feeds, which have no common order; follow the prefix of the appends, or watch"

# A watch fails after this many seconds without the progress of a group. Routers report progress within 10 s.
STALL_TIMEOUT = 60.0


class _Buffer[V = bytes]:
    """The events of one message that the application has not taken yet.

    Taking an event is one atomic step, so any thread can do it, and an interrupt cannot skip the later ones.
    """

    def __init__(self, response: kv.WatchResponse, events: Iterable[Change[V]], before: pb.WatchPosition) -> None:
        self.response = response
        self.events = deque(events)
        self._count = len(self.events)
        self._before = pb.WatchPosition()
        self._before.CopyFrom(before)

    def rewind(self, token: pb.WatchToken) -> None:
        """Moves a token from the end of the message back to the last event that was taken."""
        response = self.response
        taken = self._count - len(self.events)
        if taken >= len(response.current) + len(response.changes):
            return

        position = token.groups[response.group]
        # With current values, the position advances only after the whole message.
        if response.current or not taken:
            position.CopyFrom(self._before)
            return
        last = response.changes[taken - 1]
        position.CopyFrom(response.position)
        position.position.CopyFrom(last.position)
        position.part = last.ordinal + 1


class Watch[V = bytes]:
    """An iterator of changes. `async with` starts the watch at once. Otherwise, the first iteration starts it.

    Both raise the errors of `poll`.
    """

    def __init__(
        self, core: Core, request: kv.WatchRequest, resume_token: str, codec: Codec[V], progress: bool
    ) -> None:
        self._core = core
        self._reports_progress = progress
        self._codec = codec
        self._request = request
        self._owes_complete = request.include_current

        # The token is part of the request, so a new stream continues after the last message that was buffered.
        self._token: pb.WatchToken = getattr(request, "from")
        if resume_token:
            if not isinstance(resume_token, str):
                raise TypeError(f"`resume_token` must be a str, not {type(resume_token).__name__}")
            is_parsed = parse_token(resume_token, self._token)
            # A session token can be parsed too, but its groups then have no position.
            has_positions = [group.HasField("position") for group in self._token.groups.values()]
            if not (is_parsed and has_positions and all(has_positions)):
                raise InvalidError("the resume token is malformed; use the `resume_token` of a watch")
            request.after_snapshot = b""
            request.include_current = False

        self._buffer: _Buffer[V] = _Buffer(kv.WatchResponse(), (), pb.WatchPosition())
        self._responses: AsyncGenerator[kv.WatchResponse] | None = None
        self._next: asyncio.Future[kv.WatchResponse] | None = None
        # Whether the result of `_next` has moved to `_buffer`.
        self._is_taken = False
        self._is_closed = False
        self._has_ended = False

    @property
    def resume_token(self) -> str:
        """Continues after the last change that was returned. A resumed watch can repeat `current` values."""
        token = pb.WatchToken()
        token.CopyFrom(self._token)
        self._buffer.rewind(token)
        return format_token(token)

    @property
    def has_ended(self) -> bool:
        """Whether the watch has ended at its `until` snapshot. Check it when `poll` returns `None`."""
        return self._has_ended

    async def poll(self, timeout: Seconds) -> Change[V] | None:
        """Returns the next change, or `None` after the timeout or if the watch is closed or has ended.

        Raises `UnavailableError` after 60 s without progress. Continue with `resume_token` then. After
        `CompactedError`, or `InvalidError` with `HISTORY_LOST`, start a new watch with `include_current`.
        """
        deadline = now() + patience(timeout)
        while not (change := self._take()):
            if not await self._fill(deadline):
                break
        return change

    def _take(self) -> Change[V] | None:
        """Returns the next buffered event, in any thread."""
        try:
            return None if self._is_closed else self._buffer.events.popleft()
        except IndexError:
            return None

    async def _fill(self, deadline: float) -> bool:
        """Waits until the buffer has an event. Returns false at the deadline, and at the end of the watch."""
        while not (self._is_closed or self._buffer.events):
            if self._buffer.response.ended:
                self._has_ended = True
                self.close()
            elif not await self._receive(deadline):
                return False
        return not self._is_closed

    async def _receive(self, deadline: float) -> bool:
        """Waits for the next message. At the deadline, the read continues in the background."""
        responses = self._responses
        # Another event loop, such as that of a forked child, needs its own stream.
        is_on_this_loop = self._next is not None and self._next.get_loop() is asyncio.get_running_loop()
        if not responses or not is_on_this_loop:
            responses = _responses(self._core, self._request)
            self._responses = responses
            self._next = None

        if self._is_taken or not self._next:
            self._next = spawn(anext(responses))
            self._is_taken = False
        awaited = self._next
        done, _ = await asyncio.wait([awaited], timeout=deadline - now())
        if not done or awaited.cancelled():
            return False

        # A concurrent caller may have taken the same message.
        if awaited is self._next and not self._is_taken:
            self._accept(awaited.result())
            self._is_taken = True
        return True

    def _accept(self, response: kv.WatchResponse) -> None:
        """Buffers a message, and then advances the token. In the other order, `resume_token` could skip its events."""
        has_position = response.HasField("position")
        position = self._token.groups[response.group] if has_position else pb.WatchPosition()
        self._buffer = _Buffer(response, self._events_of(response), position)
        if has_position:
            self._token.map_version = max(self._token.map_version, response.map_version)
            position.CopyFrom(response.position)

    def _events_of(self, response: kv.WatchResponse) -> Iterator[Change[V]]:
        group = response.group
        for row in response.current:
            yield self._event("current", group, row.key, row.value)
        for change in response.changes:
            yield self._decode(group, change)

        if response.current_complete and self._owes_complete:
            self._owes_complete = False
            yield Change("current_complete", self._codec)
        if self._reports_progress:
            time_ms = response.time_ms or None
            staleness = response.staleness_us / 1e6 if response.HasField("staleness_us") else None
            yield Change("progress", self._codec, response.group or None, time_ms=time_ms, staleness=staleness)

    def _event(self, kind: Any, group: int, key: bytes, stored: pb.Value) -> Change[V]:
        return Change(kind, self._codec, group, key, stored.version, stored.value, stored.expires_at_ms or None)

    def _decode(self, group: int, change: pb.Change) -> Change[V]:
        event = self._event(change.WhichOneof("kind"), group, change.key, change.put)
        event.version = event.version or change.deleted or change.expired
        event.time_ms = change.time_ms
        event.ends_entry = change.ends_entry
        if change.HasField("transaction"):
            attempt = change.transaction
            event.transaction = f"{attempt.begun_at_ms}-{attempt.client}-{attempt.sequence}"
        return event

    def close(self) -> None:
        """Ends the watch, and any iteration in another thread or task. Raises nothing."""
        # The event loop closes a generator that has no references.
        self._is_closed = True
        self._responses = None
        if self._next:
            cancel(self._next)

    async def __aenter__(self) -> Self:
        if not self._next:
            await self._receive(math.inf)
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Change[V]:
        if change := await self.poll(math.inf):
            return change
        raise StopAsyncIteration


async def follow(access: Access, prefix: bytes, after: Key | None) -> AsyncGenerator[list[Row[Any]]]:
    """Yields the new rows of each message of a watch. After `COMPACTED`, the stored rows fill the gap."""
    bounds(prefix, {"after": after})  # Rejects a key outside the prefix.
    last = b"" if after is None else encode_key(after)
    await on_loop()
    while True:
        request = kv.WatchRequest(keyspace=access.name, prefix=prefix or None, include_current=True, current_after=last)
        watch = Watch(access.core, request, "", access.codec, progress=False)
        with contextlib.closing(watch), contextlib.suppress(CompactedError):
            while await watch._fill(math.inf):
                rows = []
                while change := watch._take():
                    if len(change.key) > len(prefix) + _SUFFIX_BYTES:
                        raise InvalidError(_NO_FEED)
                    if change.kind in ("current", "put") and change.key > last:
                        last = change.key
                        stored = pb.Value(
                            value=change._data, version=change.version, expires_at_ms=change.expires_at_ms
                        )
                        rows.append(Row(last, (stored,), access.codec))
                yield rows
                await on_loop()
        await sleep(LONGEST_PAUSE)


async def _responses(core: Core, request: kv.WatchRequest) -> AsyncGenerator[kv.WatchResponse]:
    retries = Retries(core.deadline())
    is_first = True
    async with Closing(core.stream(WATCH, request, retries)) as responses:
        async for response in responses:
            is_start = response.HasField("start")
            if is_start:
                getattr(request, "from").CopyFrom(response.start)
                request.after_snapshot = b""
                request.include_current = False
                request.current_after = b""
            if response.ended:
                break

            paused_at = now()
            yield response

            # Only the progress of a group shows that a resumed watch works. A slow reader is no failure.
            if is_start and not is_first:
                retries.deadline += now() - paused_at
            else:
                retries.restart(now() + STALL_TIMEOUT)
            is_first = False

    # The stream is released first, because the caller does not read beyond the last message.
    yield response

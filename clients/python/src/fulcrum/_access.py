"""Reads and writes of one keyspace at the level of messages: sessions, idempotency keys and causal contexts."""

import asyncio
import contextlib
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from typing import Any, TypeVar

from fulcrum import _wire as wire
from fulcrum._codecs import BYTES, Codec
from fulcrum._core import NEW_ID_CODES, Core, Retries, backoff
from fulcrum._history import History
from fulcrum._keys import shown
from fulcrum._results import Batch, Entry, HeldLock, Row, Written, held_lock_of, values_of
from fulcrum._runtime import Closing, now, on_loop, sleep
from fulcrum._scope import check_outside_transaction, current_scope
from fulcrum._session import Session
from fulcrum._wire import BatchOptions, Method, R, ReadOptions, ScanOptions, WriteOptions
from fulcrum.errors import (
    BatchError,
    ConditionFailedError,
    FulcrumError,
    InvalidError,
    TransactionAbortedError,
    UnavailableError,
    UnknownOutcomeError,
)
from fulcrum.v1 import admin_pb2 as admin, kv_pb2 as kv, types_pb2 as pb

# A delete removes only the values that its read has found, so that read needs its full quorum.
READ_BEFORE_DELETE: BatchOptions = {"level": "session"}
# A put may need fewer replicas than a `session` read. It keeps a value that the read has missed as a sibling.
READ_BEFORE_PUT: BatchOptions = {"level": "session", "accept": ["eventual"]}
Page = TypeVar("Page", kv.ScanPage, kv.DeleteRangeProgress)
OneWrite = kv.PutRequest | kv.DeleteRequest | kv.IncrementRequest


class Access:
    """The requests of one keyspace. Its handle, scans and leases share this object.

    A method that receives a `history` continues that call. Otherwise it begins a new one.
    """

    def __init__(self, core: Core, name: str, codec: Codec[Any] = BYTES, own_session: Session | None = None) -> None:
        self.core = core
        self.name = name
        self.codec = codec
        self.own_session = own_session
        """The session of a handle from `with_session`. Other handles share the session of the client."""
        self.session = own_session or core.sessions[name]

    async def describe(self, deadline: float, required: admin.KeyspaceSpec | None = None) -> admin.Keyspace:
        request = admin.GetKeyspaceRequest(name=self.name, required=required)
        found = await self.core.call(wire.GET_KEYSPACE, request, Retries(deadline))
        self.session.mode = found.options.mode
        self.core.sessions[self.name].mode = found.options.mode
        return found

    async def mode(self, deadline: float) -> int:
        return self.session.mode or (await self.describe(deadline)).options.mode

    def read_options(
        self, options: ReadOptions, names: frozenset[str] = ReadOptions.__optional_keys__
    ) -> kv.ReadOptions | None:
        """Only `session` reads carry the session token, because other levels do not need it."""
        if not (options or self.session.is_default_level or self.own_session):
            return None

        wire.check_names(options, names)
        if "level" in options and "max_stale" in options:
            raise InvalidError("a read has either `level` or `max_stale`; it was not sent; omit one")
        accept = options.get("accept", ())
        if isinstance(accept, str | int | float):
            raise TypeError(f"`accept` must be a list of levels; write [{accept!r}]")

        level = options.get("level", options.get("max_stale"))
        if level is None and self.own_session:
            level = "session"
        in_session = "session" in (level, *accept) or (level is None and self.session.is_default_level)
        return kv.ReadOptions(
            consistency=None if level is None else wire.consistency(level),
            acceptable=map(wire.consistency, accept),
            within_us=wire.within_us(options.get("within")),
            session=self.session.token() if in_session else None,
            allow_torn=wire.flag("allow_torn", options.get("allow_torn", False)),
        )

    def _observe_read(self, receipts: Sequence[pb.Receipt], options: ReadOptions) -> None:
        self.session.observe(receipts)
        if receipts and "level" not in options and "max_stale" not in options:
            self.session.is_default_level = receipts[0].asked.HasField("session")

    async def get(self, key: bytes, options: ReadOptions, deadline: float, *, at_primary: bool = False) -> Entry[Any]:
        request = kv.GetRequest(keyspace=self.name, key=key, options=self.read_options(options))
        if scope := current_scope():
            scope.plain_reads.keys.add((self.name, key))
        if at_primary:
            request.options.ClearField("session")
        response = await self.core.call(wire.GET, request, Retries(deadline, None, self.session, History()))
        entry: Entry[Any] = Entry(key, values_of(response), self.codec, response.context)
        receipt = response.receipt
        entry._receipt = receipt
        self._observe_read((receipt,), options)

        # A weaker read can be older than this client's last write. A write with its context would add a sibling.
        if receipt.mode == pb.MODE_LEADERLESS and receipt.achieved.HasField("session"):
            self.session.remember_context(key, entry.context)
        else:
            self.session.contexts.pop(key, None)
        return entry

    async def get_many(self, keys: list[bytes], options: BatchOptions, deadline: float) -> Batch[Row[Any]]:
        """Reads keys in as many requests as they need. The first `moment` keeps all later ones whole with it."""
        if scope := current_scope():
            scope.plain_reads.keys.update((self.name, key) for key in keys)
        parts = [range(len(keys))[part] for part in wire.batches(list(map(len, keys)))]
        pending: deque[Sequence[int]] = deque(parts)
        rows: dict[int, Row[Any]] = {}
        receipts: list[pb.Receipt] = []
        moment = b""
        history = History()
        failures = Retries(deadline, None, self.session)
        has_lost_moment = False

        def start_again() -> None:
            nonlocal pending, moment
            pending = deque(parts)
            moment = b""
            receipts.clear()

        while pending:
            positions = pending.popleft()
            asked = [keys[position] for position in positions]
            read = self.read_options(options, BatchOptions.__optional_keys__)
            request = kv.BatchGetRequest(
                keyspace=self.name, keys=asked, options=read, has_more=bool(pending), moment=moment
            )
            try:
                response = await self.core.call(wire.BATCH_GET, request, Retries(deadline, None, self.session, history))
            except InvalidError as rejection:
                # A keyspace's first transaction ends a moment without a snapshot. The next attempt gets a snapshot.
                if rejection.code != "NOT_WHOLE" or not moment or has_lost_moment:
                    raise
                has_lost_moment = True
                start_again()
                continue
            moment = moment or response.moment
            receipts += response.receipts
            self._observe_read(response.receipts, options)
            self.session.forget_contexts(asked)

            failed: dict[int, pb.Error] = {}
            for position, key, item in zip(positions, asked, response.items, strict=True):
                if item.HasField("value"):
                    rows[position] = Row(key, (item.value,), self.codec, item.context)
                elif item.HasField("error"):
                    failed[position] = item.error
                else:
                    rows[position] = Row(key, item.siblings.values, self.codec, item.context)
            if not failed:
                continue

            # `INVALID` marks the values that did not fit into the response.
            pending.appendleft(list(failed))
            error = min(failed.values(), key=lambda error: error.code == "INVALID")
            if error.code == "INVALID" and len(failed) < len(positions):
                continue
            await failures.after(wire.error_of(error))

            # The moment can lack a group that has failed, so a whole batch starts again.
            if all(receipt.whole for receipt in receipts):
                start_again()
        return Batch([rows[position] for position in range(len(keys))], receipts)

    async def replace(
        self,
        request: kv.PutRequest | kv.DeleteRequest,
        options: WriteOptions,
        deadline: float,
        history: History | None = None,
    ) -> Written:
        """Sends a put or delete. In a `leaderless` keyspace, only a put may use the context that the client knows."""
        check_outside_transaction()
        history = history or History()
        is_put = isinstance(request, kv.PutRequest)
        if options:
            wire.check_names(options, WriteOptions.__optional_keys__)
            wire.flag("blind", options.get("blind", False))
            request.context = wire.opaque("context", options.get("context", b""))
            if condition := wire.condition(options, self.codec.encode):
                request.condition.CopyFrom(condition)

        needs_context = not (request.HasField("condition") or "context" in options or options.get("blind"))
        is_leaderless = needs_context and await self.mode(deadline) == pb.MODE_LEADERLESS
        known = None
        if is_leaderless:
            known = self.session.contexts.get(request.key) if is_put else None
            read = READ_BEFORE_PUT if is_put else READ_BEFORE_DELETE
            request.context = known or (await self.get(request.key, read, deadline)).context

        try:
            response = await self.write(wire.PUT if is_put else wire.DELETE, request, deadline, history)
        except InvalidError as error:
            # The known context is outdated, or the keyspace was created again in another mode.
            if not known or error.code not in ("TOO_MANY_SIBLINGS", "NOT_IN_MODE"):
                raise
            return await self.replace(request, {}, deadline, history)
        if needs_context and not is_leaderless:
            self._check_still_ordered()

        # If other values remain, the next write reads the key first, so that siblings do not accumulate.
        applied = response.outcome.applied
        stored = response.outcome.stored
        own_values = 1 if is_put else 0
        if response.outcome.HasField("stored") and stored.siblings == own_values:
            self.session.remember_context(request.key, stored.context)
        return Written(applied.version, applied.existed, stored.context, stored.siblings, response.receipt)

    async def rewrite(self, entry: Entry[Any], value: bytes | None, expiry: dict[str, Any], deadline: float) -> Written:
        """Replaces exactly the values of `entry`. Raises `ConditionFailedError` if an ordered key has changed."""
        options: WriteOptions = {"context": entry.context}
        if entry._receipt.mode != pb.MODE_LEADERLESS:
            options = {"if_version": entry.version} if entry._values else {"if_absent": True}
        elif "keep_expiry" in expiry:
            # Merged siblings live as long as the last of them. 0 means forever.
            expiries = [stored.expires_at_ms for stored in entry._values]
            expiry = {"expires_at_ms": max(expiries, default=0) if all(expiries) else 0}

        if value is None:
            return await self.replace(kv.DeleteRequest(keyspace=self.name, key=entry.key), options, deadline)
        request = kv.PutRequest(keyspace=self.name, key=entry.key, value=value, **expiry)
        return await self.replace(request, options, deadline)

    async def touch(self, key: bytes, ttl_ms: int, deadline: float) -> bool:
        # Without a token, the primary serves a `session` read. In `leaderless`, a quorum does.
        mode = await self.mode(deadline)
        level: ReadOptions = {"level": "session" if mode in (pb.MODE_ASYNC, pb.MODE_LEADERLESS) else "linearizable"}
        entry = await self.get(key, level, deadline, at_primary=mode == pb.MODE_ASYNC)
        if not entry._values:
            return False

        stored = entry._only()
        wanted_ms = (await self.core.client_id(deadline)).time_ms() + ttl_ms
        if 0 < stored.expires_at_ms < wanted_ms:
            await self.rewrite(entry, stored.value, {"ttl_ms": ttl_ms}, deadline)
        return True

    async def write(
        self, method: Method[kv.WriteResponse], request: OneWrite, deadline: float, history: History | None = None
    ) -> kv.WriteResponse:
        # The write makes the known context obsolete, even if its response is lost.
        self.session.contexts.pop(request.key, None)
        response, _ = await self.send(method, request, deadline, history)
        self.session.observe((response.receipt,))
        if response.outcome.HasField("condition_failed"):
            raise wire.condition_failed(self.name, request.key, response.outcome.condition_failed.current_version)
        return response

    async def write_lock(self, name: bytes, action: dict[str, Any], deadline: float) -> int:
        """Acquires, renews or releases a lock. Returns the version of the write, or 0 if it was not applied."""
        request = kv.WriteLockRequest(keyspace=self.name, name=name, **action)
        response, _ = await self.send(wire.WRITE_LOCK, request, deadline)
        self.session.observe((response.receipt,))
        return response.outcome.applied.version

    async def get_lock(self, name: bytes, deadline: float, wait_while_token: int | None = None) -> HeldLock[Any] | None:
        request = kv.GetLockRequest(keyspace=self.name, name=name, wait_while_token=wait_while_token)
        response = await self.core.call(wire.GET_LOCK, request, Retries(deadline))
        return held_lock_of(response.lock, self.codec) if response.HasField("lock") else None

    async def write_entry(self, writes: list[pb.Write], deadline: float) -> list[pb.WriteOutcome]:
        """Sends writes of one partition key, which form one log entry. Unlike `write_many`, it never separates them."""
        await self._read_contexts(writes, deadline)
        rejections = Retries(deadline, False, self.session)
        history = History()
        while True:
            request = kv.BatchWriteRequest(keyspace=self.name, writes=writes)
            response, retries = await self.send(wire.BATCH_WRITE, request, deadline, history)
            self.session.observe(response.receipts)
            errors = [wire.error_of(item.error) for item in response.items if item.HasField("error")]
            if not errors:
                return [item.outcome for item in response.items]

            retries.is_in_doubt |= len(errors) < len(writes) or not errors[0].nothing_applied
            if retries.is_in_doubt:
                raise retries.final(errors[0])
            if errors[0].code in NEW_ID_CODES:
                # The next attempt has a new client id.
                errors[0] = UnavailableError(str(errors[0]), code=errors[0].code)
            await rejections.after(errors[0])

    async def write_many(self, request: kv.BatchWriteRequest, deadline: float) -> Batch[int]:
        """Sends puts or deletes in as many requests as they need, and returns their versions."""
        check_outside_transaction()
        writes = request.writes
        requests = [request] if writes else []
        if len(writes) > wire.BATCH_MAX or request.ByteSize() > wire.CALL_BYTES_MAX:
            parts = wire.batches([write.ByteSize() for write in writes])
            requests = [kv.BatchWriteRequest(keyspace=self.name, writes=writes[part]) for part in parts]

        versions: Batch[int] = Batch()
        errors: dict[bytes, FulcrumError] = {}
        history = History()
        for batch in requests:
            if errors:
                history.keep_failed()
            try:
                written = await self._write_batch(batch, errors, deadline, history)
            except FulcrumError as error:
                if len(requests) == 1 or (batch is requests[0] and error.nothing_applied):
                    raise
                errors |= {write.key: error for write in batch.writes}
                continue
            versions += written
            versions._receipts += written._receipts

        if errors:
            reason = f"{len(errors)} of {len(writes)} writes failed ({next(iter(errors.values()))}); see `errors`"
            nothing_applied = len(errors) == len(writes) and all(error.nothing_applied for error in errors.values())
            raise BatchError(reason, errors=errors, nothing_applied=nothing_applied)
        return versions

    async def _write_batch(
        self, request: kv.BatchWriteRequest, errors: dict[bytes, FulcrumError], deadline: float, history: History
    ) -> Batch[int]:
        """Adds failed writes to `errors`. Writes that were certainly not applied are sent singly first."""
        is_leaderless = await self._read_contexts(request.writes, deadline)
        response, retries = await self.send(wire.BATCH_WRITE, request, deadline, history)
        versions = Batch([item.outcome.applied.version for item in response.items], response.receipts)
        self.session.observe(versions._receipts)
        if not is_leaderless:
            self._check_still_ordered()

        async def repeat(index: int, write: pb.Write) -> None:
            try:
                written = await self.replace(self._single_request(write), {}, deadline, history)
                versions[index] = written.version
                versions._receipts.append(written._receipt)
            except FulcrumError as failure:
                errors[write.key] = failure

        # A failed write has the version 0.
        if all(versions):
            return versions

        repeats = []
        for index, (write, item) in enumerate(zip(request.writes, response.items, strict=True)):
            if not item.HasField("error"):
                continue
            error = wire.error_of(item.error)
            self.session.observe_error(error)
            is_transient = isinstance(error, UnavailableError) or error.code in NEW_ID_CODES
            if is_transient and not retries.is_in_doubt:
                repeats.append(repeat(index, write))
            else:
                errors[write.key] = retries.final(error) if error.nothing_applied else error
                history.keep_failed()
        if repeats:
            await on_loop()
            await asyncio.gather(*repeats)
        return versions

    async def _read_contexts(self, writes: Sequence[pb.Write], deadline: float) -> bool:
        """Gives the writes of a `leaderless` keyspace their causal contexts. Returns whether it is one."""
        if await self.mode(deadline) != pb.MODE_LEADERLESS:
            return False
        read = READ_BEFORE_DELETE if any(write.HasField("delete") for write in writes) else READ_BEFORE_PUT
        rows = await self.get_many([write.key for write in writes], read, deadline)
        for write, row in zip(writes, rows, strict=True):
            write.context = row.context
        return True

    def _single_request(self, write: pb.Write) -> kv.PutRequest | kv.DeleteRequest:
        if write.HasField("put"):
            put = write.put
            return kv.PutRequest(
                keyspace=self.name, key=write.key, value=put.value, ttl_ms=put.ttl_ms, keep_expiry=put.keep_expiry
            )
        return kv.DeleteRequest(keyspace=self.name, key=write.key)

    async def send(
        self,
        method: Method[R],
        request: OneWrite | kv.BatchWriteRequest | kv.WriteLockRequest,
        deadline: float,
        history: History | None = None,
        *,
        is_new_id: bool = False,
    ) -> tuple[R, Retries]:
        """Sends all attempts of a write under one idempotency key."""

        async def may_repeat() -> bool:
            # The response is not cached, because a keyspace can be dropped and created again with other options.
            with contextlib.suppress(FulcrumError):
                found = await self.describe(deadline)
                return found.may_repeat_increments if method is wire.INCREMENT else found.may_repeat_puts
            return False

        # In other modes, the replica that accepts a write always has everything that the session has seen.
        if self.session.mode in (pb.MODE_ASYNC, pb.MODE_LEADERLESS) and (token := self.session.token()):
            request.session.CopyFrom(token)

        retries = Retries(deadline, may_repeat, self.session, history or History())
        client_id = await self.core.client_id(deadline)
        sequence = client_id.begin_write(request.idempotency)
        try:
            return await self.core.call(method, request, retries), retries
        except InvalidError as error:
            # No attempt was in doubt, so the write can take a new id.
            if error.code not in NEW_ID_CODES or is_new_id:
                raise
            return await self.send(method, request, deadline, retries.history, is_new_id=True)
        finally:
            client_id.unfinished.discard(sequence)

    def _check_still_ordered(self) -> None:
        if self.session.mode == pb.MODE_LEADERLESS:
            reason = "the keyspace was created again as leaderless; the write was stored without a causal context"
            raise UnknownOutcomeError(f"{reason}, so it may have replaced nothing; repeat the write", code="UNFINISHED")

    def scan_request(self, prefix: bytes, options: ScanOptions) -> kv.ScanRequest:
        """Checks the options of a scan."""
        read = self.read_options(options, ScanOptions.__optional_keys__)
        start, end, reverse, limit = wire.bounds(prefix, options)
        request = kv.ScanRequest(keyspace=self.name, prefix=prefix, start=start, end=end, limit=limit, options=read)
        request.reverse = reverse
        request.keys_only = wire.flag("keys_only", options.get("keys_only", False))
        return request

    async def scan(self, prefix: bytes, options: ScanOptions, count_only: bool = False) -> AsyncGenerator[kv.ScanPage]:
        request = self.scan_request(prefix, options)
        request.count_only = count_only
        timeout = options.get("timeout")
        if options.get("limit") == 0:
            return

        # Most scans have one page, for which the pipeline is cheaper than a stream.
        history = History()
        page = await self.core.call(
            wire.SCAN, request, Retries(self.core.deadline(timeout), None, self.session, history)
        )
        self.session.observe(page.receipts)
        if not self._advance_scan(request, page):
            yield page
            return

        # The application can pause for any time, and the router keeps the cut of a whole scan only for an open stream.
        held_back = [page] if _may_have_cut(page) else []
        if not held_back:
            yield page
        await on_loop()
        async for page in self.pages(wire.SCAN, request, timeout, history):
            has_more = self._advance_scan(request, page)
            if held_back:
                yield held_back.pop()
            yield page
            await on_loop()
            if not has_more:
                return

    def _advance_scan(self, request: kv.ScanRequest, page: kv.ScanPage) -> bool:
        """Makes `request` ask for the rows after a page. Returns false if the scan has ended."""
        self.session.forget_contexts(row.key for row in page.rows)
        request.resume_token = page.resume_token
        if request.limit:
            request.limit -= page.count
            if not request.limit:
                return False
        return bool(page.resume_token)

    async def pages(
        self,
        method: Method[Page],
        request: kv.ScanRequest | kv.DeleteRangeRequest,
        timeout: float | None,
        history: History | None = None,
    ) -> AsyncGenerator[Page]:
        """Yields the pages of a range, and resumes after failures. The timeout applies to each page."""
        # A range delete is a write, and is always safe to repeat.
        may_repeat = True if isinstance(request, kv.DeleteRangeRequest) else None
        history = history or History()
        history.begun = now()
        retries = Retries(self.core.deadline(timeout), may_repeat, self.session, history)

        async with Closing(self.core.stream(method, request, retries)) as pages:
            async for page in pages:
                self.session.observe(page.receipts)
                yield page
                if not page.resume_token:
                    return
                request.resume_token = page.resume_token
                history.begun = now()
                retries.restart(self.core.deadline(timeout))


def _may_have_cut(page: kv.ScanPage) -> bool:
    """Routers give this basis to each receipt of a cut. Other reads can have it too."""
    return any(receipt.whole and receipt.basis == pb.STALENESS_BASIS_CONFIRMING_ROUND for receipt in page.receipts)


async def until_unchanged[T](key: bytes, attempt: Callable[[], Awaitable[T]], deadline: float) -> T:
    """Repeats a read and its conditional write until no other write comes between them."""
    failures = 0
    while True:
        try:
            return await attempt()
        except ConditionFailedError as error:
            # The function of an update can raise this error for another key.
            if error.key != key:
                raise

        failures += 1
        pause = backoff(failures)
        if now() + 2 * pause >= deadline:
            raise TransactionAbortedError(f"{shown(key)} kept changing; nothing was applied; retry later")
        await sleep(pause)

"""Reads and writes of one keyspace at the level of messages: sessions, idempotency keys and causal contexts."""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Sequence
from typing import TypeVar

from fulcrum import _wire as wire
from fulcrum._core import Core, Retries
from fulcrum._results import Batch, Entry, Row, Written, values_of
from fulcrum._runtime import Closing, now
from fulcrum._wire import BATCH_MAX, Method, R, ReadOptions, ScanOptions, WriteOptions
from fulcrum.errors import BatchError, FulcrumError, InvalidError, UnavailableError, UnknownOutcomeError
from fulcrum.v1 import admin_pb2 as admin, kv_pb2 as kv, types_pb2 as pb

# The read before a write accepts `eventual`, because the write may need fewer replicas than a `session` read.
CONTEXT_READ: ReadOptions = {"level": "session", "accept": ["eventual"]}
Page = TypeVar("Page", kv.ScanPage, kv.DeleteRangeProgress)
OneWrite = kv.PutRequest | kv.DeleteRequest | kv.IncrementRequest


class Access:
    """The requests of one keyspace. Its handle, scans and leases share this object."""

    def __init__(self, core: Core, name: str) -> None:
        self.core = core
        self.name = name
        self.session = core.sessions[name]

    async def describe(self, deadline: float) -> admin.Keyspace:
        found = await self.core.call(wire.GET_KEYSPACE, admin.GetKeyspaceRequest(name=self.name), Retries(deadline))
        self.session.mode = found.options.mode
        return found

    async def mode(self, deadline: float) -> int:
        return self.session.mode or (await self.describe(deadline)).options.mode

    def read_options(
        self, options: ReadOptions, names: frozenset[str] = ReadOptions.__optional_keys__
    ) -> kv.ReadOptions | None:
        """Only `session` reads carry the session token, because other levels do not need it."""
        if not options and not self.session.is_default_level:
            return None

        wire.check_names(options, names)
        if "level" in options and "max_stale" in options:
            raise InvalidError("a read has either `level` or `max_stale`; it was not sent; omit one")

        level = options.get("level", options.get("max_stale"))
        accept = options.get("accept", ())
        in_session = "session" in (level, *accept) or (level is None and self.session.is_default_level)
        return kv.ReadOptions(
            consistency=None if level is None else wire.consistency(level),
            acceptable=map(wire.consistency, accept),
            within_us=wire.within_us(options.get("within")),
            session=self.session.token() if in_session else None,
        )

    def _observe_read(self, receipts: Sequence[pb.Receipt], options: ReadOptions) -> None:
        self.session.observe(receipts)
        if receipts and "level" not in options and "max_stale" not in options:
            self.session.is_default_level = receipts[0].asked.HasField("session")

    async def get(self, key: bytes, options: ReadOptions, deadline: float) -> Entry:
        request = kv.GetRequest(keyspace=self.name, key=key, options=self.read_options(options))
        response = await self.core.call(wire.GET, request, Retries(deadline))
        entry = Entry(key, values_of(response), response.context)
        receipt = response.receipt
        entry._receipt = receipt
        self._observe_read((receipt,), options)

        # A weaker read can be older than this client's last write. A write with its context would add a sibling.
        if receipt.mode == pb.MODE_LEADERLESS and receipt.achieved.HasField("session"):
            self.session.remember_context(key, entry.context)
        else:
            self.session.contexts.pop(key, None)
        return entry

    async def get_many(self, keys: list[bytes], options: ReadOptions, deadline: float) -> Batch[Row]:
        """Keys that fail in a batch, for example because its response is full, are read singly."""
        rows = Batch[Row]()
        failed: list[int] = []
        for start in range(0, len(keys), BATCH_MAX):
            asked = keys[start : start + BATCH_MAX]
            request = kv.BatchGetRequest(keyspace=self.name, keys=asked, options=self.read_options(options))
            response = await self.core.call(wire.BATCH_GET, request, Retries(deadline))
            rows._receipts += response.receipts

            for key, item in zip(asked, response.items, strict=True):
                if item.HasField("value"):
                    rows.append(Row(key, (item.value,), item.context))
                    continue
                if item.HasField("error"):
                    failed.append(len(rows))
                rows.append(Row(key, item.siblings.values, item.context))

        self._observe_read(rows._receipts, options)
        self.session.forget_contexts(keys)

        if failed:
            entries = await asyncio.gather(*(self.get(keys[index], options, deadline) for index in failed))
            for index, entry in zip(failed, entries, strict=True):
                rows[index] = entry
                rows._receipts.append(entry._receipt)
        return rows

    async def replace(self, request: kv.PutRequest | kv.DeleteRequest, options: WriteOptions) -> Written:
        """Sends a put or delete. In a `leaderless` keyspace, it replaces the values that this client has last seen."""
        deadline = self.core.deadline(options.get("timeout"))
        is_put = isinstance(request, kv.PutRequest)
        if options:
            wire.check_names(options, WriteOptions.__optional_keys__)
            request.context = options.get("context", b"")
            if condition := wire.condition(options):
                request.condition.CopyFrom(condition)

        needs_context = not (request.HasField("condition") or "context" in options or options.get("blind"))
        is_leaderless = needs_context and await self.mode(deadline) == pb.MODE_LEADERLESS
        known = None
        if is_leaderless:
            known = self.session.contexts.get(request.key)
            request.context = known or (await self.get(request.key, CONTEXT_READ, deadline)).context

        try:
            response = await self.write(wire.PUT if is_put else wire.DELETE, request, deadline)
        except InvalidError as error:
            # The known context is outdated, or the keyspace was created again in another mode.
            if not known or error.code not in ("TOO_MANY_SIBLINGS", "NOT_IN_MODE"):
                raise
            return await self.replace(request, {"timeout": deadline - now()})
        if needs_context and not is_leaderless:
            self._check_still_ordered()

        # If other values remain, the next write reads the key first, so that siblings do not accumulate.
        outcome = response.outcome
        own_values = 1 if is_put else 0
        if outcome.HasField("stored") and outcome.stored.siblings == own_values:
            self.session.remember_context(request.key, outcome.stored.context)
        return Written(outcome.applied.version, outcome.applied.existed, response.receipt)

    async def write(self, method: Method[kv.WriteResponse], request: OneWrite, deadline: float) -> kv.WriteResponse:
        # The write makes the known context obsolete, even if its response is lost.
        self.session.contexts.pop(request.key, None)
        response, _ = await self.send(method, request, deadline)
        self.session.observe((response.receipt,))
        if response.outcome.HasField("condition_failed"):
            raise wire.condition_failed(self.name, request.key, response.outcome.condition_failed.current_version)
        return response

    async def write_many(self, request: kv.BatchWriteRequest, deadline: float) -> Batch[int]:
        """Sends puts or deletes, and returns their versions. Writes that were certainly not applied are sent singly."""
        if not request.writes:
            return Batch()

        is_leaderless = await self.mode(deadline) == pb.MODE_LEADERLESS
        if is_leaderless:
            rows = await self.get_many([write.key for write in request.writes], CONTEXT_READ, deadline)
            for write, row in zip(request.writes, rows, strict=True):
                write.context = row.context

        response, retries = await self.send(wire.BATCH_WRITE, request, deadline)
        versions = Batch([item.outcome.applied.version for item in response.items], response.receipts)
        self.session.observe(versions._receipts)
        if not is_leaderless:
            self._check_still_ordered()

        errors: dict[bytes, FulcrumError] = {}

        async def repeat(index: int, write: pb.Write, error: FulcrumError) -> None:
            is_transient = isinstance(error, UnavailableError) or error.code == "OUTCOME_EXPIRED"
            if retries.is_in_doubt or not is_transient:
                errors[write.key] = retries.final(error) if error.nothing_applied else error
                return

            try:
                written = await self.replace(self._single_request(write), {"timeout": deadline - now()})
                versions[index] = written.version
                versions._receipts.append(written._receipt)
            except FulcrumError as failure:
                errors[write.key] = failure

        # A failed write has the version 0.
        if not all(versions):
            repeats = [
                repeat(index, request.writes[index], wire.error_of(item.error))
                for index, item in enumerate(response.items)
                if item.HasField("error")
            ]
            await asyncio.gather(*repeats)

        if errors:
            reason = f"{len(errors)} of {len(versions)} writes failed ({next(iter(errors.values()))}); see `errors`"
            nothing_applied = len(errors) == len(versions) and all(error.nothing_applied for error in errors.values())
            raise BatchError(reason, errors=errors, nothing_applied=nothing_applied)
        return versions

    def _single_request(self, write: pb.Write) -> kv.PutRequest | kv.DeleteRequest:
        if write.HasField("put"):
            return kv.PutRequest(keyspace=self.name, key=write.key, value=write.put.value, ttl_ms=write.put.ttl_ms)
        return kv.DeleteRequest(keyspace=self.name, key=write.key)

    async def send(
        self, method: Method[R], request: OneWrite | kv.BatchWriteRequest, deadline: float, *, is_new_id: bool = False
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

        client_id = await self.core.client_id(deadline)
        retries = Retries(deadline, may_repeat)
        sequence = client_id.begin_write(request.idempotency)
        try:
            return await self.core.call(method, request, retries), retries
        except InvalidError as error:
            # The cluster's time has jumped. No attempt was in doubt, so the write can take a new id.
            if error.code != "OUTCOME_EXPIRED" or is_new_id:
                raise
            return await self.send(method, request, deadline, is_new_id=True)
        finally:
            client_id.unfinished.discard(sequence)

    def _check_still_ordered(self) -> None:
        if self.session.mode == pb.MODE_LEADERLESS:
            reason = "the keyspace was created again as leaderless; the write was stored without a causal context"
            raise UnknownOutcomeError(f"{reason}, so it may have replaced nothing; repeat the write", code="UNFINISHED")

    async def scan(self, prefix: bytes, options: ScanOptions, count_only: bool = False) -> AsyncGenerator[kv.ScanPage]:
        start, end, reverse = wire.bounds(options)
        limit = options.get("limit")
        if limit == 0:
            return

        read = self.read_options(options, ScanOptions.__optional_keys__)
        request = kv.ScanRequest(keyspace=self.name, prefix=prefix, start=start, end=end, limit=limit, options=read)
        request.reverse = reverse
        request.keys_only = options.get("keys_only", False)
        request.count_only = count_only

        async for page in self.pages(wire.SCAN, request, options.get("timeout")):
            self.session.forget_contexts(row.key for row in page.rows)
            yield page
            if limit:
                # A resumed scan asks only for the remaining rows.
                request.limit -= page.count
                if not request.limit:
                    return

    async def pages(
        self, method: Method[Page], request: kv.ScanRequest | kv.DeleteRangeRequest, timeout: float | None
    ) -> AsyncGenerator[Page]:
        """Yields the pages of a range, and resumes after failures. The timeout applies to each page."""
        # A range delete is a write, and is always safe to repeat.
        may_repeat = True if isinstance(request, kv.DeleteRangeRequest) else None
        retries = Retries(self.core.deadline(timeout), may_repeat)

        async with Closing(self.core.stream(method, request, retries)) as pages:
            async for page in pages:
                self.session.observe(page.receipts)
                yield page
                if not page.resume_token:
                    return
                request.resume_token = page.resume_token
                retries.restart(self.core.deadline(timeout))

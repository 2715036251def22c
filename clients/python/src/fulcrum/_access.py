"""Reads and writes of one keyspace at the level of messages: sessions, idempotency keys and causal contexts."""

import weakref
from collections.abc import Iterable

from fulcrum._core import Core, Retries
from fulcrum._requests import ReadOptions, WriteOptions, check_names, condition, read_options
from fulcrum._results import Row
from fulcrum._router import BATCH_GET, BATCH_WRITE, GET, Method
from fulcrum.errors import BatchError, FulcrumError, InvalidError, UnknownOutcomeError, condition_failed, from_wire
from fulcrum.v1 import kv_pb2 as kv
from fulcrum.v1 import types_pb2 as pb

BATCH_MAX = 1024
# The read before a write accepts `eventual`, because the write may need fewer replicas than a `session` read.
CONTEXT_READ: ReadOptions = {"level": "session", "accept": ["eventual"]}

OneWrite = kv.PutRequest | kv.DeleteRequest | kv.IncrementRequest


class Access:
    def __init__(self, core: Core, name: str) -> None:
        self.core, self.name = core, name
        self.state = core.state(name)

    async def mode(self, deadline: float) -> int:
        return self.state.mode or (await self.core.describe(self.name, deadline)).options.mode

    def observe(self, receipts: Iterable[pb.Receipt]) -> None:
        for receipt in receipts:
            self.state.observe(receipt)
            self.state.mode = receipt.mode

    async def read_options(self, options: ReadOptions, deadline: float) -> kv.ReadOptions | None:
        """Only `session` reads carry the session token, because other levels do not need it."""
        mode = await self.mode(deadline)
        is_default_session = self.state.reads_in_session or mode in (pb.MODE_ASYNC, pb.MODE_LEADERLESS)
        if not options and not is_default_session:
            return None
        message = read_options(options)
        in_session = message.consistency.HasField("session") or "session" in options.get("accept", ())
        in_session |= is_default_session and not message.HasField("consistency")
        if in_session and (token := self.state.token()):
            message.session.CopyFrom(token)
        return message

    async def get(self, key: bytes, options: ReadOptions, deadline: float) -> kv.GetResponse:
        request = kv.GetRequest(keyspace=self.name, key=key, options=await self.read_options(options, deadline))
        response = await self.core.call(GET, request, Retries(self.core, deadline))
        receipt = response.receipt
        self.observe((receipt,))
        if receipt.mode == pb.MODE_LEADERLESS:
            # A weaker read can be older than this client's last write. A write with its context would add a sibling.
            self.state.swap_context(key, response.context if receipt.achieved.HasField("session") else None)
        return response

    async def get_many(
        self, keys: list[bytes], options: ReadOptions, deadline: float
    ) -> tuple[dict[bytes, Row], list[pb.Receipt]]:
        """Reads failed keys again, in smaller batches if their values are too large. A row can have no values."""
        found: dict[bytes, Row] = {}
        receipts: list[pb.Receipt] = []
        retries, size = Retries(self.core, deadline), BATCH_MAX
        while keys:
            asked = keys[:size]
            message = await self.read_options(options, deadline)
            request = kv.BatchGetRequest(keyspace=self.name, keys=asked, options=message)
            response = await self.core.call(BATCH_GET, request, retries)
            self.observe(response.receipts)
            receipts += response.receipts
            keys, failed = keys[size:], []
            for key, item in zip(asked, response.items, strict=True):
                if item.HasField("value"):
                    found[key] = Row(key, (item.value,), item.context)
                elif item.HasField("error"):
                    failed.append(key)
                else:
                    found[key] = Row(key, item.siblings.values, item.context)
            keys += failed
            if len(failed) < len(asked):
                continue
            if len(asked) > 1 and response.items[0].error.code == "INVALID":
                size = len(asked) // 2
            else:
                await retries.after(from_wire(response.items[0].error), self.core.router())
        self.forget_contexts(found)
        return found, receipts

    def forget_contexts(self, keys: Iterable[bytes]) -> None:
        if self.state.mode == pb.MODE_LEADERLESS:
            for key in keys:
                self.state.swap_context(key, None)

    async def replace(
        self, method: Method[kv.WriteResponse], request: kv.PutRequest | kv.DeleteRequest, options: WriteOptions
    ) -> kv.WriteResponse:
        """Sends a put or delete. In a `leaderless` keyspace, it replaces the values that this client has last seen."""
        deadline, key = self.core.deadline(options.get("timeout")), request.key
        needs_context = True
        if options:
            check_names(options, WriteOptions.__optional_keys__)
            request.context, request.write_quorum = options.get("context", b""), options.get("quorum", 0)
            if must := condition(options):
                request.condition.CopyFrom(must)
            needs_context = not (must or "context" in options or options.get("blind"))
        if await self.mode(deadline) != pb.MODE_LEADERLESS:
            response = await self.write(method, request, deadline)
            if needs_context:
                _check_ordered((response.receipt,))
            return response

        # The write makes the known context obsolete, even if its response is lost.
        known = self.state.swap_context(key, None)
        if needs_context:
            request.context = known or (await self.get(key, CONTEXT_READ, deadline)).context
            self.state.swap_context(key, None)
        try:
            response = await self.write(method, request, deadline)
        except InvalidError as error:
            if not (needs_context and known and error.code in ("TOO_MANY_SIBLINGS", "NOT_IN_MODE")):
                raise
            request.context = (await self.get(key, CONTEXT_READ, deadline)).context
            response = await self.write(method, request, deadline)
        # If other values remain, the next write reads the key first, so that siblings do not accumulate.
        stored = response.outcome.stored
        has_replaced_all = stored.siblings == (1 if isinstance(request, kv.PutRequest) else 0)
        self.state.swap_context(key, stored.context if has_replaced_all else None)
        return response

    async def write(
        self, method: Method[kv.WriteResponse], request: OneWrite, deadline: float, *, may_renew_id: bool = True
    ) -> kv.WriteResponse:
        client_id = await self.core.client_id(deadline)
        retries = self._prepare(request, deadline)
        sequence = client_id.begin_write(request.idempotency)
        is_finished = True
        try:
            response = await self.core.call(method, request, retries)
        except UnknownOutcomeError as error:
            # The group keeps the outcome for `Client.outcome` while the error exists.
            error._lookup = kv.GetOutcomeRequest(keyspace=self.name, key=request.key, idempotency=request.idempotency)
            weakref.finalize(error, client_id.finish_write, sequence)
            is_finished = False
            raise
        except InvalidError as error:
            # The cluster's time has jumped. No attempt was in doubt, so the write can take a new id.
            if error.code != "OUTCOME_EXPIRED" or not may_renew_id:
                raise
            return await self.write(method, request, deadline, may_renew_id=False)
        finally:
            if is_finished:
                client_id.finish_write(sequence)
        self.observe((response.receipt,))
        if response.outcome.HasField("condition_failed"):
            failed = response.outcome.condition_failed
            raise condition_failed(self.name, request.key, failed.current_version or None)
        return response

    def _prepare(self, request: OneWrite | kv.BatchWriteRequest, deadline: float) -> Retries:
        # In other modes, the replica that accepts a write always has everything that the session has seen.
        if self.state.mode in (pb.MODE_ASYNC, pb.MODE_LEADERLESS) and (token := self.state.token()):
            request.session.CopyFrom(token)

        async def may_repeat() -> bool:
            # The answer is not cached, because a keyspace can be dropped and created again with other options.
            try:
                found = await self.core.describe(self.name, deadline)
            except FulcrumError:
                return False
            return found.may_repeat_increments if isinstance(request, kv.IncrementRequest) else found.may_repeat_puts

        return Retries(self.core, deadline, may_repeat)

    async def write_many(
        self, request: kv.BatchWriteRequest, keys: list[bytes], deadline: float
    ) -> tuple[list[int], list[pb.Receipt]]:
        """Sends puts or deletes of `keys`, and returns their versions."""
        if not keys:
            return [], []
        is_leaderless = await self.mode(deadline) == pb.MODE_LEADERLESS
        if is_leaderless:
            found, _ = await self.get_many(keys, CONTEXT_READ, deadline)
            for write in request.writes:
                write.context = found[write.key].context
        try:
            versions, receipts = await self._send_batch(request, keys, deadline)
        except InvalidError as error:
            if error.code != "OUTCOME_EXPIRED":
                raise
            versions, receipts = await self._send_batch(request, keys, deadline)
        if not is_leaderless:
            _check_ordered(receipts)
        return versions, receipts

    async def _send_batch(
        self, request: kv.BatchWriteRequest, keys: list[bytes], deadline: float
    ) -> tuple[list[int], list[pb.Receipt]]:
        """Repeats the whole batch while some writes fail. Its idempotency key protects those that were applied."""
        client_id = await self.core.client_id(deadline)
        retries = self._prepare(request, deadline)
        sequence = client_id.begin_write(request.idempotency)
        applied: dict[int, int] = {}
        receipts: list[pb.Receipt] = []
        try:
            while True:
                response = await self.core.call(BATCH_WRITE, request, retries)
                self.observe(response.receipts)
                receipts += response.receipts
                errors = {}
                for place, item in enumerate(response.items):
                    if not item.HasField("error"):
                        applied[place] = item.outcome.applied.version
                    elif place not in applied:
                        errors[keys[place]] = from_wire(item.error)
                if not errors:
                    return [applied[place] for place in range(len(keys))], receipts
                worst = min(errors.values(), key=lambda error: error.nothing_applied)
                if not await retries.should_repeat(worst, self.core.router(), is_partly_applied=bool(applied)):
                    break
                # A later error of the whole request must not claim that nothing was applied.
                retries.is_in_doubt |= bool(applied)
        finally:
            client_id.finish_write(sequence)
        if not applied:
            raise retries.final(worst)
        error = BatchError(
            f"{len(errors)} of {len(keys)} writes failed ({worst}); the others were applied; see `errors`"
        )
        error.errors = {key: retries.final(failure) for key, failure in errors.items()}
        raise error


def _check_ordered(receipts: Iterable[pb.Receipt]) -> None:
    for receipt in receipts:
        if receipt.mode == pb.MODE_LEADERLESS:
            reason = "the keyspace was created again as leaderless; the write was stored without a causal context"
            raise UnknownOutcomeError(f"{reason}, so it may have replaced nothing; repeat the write", "UNFINISHED")

"""Writes outside transactions, with their idempotency keys and causal contexts."""

import asyncio
import contextlib
import functools
import itertools
import weakref
from collections.abc import Sequence
from dataclasses import dataclass, field

from fulcrum import _reads as reads, _wire as wire
from fulcrum._access import Access
from fulcrum._core import NEW_ID_CODES, Core, Retries, may_have_applied
from fulcrum._history import History
from fulcrum._results import Appended, Batch, Written
from fulcrum._runtime import on_loop
from fulcrum.errors import BatchError, FulcrumError, InvalidError, UnavailableError, UnknownOutcomeError
from fulcrum.v1 import kv_pb2 as kv, types_pb2 as pb

# A delete removes only the values that its read has found, so that read needs its full quorum.
READ_BEFORE_DELETE: wire.BatchOptions = {"level": "session"}
# A put may need fewer replicas than a `session` read. It keeps a value that the read has missed as a sibling.
READ_BEFORE_PUT: wire.BatchOptions = {"level": "session", "accept": ["eventual"]}
Replacement = kv.PutRequest | kv.DeleteRequest
KeyWrite = Replacement | kv.IncrementRequest
SingleWrite = KeyWrite | kv.AppendRequest
AnyWrite = SingleWrite | kv.BatchWriteRequest | kv.WriteLockRequest


async def replace(access: Access, request: Replacement, deadline: float, history: History) -> Written:
    """Sends a put or delete that has no condition, and finds its causal context if the keyspace is `leaderless`."""
    if await access.mode(deadline) != pb.MODE_LEADERLESS:
        written = await store(access, request, deadline, history)
        _check_still_ordered(access)
        return written

    # The known context can be of any age. A delete with it would succeed, and leave a newer value.
    if isinstance(request, kv.PutRequest) and (known := access.session.contexts.get(request.key)):
        request.context = known
        try:
            return await store(access, request, deadline, history)
        except InvalidError as error:
            # The known context is outdated, or the keyspace was created again in another mode.
            if error.code not in ("TOO_MANY_SIBLINGS", "NOT_IN_MODE"):
                raise
    read = READ_BEFORE_PUT if isinstance(request, kv.PutRequest) else READ_BEFORE_DELETE
    request.context = (await reads.get(access, request.key, read, deadline)).context
    return await store(access, request, deadline, history)


async def store(access: Access, request: Replacement, deadline: float, history: History) -> Written:
    """Sends a put or delete as it is."""
    method, own_values = (wire.PUT, 1) if isinstance(request, kv.PutRequest) else (wire.DELETE, 0)
    response = await write_one(access, method, request, deadline, history)

    # If other values remain, the next write reads the key first, so that siblings do not accumulate.
    applied = response.outcome.applied
    stored = response.outcome.stored
    if response.outcome.HasField("stored") and stored.siblings == own_values:
        access.session.remember_context(request.key, stored.context)
    return Written(applied.version, applied.existed, stored.context, stored.siblings, response.receipt)


def _check_still_ordered(access: Access) -> None:
    if access.session.mode == pb.MODE_LEADERLESS:
        reason = "the keyspace was created again as leaderless; the write was stored without a causal context"
        raise UnknownOutcomeError(f"{reason}, so it may have replaced nothing; repeat the write", code="UNFINISHED")


async def write_one(
    access: Access, method: wire.Method[kv.WriteResponse], request: KeyWrite, deadline: float, history: History
) -> kv.WriteResponse:
    # The write makes the known context obsolete, even if its response is lost.
    access.session.contexts.pop(request.key, None)
    response, _ = await send(access, method, request, deadline, history)
    if response.outcome.HasField("condition_failed"):
        failed = response.outcome.condition_failed
        raise wire.condition_failed(access.name, request.key, failed.current_version, failed.expires_at_ms)
    return response


async def append(access: Access, request: kv.AppendRequest, deadline: float, history: History) -> Appended:
    response, _ = await send(access, wire.APPEND, request, deadline, history)
    appended = response.outcome.appended
    return Appended(appended.version, False, b"", 0, response.receipt, request.prefix + appended.suffix)


async def send[R: (kv.WriteResponse, kv.BatchWriteResponse)](
    access: Access, method: wire.Method[R], request: AnyWrite, deadline: float, history: History
) -> tuple[R, Retries]:
    """Sends all attempts of a write under one idempotency key."""
    new_ids = 0
    while True:
        # In other modes, the replica that accepts a write always has everything that the session has seen.
        if access.session.mode in (pb.MODE_ASYNC, pb.MODE_LEADERLESS) and (token := access.session.token()):
            request.session.CopyFrom(token)
        retries = Retries(deadline, functools.partial(_may_repeat, access, method, deadline), access.session, history)
        client_id = await access.core.client_id(deadline)
        sequence = client_id.begin_write(request.idempotency)
        has_lookup = False
        try:
            response = await access.core.call(method, request, retries)
            access.session.observe((response.receipt,) if isinstance(response, kv.WriteResponse) else response.receipts)
            if access.core.mirrors:
                _note_changes(access, request, None if retries.is_in_doubt else response)
            return response, retries
        except BaseException as error:
            if may_have_applied(error):
                _note_changes(access, request, None)
            if isinstance(error, UnknownOutcomeError) and error.code == "UNKNOWN" and isinstance(request, SingleWrite):
                key = request.prefix if isinstance(request, kv.AppendRequest) else request.key
                error._write = kv.GetOutcomeRequest(keyspace=access.name, key=key, idempotency=request.idempotency)
                error._sessions = (access.session,)
                # The next write would let the group forget the outcome, so the error holds back the low-water mark.
                weakref.finalize(error, client_id.unfinished.discard, sequence)
                has_lookup = True
            # No attempt was in doubt, so the write can take a new id.
            if not (isinstance(error, InvalidError) and error.code in NEW_ID_CODES) or new_ids:
                raise
            new_ids += 1
        finally:
            if not has_lookup:
                client_id.unfinished.discard(sequence)


async def look_up_write(core: Core, request: kv.GetOutcomeRequest, unknown: UnknownOutcomeError) -> bool | None:
    """Asks the group whether a write was applied. A write that the group has not seen can still arrive."""
    try:
        response = await core.call(wire.GET_OUTCOME, request, Retries(core.deadline()))
    except InvalidError as error:
        # A `leaderless` keyspace stores no outcomes.
        if error.code == "NOT_IN_MODE":
            return None
        raise
    if response.state != response.STATE_KNOWN:
        return None

    appended_keys = [request.key + each.appended.suffix for each in response.outcomes if each.HasField("appended")]
    unknown.appended_keys = appended_keys
    core.note_writes(request.keyspace, appended_keys or (request.key,))
    for session in {*unknown._sessions, core.sessions[request.keyspace]}:
        session.unknown_groups.add(response.receipt.group)
    return any(each.HasField(kind) for kind in ("applied", "incremented", "appended") for each in response.outcomes)


def _note_changes(access: Access, request: AnyWrite, response: object) -> None:
    """Omits locks, renewals, and the writes that `response` rejects. A failed condition shows a change by others."""
    keys = []
    if isinstance(request, kv.BatchWriteRequest):
        items = response.items if isinstance(response, kv.BatchWriteResponse) else ()
        for write, item in itertools.zip_longest(request.writes, items):
            is_rejected = item and item.HasField("error") and wire.error_of(item.error).nothing_applied
            if is_rejected or write.HasField("renew"):
                continue
            if write.HasField("append"):
                access.core.note_append(access.name, write.key, item.outcome.appended.suffix if item else b"")
            else:
                keys.append(write.key)
    elif isinstance(request, kv.AppendRequest):
        suffix = response.outcome.appended.suffix if isinstance(response, kv.WriteResponse) else b""
        access.core.note_append(access.name, request.prefix, suffix)
    elif not isinstance(request, kv.WriteLockRequest):
        keys.append(request.key)
    access.core.note_writes(access.name, keys)


async def _may_repeat(access: Access, method: object, deadline: float) -> bool:
    # The response is not cached, because a keyspace can be dropped and created again with other options.
    with contextlib.suppress(FulcrumError):
        found = await access.describe(deadline)
        return found.may_repeat_increments if method is wire.INCREMENT else found.may_repeat_puts
    return False


async def write_many(access: Access, request: kv.BatchWriteRequest, deadline: float, history: History) -> Batch[int]:
    """Sends puts or deletes in as many requests as they need, and returns their versions."""
    writes = request.writes
    requests = [request] if writes else []
    if len(writes) > wire.BATCH_MAX or request.ByteSize() > wire.CALL_BYTES_MAX:
        parts = wire.batches([write.ByteSize() for write in writes])
        requests = [kv.BatchWriteRequest(keyspace=access.name, writes=writes[part]) for part in parts]

    batch = _BatchWrite(access, deadline, history)
    for part in requests:
        try:
            await batch.send(part)
        except FulcrumError as error:
            if len(requests) == 1 or (part is requests[0] and error.nothing_applied):
                raise
            batch.errors |= {write.key: error for write in part.writes}

    if errors := batch.errors:
        reason = f"{len(errors)} of {len(writes)} writes failed ({next(iter(errors.values()))}); see `errors`"
        nothing_applied = len(errors) == len(writes) and all(error.nothing_applied for error in errors.values())
        raise BatchError(reason, errors=errors, nothing_applied=nothing_applied)
    return batch.versions


@dataclass
class _BatchWrite:
    """The results of all requests of one call."""

    _access: Access
    _deadline: float
    _history: History
    versions: Batch[int] = field(default_factory=Batch)
    errors: dict[bytes, FulcrumError] = field(default_factory=dict)

    async def send(self, request: kv.BatchWriteRequest) -> None:
        """Sends writes that were certainly not applied again, singly."""
        access = self._access
        if self.errors:
            self._history.keep_failed()
        is_leaderless = await _read_contexts(access, request.writes, self._deadline)
        response, retries = await send(access, wire.BATCH_WRITE, request, self._deadline, self._history)
        if not is_leaderless:
            _check_still_ordered(access)

        first = len(self.versions)
        self.versions += [item.outcome.applied.version for item in response.items]
        self.versions._receipts += response.receipts
        # A failed write has the version 0.
        if all(self.versions[first:]):
            return

        repeats = []
        for index, (write, item) in enumerate(zip(request.writes, response.items, strict=True), first):
            if item.outcome.HasField("condition_failed"):
                version = item.outcome.condition_failed.current_version
                self.errors[write.key] = wire.condition_failed(access.name, write.key, version)
            if not item.HasField("error"):
                continue
            error = wire.error_of(item.error)
            access.session.observe_error(error)
            if (isinstance(error, UnavailableError) or error.code in NEW_ID_CODES) and not retries.is_in_doubt:
                repeats.append(self._repeat(index, write))
            else:
                self.errors[write.key] = retries.final(error) if error.nothing_applied else error
                self._history.keep_failed()
        if repeats:
            await on_loop()
            await asyncio.gather(*repeats)

    async def _repeat(self, index: int, write: pb.Write) -> None:
        request: Replacement = kv.DeleteRequest(keyspace=self._access.name, key=write.key)
        if write.HasField("put"):
            put = {described.name: value for described, value in write.put.ListFields()}
            request = kv.PutRequest(keyspace=self._access.name, key=write.key, **put)
        if write.HasField("condition"):
            request.condition.CopyFrom(write.condition)
        send_one = store if write.HasField("condition") else replace
        try:
            written = await send_one(self._access, request, self._deadline, self._history)
            self.versions[index] = written.version
            self.versions._receipts.append(written._receipt)
        except FulcrumError as failure:
            self.errors[write.key] = failure


async def append_many(access: Access, writes: list[pb.Write], deadline: float, history: History) -> Batch[bytes]:
    """Sends one request after the other, and stops at a failure. The keys thus have the order of the values."""
    keys: Batch[bytes] = Batch()
    for part in wire.batches([write.ByteSize() for write in writes]):
        prefix = writes[part.start].key
        try:
            outcomes = await write_entry(access, writes[part], deadline, history)
        except FulcrumError as error:
            if not keys:
                raise
            reason = (
                f"only the first {len(keys)} of {len(writes)} values were appended for certain; see `appended_keys`"
            )
            cause = f"the request for the next {len(writes[part])} failed ({error}), and no later one was sent"
            raise BatchError(
                f"{reason}; {cause}", errors={prefix: error}, appended_keys=keys, nothing_applied=False
            ) from error
        keys += [prefix + outcome.appended.suffix for outcome in outcomes]
        keys._receipts += outcomes._receipts
    return keys


async def write_entry(
    access: Access, writes: list[pb.Write], deadline: float, history: History | None = None
) -> Batch[pb.WriteOutcome]:
    """Sends writes of one partition key, which form one log entry. Unlike `write_many`, it never separates them."""
    await _read_contexts(access, writes, deadline)
    rejections = Retries(deadline, False, access.session)
    history = history or History()
    while True:
        request = kv.BatchWriteRequest(keyspace=access.name, writes=writes)
        response, retries = await send(access, wire.BATCH_WRITE, request, deadline, history)
        errors = [wire.error_of(item.error) for item in response.items if item.HasField("error")]
        if not errors:
            return Batch((item.outcome for item in response.items), response.receipts)

        retries.is_in_doubt |= len(errors) < len(writes) or not errors[0].nothing_applied
        if retries.is_in_doubt:
            raise retries.final(errors[0])
        if errors[0].code in NEW_ID_CODES:
            # The next attempt has a new client id.
            errors[0] = UnavailableError(str(errors[0]), code=errors[0].code)
        await rejections.after(errors[0])


async def _read_contexts(access: Access, writes: Sequence[pb.Write], deadline: float) -> bool:
    """Gives the writes of a `leaderless` keyspace their causal contexts. Returns whether it is one."""
    if await access.mode(deadline) != pb.MODE_LEADERLESS:
        return False
    read = READ_BEFORE_DELETE if any(write.HasField("delete") for write in writes) else READ_BEFORE_PUT
    rows = await reads.get_many(access, [write.key for write in writes], read, deadline)
    for write, row in zip(writes, rows, strict=True):
        write.context = row.context
    return True

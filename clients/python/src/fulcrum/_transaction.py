"""Transactions. The client buffers the writes, and the commit checks that no read has changed."""

import contextlib
import functools
import inspect
import itertools
import os
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import Any, Concatenate, Protocol, Unpack, overload

from fulcrum import _wire as wire
from fulcrum._access import Handle, access_of
from fulcrum._codecs import BYTES, Codec, V
from fulcrum._core import Core, Retries, backoff, may_have_applied
from fulcrum._history import History
from fulcrum._increments import apply_increment, combine_increments, is_bounded
from fulcrum._keys import OMITTED, Key, encode_key, encode_keys, shown
from fulcrum._reader import Place, Reader
from fulcrum._results import Receipt, Row, Written, receipt_of
from fulcrum._runtime import Pending, deferred, now, sleep
from fulcrum._scanned import RangeScan, ScannedRows, Span
from fulcrum._scope import OuterCall, PlainReads, Scope, current_scope, within
from fulcrum._session import Session
from fulcrum._wire import Condition, Data, Seconds
from fulcrum.errors import FulcrumError, InvalidError, LeaseLostError, TransactionAbortedError, UnknownOutcomeError
from fulcrum.v1 import transactions_pb2 as txn, types_pb2 as pb

# Groups reject attempts that are older than this many seconds.
AGE_MAX = 30.0
KEYS_MAX = 1024
# Seconds before the deadline that are reserved for looking up a commit whose response was lost.
LOOKUP_RESERVE = 1.0
# A transaction takes read locks after this many attempts and seconds. Writers thus keep most of the time.
ATTEMPTS_WITHOUT_LOCKS = 2
TIME_WITHOUT_LOCKS = 0.1


class Fence(Protocol):
    """A synchronous or asyncio lock."""

    keyspace: str
    key: bytes
    token: int


def _tracked[**P, T](read: Callable[Concatenate[Any, P], Pending[T]]) -> Callable[Concatenate[Any, P], Pending[T]]:
    """Records the coroutine of a read, so that the commit notices a forgotten `await`."""

    @functools.wraps(read)
    def call(transaction: Transaction, /, *args: P.args, **kwargs: P.kwargs) -> Pending[T]:
        pending = read(transaction, *args, **kwargs)
        transaction._begun_reads.append(pending)
        return pending

    return call


class Transaction:
    """One attempt of a transaction. Its reads include its own writes. A keyspace is a handle or a name.

    A handle supplies its codec and its session. After the function has ended, all calls raise `InvalidError`.
    """

    def __init__(self, core: Core, request: txn.CommitRequest, reader: Reader, call: OuterCall) -> None:
        self.attempt = reader.history.transaction_attempt
        """The number of this attempt, from 1."""
        self.receipts: list[Receipt] = []
        """The receipts of the commit, after it has succeeded."""
        self.appended_keys: list[bytes] = []
        """The keys of the appends, in order. The commit fills this list, so the function can return it."""

        self._core = core
        self._scope = Scope(call, PlainReads())
        self._request = request
        self._deadline = reader.deadline
        self._begun = now()

        self._reads: dict[Place, txn.Observed] = {}
        self._writes: dict[Place, pb.Write] = {}
        self._scanned: defaultdict[str, ScannedRows] = defaultdict(ScannedRows)

        # The function may have continued without the result of a failed read, so the attempt must not commit.
        self._failure: FulcrumError | None = None
        self._has_ended = False
        self._reader = reader
        self._write_count = 0
        # Inner calls that are running, or have failed after a write. A commit would apply a part of them.
        self._incomplete_calls = 0
        self._begun_reads: list[Pending[Any]] = []
        self._deletes_range = False

    @_tracked
    async def get(self, keyspace: Handle[V] | str, key: Key) -> Row[V] | None:
        """Reads a key. The commit checks that it has not changed.

        Raises `TransactionAbortedError`, or `UnavailableError` after the timeout. The attempt cannot commit then.
        """
        return (await self._get_many(keyspace, [key]))[0]

    @_tracked
    def get_many(self, keyspace: Handle[V] | str, keys: Iterable[Key]) -> Pending[list[Row[V] | None]]:
        """Reads a list of keys in one round. Raises the errors of `get`."""
        return self._get_many(keyspace, encode_keys(keys))

    async def _get_many(self, keyspace: Handle[V] | str, keys: Iterable[Key]) -> list[Row[V] | None]:
        places = [self._place(keyspace, key) for key in keys]
        missing = [place for place in dict.fromkeys(places) if self._needs_read(place)]
        if missing:
            observed = await self._read(self._reader.get(missing))
            # Of two concurrent reads of a key, the first response counts.
            for place, found in zip(missing, observed, strict=True):
                self._reads.setdefault(place, found)
        return [self._overlay(place, self._reads.get(place), _codec_of(keyspace)) for place in places]

    @_tracked
    async def scan(self, keyspace: Handle[V] | str, prefix: Key = b"", **options: Unpack[wire.Range]) -> list[Row[V]]:
        """Reads a range. A prefix with a partition key, such as `("order", partition(7))`, needs only one group.

        The commit checks that no key of the range was written, created or deleted. If `limit` ends the read, the range
        ends at the last row. Raises the errors of `get`. This call or the commit raises `InvalidError` above 16 ranges
        or 10,000 rows in all. Keys that an earlier scan has covered count towards no limit.
        """
        wire.check_names(options, wire.Range.__optional_keys__)
        name, prefix = self._place(keyspace, prefix)
        start, end, reverse, limit = wire.bounds(prefix, options)
        read = txn.RangeRead(keyspace=name, prefix=prefix, start=start, end=end, reverse=reverse)
        scan = RangeScan(self._scanned[name], read)

        while True:
            keys = sorted(self._known_keys(name, scan.known()), reverse=reverse)
            visible = (self._overlay((name, key), scan.scanned.rows.get(key), _codec_of(keyspace)) for key in keys)
            rows = list(itertools.islice(filter(None, visible), limit))
            if not scan.unread or len(rows) == limit:
                return rows

            # The transaction's deletes can remove rows of the response. The limit 0 asks for all rows.
            deletes = sum(self._is_deleted((name, key)) for key in self._known_keys(name, scan.unread))
            await self._read_part(scan, scan.unread, limit - len(rows) + deletes if limit else 0)

    @_tracked
    def delete_range(
        self, keyspace: Handle[Any] | str, prefix: Key = OMITTED, *, start: Key = OMITTED, end: Key = OMITTED
    ) -> Pending[int]:
        """Deletes the keys of a range at the commit, and returns their number. The range is then empty.

        It reads the keys like `scan`, and raises its errors. It also raises `InvalidError` without a prefix or bound,
        for an empty one, and above the transaction's limit of 1,024 keys.
        """
        name, _ = self._place(keyspace, b"")
        given = {"prefix": prefix, "start": start, "end": end}
        bounds: dict[str, Any] = {field: encode_key(key) for field, key in given.items() if key is not OMITTED}
        if not (bounds and all(bounds.values())):
            raise InvalidError(
                "the range has no prefix or bound, or an empty one; nothing was deleted; limit the range"
            )
        read = txn.RangeRead(keyspace=name, keys_only=True, **bounds)
        self._deletes_range = True
        return deferred("Transaction.delete_range", lambda: self._read(self._delete_rows(read)))

    async def _delete_rows(self, read: txn.RangeRead) -> int:
        """The rows have no values, so each delete must hide its row before another scan can see it."""
        name, _ = self._place(read.keyspace, b"")
        scan = RangeScan(self._scanned[name], read)
        deleted = 0
        while True:
            for key in sorted(self._known_keys(name, scan.span)):
                deleted += not self._is_deleted((name, key))
                self._overwrite((name, key), pb.Write(delete={}))
            if len(self._writes) > KEYS_MAX:
                reason = f"the transaction deletes a range and has more than {KEYS_MAX} keys; nothing was applied"
                raise InvalidError(f"{reason}; narrow the range, or use the plain range delete, which is not atomic")
            if not scan.unread:
                return deleted
            await self._read_part(scan, scan.unread, KEYS_MAX + 1)

            for key in self._known_keys(name, scan.span):
                if (name, key) in self._writes and not self._is_deleted((name, key)):
                    reason = f"the transaction wrote {shown(key)} during a range delete that covers it"
                    raise InvalidError(f"{reason}; nothing was applied; await the range delete first")

    async def _read_part(self, scan: RangeScan, part: Span, limit: int) -> None:
        found = await self._read(self._reader.scan(scan.request(part, limit)))
        self._request.ranges.add(keyspace=scan.read.keyspace, check=found.check)
        scan.add(part, limit, found)

    def _known_keys(self, name: str, span: Span) -> list[bytes]:
        """The keys of a range that a scan has found, or that the transaction has written."""
        written = (key for keyspace, key in self._writes if keyspace == name)
        # Unlike a set, this keeps the order of the rows, which makes their sort cheap.
        start, end = span
        return [key for key in dict.fromkeys((*self._scanned[name].rows, *written)) if start <= key < end]

    def _is_deleted(self, place: Place) -> bool:
        return place in self._writes and self._writes[place].HasField("delete")

    @overload
    def put(
        self, keyspace: Handle[bytes] | str, key: Key, value: Data, *, ttl: Seconds = None, keep_expiry: bool = False
    ) -> None: ...
    @overload
    def put(
        self, keyspace: Handle[V], key: Key, value: V, *, ttl: Seconds = None, keep_expiry: bool = False
    ) -> None: ...
    def put(
        self, keyspace: Handle[Any] | str, key: Key, value: Any, *, ttl: Seconds = None, keep_expiry: bool = False
    ) -> None:
        """Sets the value of a key at the commit. By default, the value never expires, even if the key had an expiry.

        `keep_expiry` keeps the expiry that the key has after the transaction's earlier writes. If the key has no value,
        the new one never expires.

        Raises `InvalidError` if it replaces an increment with a bound of a key that the transaction has not read.
        With `keep_expiry`, that also holds for an increment with `ttl`.
        """
        place = self._place(keyspace, key)
        expiry = wire.expiry(ttl, keep_expiry)
        if keep_expiry:
            expiry = self._kept_expiry(place)
        self._overwrite(place, pb.Write(put={"value": _codec_of(keyspace).encode(value), **expiry}))

    def delete(self, keyspace: Handle[Any] | str, key: Key) -> None:
        """Deletes a key at the commit. Raises the errors of `put`."""
        self._overwrite(self._place(keyspace, key), pb.Write(delete={}))

    @overload
    def append(self, keyspace: Handle[bytes] | str, prefix: Key, value: Data, *, ttl: Seconds = None) -> None: ...
    @overload
    def append(self, keyspace: Handle[V], prefix: Key, value: V, *, ttl: Seconds = None) -> None: ...
    def append(self, keyspace: Handle[Any] | str, prefix: Key, value: Any, *, ttl: Seconds = None) -> None:
        """Appends a value at the commit, which adds its key to `appended_keys`. The transaction's reads do not see it.

        The commit raises `InvalidError` unless all appends have the same keyspace and the same partition key.
        """
        name, prefix = self._place(keyspace, prefix)
        append = pb.Write.Append(value=_codec_of(keyspace).encode(value), ttl_ms=wire.ttl_ms(ttl))
        # The commit adds the other writes later. Appends must come first, because their group is the home group.
        self._request.writes.add(keyspace=name, write=pb.Write(key=prefix, append=append))
        self._write_count += 1

    def increment(
        self,
        keyspace: Handle[Any] | str,
        key: Key,
        by: int = 1,
        *,
        ttl: Seconds = None,
        at_least: int | None = None,
        at_most: int | None = None,
    ) -> None:
        """Adds to a counter at the commit, without a read that could cause a conflict.

        `ttl` applies only if the key is created. This call or the commit raises `ConditionFailedError` for a result
        below `at_least` or above `at_most`, and `InvalidError` if the value is no counter.
        """
        place = self._place(keyspace, key)
        step = pb.Write.Increment(**wire.increment(by, ttl, at_least, at_most))

        # A commit has one write per key, so the client combines them.
        earlier = self._writes.get(place)
        if earlier is None:
            self._writes[place] = pb.Write(increment=step)
        elif earlier.HasField("increment"):
            self._writes[place] = pb.Write(increment=combine_increments(earlier.increment, step))
        else:
            base = earlier.put if earlier.HasField("put") else pb.Write.Put(value=b"0", ttl_ms=step.ttl_ms)
            counter = apply_increment(place, base.value, step)
            self._writes[place] = pb.Write(
                put={"value": counter, "ttl_ms": base.ttl_ms, "keep_expiry": base.keep_expiry}
            )
        self._write_count += 1

    def require(self, keyspace: Handle[Any] | str, key: Key, **must: Unpack[Condition]) -> None:
        """Commits only if the condition holds before the writes. Otherwise the commit raises `ConditionFailedError`."""
        wire.check_names(must, Condition.__optional_keys__)
        name, key = self._place(keyspace, key)
        condition = wire.condition(must, _codec_of(keyspace).encode)
        if not condition:
            raise TypeError("`require` needs a condition, such as if_exists=True")
        self._request.conditions.add(keyspace=name, key=key, condition=condition)

    def fence(self, lock: Fence) -> None:
        """Commits only before the next holder gets the lock. Otherwise the commit raises `LeaseLostError`."""
        if not hasattr(lock, "token"):
            raise TypeError(f"`fence` needs an acquired lock, not {type(lock).__name__}")
        keyspace, name = self._place(lock.keyspace, lock.key)
        self._request.fences.add(keyspace=keyspace, name=name, token=lock.token)

    async def transact[T](self, function: Callable[[Transaction], Awaitable[T]]) -> T:
        """Runs `function` as a part of this transaction, and returns its result. Concurrent calls run one at a time.

        Raises the exceptions of `function`. If it has written before one, the transaction cannot commit any more.
        """
        caller = current_scope()
        if not (caller and caller.plain_reads is self._scope.plain_reads):
            caller = self._scope
        with self._inner_call():
            async with caller.inner_call:
                return await function(self)

    @contextlib.contextmanager
    def _inner_call(self) -> Iterator[None]:
        writes_before = self._write_count
        # The count comes before the check, so that a commit in another thread cannot miss this call.
        self._incomplete_calls += 1
        try:
            self._check_running()
            with within(Scope(self._scope.call, self._scope.plain_reads)):
                yield
        except BaseException:
            if self._write_count == writes_before:
                self._incomplete_calls -= 1
            raise
        self._incomplete_calls -= 1

    def _place(self, keyspace: Handle[Any] | str, key: Key) -> Place:
        self._check_running()
        access = access_of(self._core, keyspace)
        self._reader.sessions[access.name] |= {access.session, self._core.sessions[access.name]}
        return access.name, encode_key(key)

    def _check_running(self) -> None:
        if self._has_ended:
            raise InvalidError("the transaction has ended; nothing was applied; use it only inside its function")
        self._check_process()

    def _check_process(self) -> None:
        if self._scope.call.pid != os.getpid():
            raise InvalidError("the transaction belongs to the parent process; nothing was applied; start a new one")

    def _written_sessions(self) -> list[Session]:
        names = {written.keyspace for written in self._request.writes}
        return [session for name in names for session in self._reader.sessions[name]]

    def _needs_read(self, place: Place) -> bool:
        if place in self._reads:
            return False
        return place not in self._writes or self._writes[place].HasField("increment")

    def _overlay(
        self, place: Place, found: txn.Observed | txn.RangeRows.Row | None, codec: Codec[Any]
    ) -> Row[Any] | None:
        """Applies the transaction's write of a key to what it has read."""
        stored = found.value if found and found.HasField("value") else None
        _, key = place
        write = self._writes.get(place)
        if write is None:
            return Row(key, (stored,), codec) if stored else None

        if write.HasField("increment"):
            value = apply_increment(place, stored.value if stored else b"0", write.increment)
        elif write.HasField("put"):
            value = write.put.value
        else:
            return None
        return Row(key, (pb.Value(value=value),), codec)

    def _kept_expiry(self, place: Place) -> dict[str, Any]:
        """Returns the fields of a put that keeps the expiry that a key has after the earlier write."""
        earlier = self._writes.get(place)
        if earlier and not earlier.HasField("increment"):
            return {"ttl_ms": earlier.put.ttl_ms, "keep_expiry": earlier.put.keep_expiry}

        # The time to live of an increment applies only if the increment creates the key.
        if earlier and earlier.increment.ttl_ms:
            if place not in self._reads:
                _, key = place
                reason = "the expiry after an increment with `ttl` depends on whether the key exists"
                raise InvalidError(f"{reason}; read {shown(key)} before a put with `keep_expiry`")
            if not self._reads[place].HasField("value"):
                return {"ttl_ms": earlier.increment.ttl_ms}
        return {"keep_expiry": True}

    def _overwrite(self, place: Place, write: pb.Write) -> None:
        earlier = self._writes.get(place)
        if earlier and is_bounded(earlier):
            if place not in self._reads:
                _, key = place
                raise InvalidError(f"a write would drop the bound of an increment; read {shown(key)} first")
            # The group will not see the increment, so the client checks its bound.
            self._overlay(place, self._reads[place], BYTES)

        self._writes[place] = write
        self._write_count += 1

    async def _read[T](self, read: Awaitable[T]) -> T:
        try:
            return await read
        except FulcrumError as error:
            self._failure = self._failure or error
            raise

    def _is_read_only(self) -> bool:
        return not (self._writes or self._request.writes or self._request.conditions or self._request.fences)

    async def _run[T](self, function: Callable[[Transaction], Awaitable[T]], lookup_deadline: float) -> T:
        try:
            with within(self._scope):
                result = await function(self)
            self._has_ended = True
            if self._incomplete_calls:
                reason = "an inner transaction is still running, or failed after a write; nothing was applied"
                raise InvalidError(f"{reason}; wait for it, and do not catch its exception")
            has_writes = self._writes or self._request.writes or self._deletes_range
            if has_writes and any(inspect.getcoroutinestate(read) != "CORO_CLOSED" for read in self._begun_reads):
                raise InvalidError("a read or range delete was not awaited; nothing was applied; await each of them")
        except Exception:
            # Reads from different moments may have caused the exception. The function then runs again.
            self._writes.clear()
            del self._request.writes[:]
            del self._request.conditions[:]
            del self._request.fences[:]
            try:
                await self._commit(lookup_deadline)
            except FulcrumError as error:
                if _may_run_again(error):
                    raise
            raise

        await self._commit(lookup_deadline)
        return result

    def _check_plain_reads(self) -> None:
        """Rejects a write that relies on an unchecked read, because it would overwrite concurrent changes."""
        tested = {(condition.keyspace, condition.key) for condition in self._request.conditions}
        for place, write in self._writes.items():
            name, key = place
            is_checked = place in self._reads or place in tested or is_bounded(write)
            if not is_checked and self._scope.plain_reads.cover(name, key) and not self._scanned[name].cover(key):
                raise InvalidError(
                    f"the transaction writes {shown(key)} in '{name}', but has read it only outside the transaction, so"
                    " it could lose a concurrent write; nothing was applied; read it with `t.get(keyspace, key)` or"
                    " `t.scan`, or with `fulcrum.outside_transaction()` if the write does not depend on it"
                )

    async def _commit(self, lookup_deadline: float) -> txn.CommitResponse:
        request = self._request
        self._has_ended = True
        self._check_process()
        if self._failure:
            raise self._failure
        self._check_plain_reads()

        # A single read is consistent by itself.
        is_consistent = self._reader.is_snapshot or not (request.ranges or len(self._reads) > 1)
        if self._is_read_only() and is_consistent:
            return txn.CommitResponse(committed={})
        if now() > self._begun + AGE_MAX:
            raise TransactionAbortedError(f"the attempt took more than {AGE_MAX:g} s")

        # The read of another thread can still arrive.
        for (name, key), observed in self._reads.copy().items():
            request.reads.add(keyspace=name, key=key, version=observed.version, exists=observed.HasField("value"))
        for (name, key), write in self._writes.items():
            request.writes.add(keyspace=name, write=write).write.key = key

        history = self._reader.history
        history.keyspace = history.keyspace or (request.writes or request.conditions or request.fences)[0].keyspace
        retries = Retries(self._deadline, bool(request.writes) or None, history=history)
        try:
            response = await self._core.call(wire.COMMIT, request, retries)
        except BaseException as error:
            if may_have_applied(error):
                _note_writes(self._core, request)
            # `OUTCOME_EXPIRED` does not prove that nothing was applied.
            if not (
                request.writes and isinstance(error, FulcrumError) and error.code in ("UNKNOWN", "OUTCOME_EXPIRED")
            ):
                raise
            response = await self._settle(error, lookup_deadline)

        self.appended_keys += response.committed.appended_keys
        _note_writes(self._core, request, self.appended_keys)
        self.receipts += map(receipt_of, response.receipts)
        for session in self._written_sessions():
            session.observe(response.receipts)

        if response.HasField("condition_failed"):
            failed = response.condition_failed.key
            if response.condition_failed.fence:
                raise LeaseLostError(f"the lock {shown(failed.key)} was lost; the transaction was not applied")
            raise wire.condition_failed(failed.keyspace, failed.key, response.condition_failed.current_version)
        return response

    async def _settle(self, cause: FulcrumError, deadline: float) -> txn.CommitResponse:
        """Looks up the outcome of a commit that has no response."""
        retries = Retries(deadline, history=self._reader.history.frozen())
        outcome = txn.TransactionOutcomeResponse()
        with contextlib.suppress(FulcrumError):
            outcome = await look_up(self._core, self._request, self._written_sessions(), retries)

        is_committed = has_committed(outcome)
        if is_committed is None:
            reason = f"the transaction may have committed ({cause}); call `outcome` before you run it again"
            raise UnknownOutcomeError(reason, _commit=self._request, _sessions=self._written_sessions()) from cause
        if not is_committed:
            raise TransactionAbortedError("the commit had no response, and was aborted") from cause

        response = txn.CommitResponse(committed={"appended_keys": appended_keys_of(self._request, outcome)})
        if len(outcome.parts) == 1:
            response.committed.versions.extend([outcome.parts[0].version] * len(self._request.writes))
            response.receipts.append(outcome.receipt)
        return response


def _codec_of(keyspace: Handle[Any] | str) -> Codec[Any]:
    return BYTES if isinstance(keyspace, str) else keyspace.codec


def _note_writes(core: Core, commit: txn.CommitRequest, appended_keys: Iterable[bytes] = ()) -> None:
    keys = iter(appended_keys)
    for written in commit.writes if core.mirrors else ():
        write = written.write
        if write.HasField("append"):
            core.note_append(written.keyspace, write.key, next(keys, b"").removeprefix(write.key))
        else:
            core.note_writes(written.keyspace, (write.key,))


def _may_run_again(error: FulcrumError) -> bool:
    is_by_operator = error.details is not None and error.details.abort.kind == pb.AbortCause.KIND_OPERATOR
    return error.code in ("ABORTED", "OUTCOME_EXPIRED") and not is_by_operator


async def look_up(
    core: Core, commit: txn.CommitRequest, sessions: Iterable[Session], retries: Retries
) -> txn.TransactionOutcomeResponse:
    """Asks the home group whether a transaction has committed. The group aborts it if it is undecided."""
    home = txn.KeyRef(keyspace=commit.writes[0].keyspace, key=commit.writes[0].write.key)
    lookup = txn.TransactionOutcomeRequest(id=commit.id, first_written=home, first_written_verified=True, settle=True)
    outcome = await core.call(wire.TRANSACTION_OUTCOME, lookup, retries)
    if has_committed(outcome):
        _note_writes(core, commit, appended_keys_of(commit, outcome))

    for session in {*sessions, *(core.sessions[written.keyspace] for written in commit.writes)}:
        session.unknown_groups.update(part.group for part in outcome.parts)
    return outcome


def has_committed(outcome: txn.TransactionOutcomeResponse) -> bool | None:
    return {outcome.STATE_COMMITTED: True, outcome.STATE_ABORTED: False}.get(outcome.state)


def appended_keys_of(commit: txn.CommitRequest, outcome: txn.TransactionOutcomeResponse) -> list[bytes]:
    """The appends of a commit have consecutive numbers. A transaction that has not committed has no keys."""
    prefixes = [written.write.key for written in commit.writes if written.write.HasField("append")]
    for part in outcome.parts:
        if part.HasField("first_appended"):
            return [prefix + encode_key((number,)) for number, prefix in enumerate(prefixes, part.first_appended)]
    return []


async def _begin_attempt(
    core: Core, call: OuterCall, history: History, first_id: pb.TransactionId | None, deadline: float
) -> Transaction:
    """Every attempt has the age of the first one, so it eventually wins its conflicts."""
    request = txn.CommitRequest(id=(await core.client_id(deadline)).begin_transaction(), first_attempt=first_id)
    is_starving = history.transaction_attempt >= ATTEMPTS_WITHOUT_LOCKS and now() >= history.begun + TIME_WITHOUT_LOCKS
    history.transaction_attempt += 1
    return Transaction(core, request, Reader(core, request, deadline, is_starving, history), call)


def _before_lookup(deadline: float) -> float:
    """The deadline of a commit. It leaves time for a lookup."""
    return deadline - min((deadline - now()) / 4, LOOKUP_RESERVE)


async def run_attempts[T](
    core: Core, function: Callable[[Transaction], Awaitable[T]], timeout: Seconds, call: OuterCall
) -> T:
    """Runs attempts of `function` until one commits."""
    history = History()
    aborted: Transaction | None = None
    lookup_deadline = core.deadline(timeout)
    deadline = _before_lookup(lookup_deadline)
    first_id = None

    while True:
        transaction = await _begin_attempt(core, call, history, first_id, deadline)
        first_id = first_id or transaction._request.id
        reader = transaction._reader
        try:
            if aborted and (reader.takes_locks or aborted._is_read_only()):
                await reader.prefetch(aborted._reader, consistent=aborted._is_read_only())
            return await transaction._run(function, lookup_deadline)
        except FulcrumError as error:
            if not _may_run_again(error):
                raise
            pause = backoff(transaction.attempt)
            if now() + 2 * pause >= deadline:
                reason = f"gave up at attempt {transaction.attempt} ({error}); nothing was applied"
                raise TransactionAbortedError(f"{reason}; retry with a longer timeout") from error
        finally:
            transaction._has_ended = True
            reader.release()

        aborted = transaction
        await sleep(pause)


async def rewrite_in_transaction(
    keyspace: Handle[V], key: bytes, change: Callable[[Row[V]], Awaitable[pb.Write]], begun: float, deadline: float
) -> Written | None:
    """Continues an update as a transaction with the age of the call.

    After `None`, nothing was applied and compare-and-set must continue: the keyspace has no transactions any more, or
    the attempts have used up the deadline or `AGE_MAX`.
    """
    core = keyspace._access.core
    first_id = (await core.client_id(deadline)).begin_transaction()
    first_id.begun_at_ms -= int((now() - begun) * 1000)
    history = History()

    while True:
        transaction = await _begin_attempt(core, OuterCall(), history, first_id, deadline)
        try:
            row = await transaction.get(keyspace, key)
            transaction._writes[keyspace._access.name, key] = await change(row or Row(key, (), keyspace.codec))
            transaction._deadline = _before_lookup(deadline)
            response = await transaction._commit(deadline)
            return Written(response.committed.versions[0], row is not None, b"", 0, response.receipts[0])
        except FulcrumError as error:
            # An error of `change` is final, even if it is the abort of another transaction.
            is_own = transaction._failure or transaction._has_ended
            if is_own and error.code == "NO_TRANSACTIONS":
                return None
            if not (is_own and _may_run_again(error)):
                raise
        finally:
            transaction._reader.release()

        pause = backoff(transaction.attempt)
        if now() + 2 * pause >= min(deadline, history.begun + AGE_MAX):
            return None
        await sleep(pause)

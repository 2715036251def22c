"""Transactions. Reads take no locks, the client buffers the writes, and the commit checks that no read has changed."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable
from typing import Protocol, TypeVar, Unpack

from fulcrum._core import Core, Retries, always, backoff
from fulcrum._requests import Condition, Data, check_names, condition, to_bytes, ttl_ms
from fulcrum._results import Receipt, Row
from fulcrum._router import COMMIT, READ, TRANSACTION_OUTCOME
from fulcrum._runtime import now
from fulcrum.errors import (
    FulcrumError,
    InvalidError,
    LeaseLostError,
    TransactionAbortedError,
    UnknownOutcomeError,
    condition_failed,
)
from fulcrum.v1 import transactions_pb2 as txn
from fulcrum.v1 import types_pb2 as pb

T = TypeVar("T")
Outcome = txn.TransactionOutcomeResponse

AGE_MAX = 30.0
ROWS_MAX = 1024
# Seconds before the deadline that are reserved for settling a commit whose response was lost.
SETTLE_RESERVE = 1.0


class Named(Protocol):
    @property
    def name(self) -> str: ...


class Fence(Protocol):
    @property
    def keyspace(self) -> str: ...
    @property
    def key(self) -> bytes: ...
    @property
    def token(self) -> int: ...


def _name(keyspace: Named | str) -> str:
    return keyspace if isinstance(keyspace, str) else keyspace.name


class Transaction:
    """One attempt of a transaction. Its reads include its own writes. A keyspace is a handle or a name."""

    def __init__(self, core: Core, request: txn.CommitRequest, attempt: int, deadline: float) -> None:
        self.attempt = attempt
        """The number of this attempt, from 1."""
        self.receipts: list[Receipt] = []
        """The receipts of the commit, after it has succeeded."""
        self._core, self._request, self._deadline = core, request, deadline
        self._begun = now()
        self._reads: dict[tuple[str, bytes], txn.Observed] = {}
        self._writes: dict[tuple[str, bytes], pb.Write] = {}
        self._fences: set[tuple[str, bytes]] = set()
        # The function may have continued without the result of a failed read, so the attempt must not commit.
        self._failure: FulcrumError | None = None
        self._has_ended = False

    async def get(self, keyspace: Named | str, key: Data) -> Row | None:
        """Reads a key. The commit checks that it has not changed."""
        return (await self.get_many(keyspace, [key]))[0]

    async def get_many(self, keyspace: Named | str, keys: Iterable[Data]) -> list[Row | None]:
        """Reads several keys in one round."""
        places = [self._place(keyspace, key) for key in keys]
        unread = (place for place in dict.fromkeys(places) if place not in self._reads)
        if missing := [at for at in unread if at not in self._writes or self._writes[at].HasField("increment")]:
            refs = [txn.KeyRef(keyspace=name, key=key) for name, key in missing]
            response = await self._read(txn.TransactionReadRequest(keys=refs), missing[0][0])
            for place, observed in zip(missing, response.observed, strict=True):
                self._reads.setdefault(place, observed)
        return [self._overlay(place, self._stored(place)) for place in places]

    async def scan(
        self,
        keyspace: Named | str,
        prefix: Data,
        *,
        start: Data = b"",
        end: Data = b"",
        reverse: bool = False,
        limit: int | None = None,
    ) -> list[Row]:
        """Reads up to 1,024 rows. The prefix must contain a whole partition key, such as `order/{1001}/`.

        The commit checks that no key of the range was written, created or deleted. If `limit` ends the read, the range
        ends at the last row.
        """
        (name, prefix), start, end = self._place(keyspace, prefix), to_bytes(start), to_bytes(end)
        if limit == 0:
            return []
        own = [k for n, k in self._writes if n == name and k.startswith(prefix) and k >= start and (not end or k < end)]
        # The transaction's deletes can remove rows of the response.
        asked = limit + sum(self._writes[name, key].HasField("delete") for key in own) if limit else 0
        asked = 0 if limit and limit <= ROWS_MAX < asked else asked
        read = txn.RangeRead(keyspace=name, prefix=prefix, start=start, end=end, reverse=reverse, limit=asked)
        found = (await self._read(txn.TransactionReadRequest(ranges=[read]), name)).ranges[0]
        self._request.ranges.add(keyspace=name, check=found.check)
        stored = {row.key: row.value for row in found.rows}
        keys = sorted({*stored, *own}, reverse=reverse)
        return [row for key in keys if (row := self._overlay((name, key), stored.get(key)))][:limit]

    def put(self, keyspace: Named | str, key: Data, value: Data, *, ttl: float | None = None) -> None:
        """Sets the value of a key at the commit."""
        write = pb.Write(put=pb.Write.Put(value=to_bytes(value), ttl_ms=ttl_ms(ttl)))
        self._overwrite(self._place(keyspace, key), write)

    def delete(self, keyspace: Named | str, key: Data) -> None:
        """Deletes a key at the commit."""
        self._overwrite(self._place(keyspace, key), pb.Write(delete={}))

    def increment(
        self, keyspace: Named | str, key: Data, by: int = 1, *, ttl: float | None = None, at_least: int | None = None
    ) -> None:
        """Adds to a counter at the commit, without a read that could cause a conflict.

        `ttl` applies only if the key is created. A result below `at_least` raises `ConditionFailedError`.
        """
        place = self._place(keyspace, key)
        earlier = self._writes.get(place)
        if earlier is None:
            self._writes[place] = pb.Write(increment=pb.Write.Increment(by=by, ttl_ms=ttl_ms(ttl), at_least=at_least))
        elif earlier.HasField("increment"):
            both = earlier.increment
            bounds = [both.at_least + by] if both.HasField("at_least") else []
            if bounds := bounds if at_least is None else [*bounds, at_least]:
                both.at_least = max(bounds)
            both.by += by
        else:
            total = self._number(place, earlier.put.value if earlier.HasField("put") else b"0") + by
            self._check_bound(place, total, at_least)
            expiry = earlier.put.ttl_ms if earlier.HasField("put") else ttl_ms(ttl)
            self._writes[place] = pb.Write(put=pb.Write.Put(value=b"%d" % total, ttl_ms=expiry))

    def require(self, keyspace: Named | str, key: Data, **must: Unpack[Condition]) -> None:
        """Commits only if the condition holds before the writes. Otherwise raises `ConditionFailedError`."""
        check_names(must, Condition.__optional_keys__)
        name, key = self._place(keyspace, key)
        self._request.conditions.add(keyspace=name, key=key, condition=condition(must))

    def fence(self, lock: Fence) -> None:
        """Commits only before the next holder gets the lock. Otherwise raises `LeaseLostError`."""
        self.require(lock.keyspace, lock.key, if_version=lock.token)
        self._fences.add((lock.keyspace, lock.key))

    def _place(self, keyspace: Named | str, key: Data) -> tuple[str, bytes]:
        if self._has_ended:
            raise InvalidError("the transaction has ended; nothing was applied; use it only inside its function")
        return _name(keyspace), to_bytes(key)

    def _stored(self, place: tuple[str, bytes]) -> pb.Value | None:
        observed = self._reads.get(place)
        return observed.value if observed and observed.HasField("value") else None

    def _overlay(self, place: tuple[str, bytes], stored: pb.Value | None) -> Row | None:
        write = self._writes.get(place)
        if write is None:
            return Row(place[1], (stored,)) if stored else None
        if write.HasField("increment"):
            total = self._number(place, stored.value if stored else b"0") + write.increment.by
            return Row(place[1], (pb.Value(value=b"%d" % total),))
        return Row(place[1], (pb.Value(value=write.put.value),)) if write.HasField("put") else None

    def _overwrite(self, place: tuple[str, bytes], write: pb.Write) -> None:
        earlier = self._writes.get(place)
        if earlier and earlier.increment.HasField("at_least"):
            if place not in self._reads:
                self._failure = InvalidError(f"a write would drop the bound of an increment; read {place[1]!r} first")
                raise self._failure
            stored = self._stored(place)
            total = self._number(place, stored.value if stored else b"0") + earlier.increment.by
            self._check_bound(place, total, earlier.increment.at_least)
        self._writes[place] = write

    def _check_bound(self, place: tuple[str, bytes], total: int, at_least: int | None) -> None:
        """Makes the commit fail with two conditions that contradict each other."""
        if at_least is not None and total < at_least:
            self.require(*place, if_absent=True)
            self.require(*place, if_exists=True)

    def _number(self, place: tuple[str, bytes], value: bytes) -> int:
        if not value.removeprefix(b"-").isdigit():
            raise InvalidError(f"the value of {place[1]!r} is not a counter; nothing was applied", "NOT_INCREMENTED")
        return int(value)

    async def _read(self, request: txn.TransactionReadRequest, keyspace: str) -> txn.TransactionReadResponse:
        request.id.CopyFrom(self._request.id)
        try:
            response = await self._core.read(READ, request, self._deadline)
        except FulcrumError as error:
            self._failure = self._failure or error
            raise
        for receipt in response.receipts:
            self._core.state(keyspace).observe(receipt)
        return response

    async def _run(self, function: Callable[["Transaction"], Awaitable[T]], settle_deadline: float) -> T:
        try:
            result = await function(self)
        except Exception:
            self._has_ended = True
            if self._failure and _may_run_again(self._failure):
                raise self._failure from None
            # Reads from different moments may have caused the exception. The function then runs again.
            self._writes.clear()
            del self._request.conditions[:]
            try:
                await self._commit(settle_deadline)
            except FulcrumError as error:
                if _may_run_again(error):
                    raise
            raise
        finally:
            self._has_ended = True
        await self._commit(settle_deadline)
        return result

    async def _commit(self, settle_deadline: float) -> None:
        request = self._request
        if self._failure:
            raise self._failure
        if not (self._writes or request.conditions or request.ranges or len(self._reads) > 1):
            return
        if now() > self._begun + AGE_MAX:
            raise TransactionAbortedError(f"the attempt took more than {AGE_MAX:g} s")
        for (name, key), observed in self._reads.items():
            request.reads.add(keyspace=name, key=key, version=observed.version, exists=observed.HasField("value"))
        for (name, key), write in self._writes.items():
            request.writes.add(keyspace=name, write=write).write.key = key
        retries = Retries(self._core, self._deadline, always if self._writes else None)
        try:
            response = await self._core.call(COMMIT, request, retries)
        except FulcrumError as error:
            # `OUTCOME_EXPIRED` does not prove that nothing was applied.
            if not (self._writes and error.code in ("UNKNOWN", "OUTCOME_EXPIRED")):
                raise
            response = await self._settle(error, settle_deadline)
        self.receipts = [Receipt(receipt) for receipt in response.receipts]
        for name in {name for name, _ in self._writes}:
            for receipt in response.receipts:
                self._core.state(name).observe(receipt)
        if response.HasField("condition_failed"):
            failed = response.condition_failed
            if (failed.key.keyspace, failed.key.key) in self._fences:
                raise LeaseLostError(f"the lock {failed.key.key!r} was lost; the transaction was not applied")
            raise condition_failed(failed.key.keyspace, failed.key.key, failed.current_version or None)

    async def _settle(self, cause: FulcrumError, deadline: float) -> txn.CommitResponse:
        """Looks up the outcome of a commit without a response. The lookup aborts an undecided transaction."""
        name, key = next(iter(self._writes))
        home = txn.KeyRef(keyspace=name, key=key)
        lookup = txn.TransactionOutcomeRequest(
            id=self._request.id, first_written=home, settle=True, first_written_verified=True
        )
        outcome = Outcome()
        with contextlib.suppress(FulcrumError):
            outcome = await self._core.read(TRANSACTION_OUTCOME, lookup, deadline)
        if outcome.state not in (Outcome.STATE_COMMITTED, Outcome.STATE_ABORTED):
            error = UnknownOutcomeError("the transaction may have committed; call `outcome` before you run it again")
            error._lookup = lookup
            raise error from cause
        # Only the response to the commit has all receipts, and the key whose condition failed.
        if outcome.state == Outcome.STATE_COMMITTED or outcome.cause.kind == pb.AbortCause.KIND_CONDITION_FAILED:
            with contextlib.suppress(FulcrumError):
                return await self._core.read(COMMIT, self._request, deadline)
        if outcome.state == Outcome.STATE_ABORTED:
            raise TransactionAbortedError("the commit had no response, and was aborted") from cause
        for name, _ in self._writes:
            self._core.state(name).has_all_receipts = False
        return txn.CommitResponse(committed={}, receipts=[outcome.receipt])


def _may_run_again(error: FulcrumError) -> bool:
    is_by_operator = error.details is not None and error.details.abort.kind == pb.AbortCause.KIND_OPERATOR
    return error.code in ("ABORTED", "OUTCOME_EXPIRED") and not is_by_operator


async def transact(core: Core, function: Callable[[Transaction], Awaitable[T]], timeout: float | None) -> T:
    settle_deadline = core.deadline(timeout)
    deadline = settle_deadline - min((settle_deadline - now()) / 4, SETTLE_RESERVE)
    first, attempt = None, 0
    while True:
        attempt += 1
        request = txn.CommitRequest(id=(await core.client_id(deadline)).begin_transaction(), first_attempt=first)
        # Every attempt has the age of the first one, so it eventually wins its conflicts.
        first = first or request.id
        try:
            return await Transaction(core, request, attempt, deadline)._run(function, settle_deadline)
        except FulcrumError as error:
            if not _may_run_again(error):
                raise
            pause = backoff(attempt)
            if now() + 2 * pause >= deadline:
                reason = f"gave up at attempt {attempt} ({error}); nothing was applied; retry with a longer timeout"
                raise TransactionAbortedError(reason) from error
        await asyncio.sleep(pause)

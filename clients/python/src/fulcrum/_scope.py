"""Which transaction's function the current code runs in. Tasks, timers and forked children inherit that knowledge.

| the code comes from | a transaction of the same client | any other write |
| --- | --- | --- |
| a running attempt | joins it | fails |
| an ended attempt, while the outer call runs | fails | fails |
| an outer call that has returned, or another process | commits alone | is applied |
"""

import asyncio
import contextlib
import contextvars
import os
import threading
from collections.abc import Iterator

from fulcrum._core import Core
from fulcrum.errors import InvalidError
lazy from fulcrum._transaction import Transaction

# Innermost first.
_scopes: contextvars.ContextVar[tuple[Scope, ...]] = contextvars.ContextVar("scopes", default=())


class OuterCall:
    """A call of `transact` that has joined no other. All its attempts share this object."""

    def __init__(self) -> None:
        self.pid = os.getpid()
        self.has_returned = False

    def is_running(self) -> bool:
        """A forked child has only a copy of the call, which never commits."""
        return not self.has_returned and self.pid == os.getpid()


class Scope:
    """A run of a transaction's function, or of an inner function that has joined it."""

    def __init__(self, transaction: Transaction) -> None:
        self.transaction = transaction
        # Inner calls run one at a time. Two that read and write one key would otherwise lose an update.
        self.inner_call = asyncio.Lock()
        self.inner_sync_call = threading.Lock()

    @staticmethod
    def current(core: Core) -> Scope | None:
        return next((scope for scope in _enclosing() if scope.transaction._core is core), None)

    def entered(self) -> contextlib.AbstractContextManager[None]:
        return _within((self, *_enclosing()))

    @contextlib.contextmanager
    def joined(self) -> Iterator[Transaction]:
        """Surrounds an inner call."""
        transaction = self.transaction
        writes_before = transaction._write_count
        # The count comes before the check, so that a commit in another thread cannot miss this call.
        transaction._incomplete_calls += 1
        try:
            if transaction._has_ended:
                reason = "the call comes from an ended attempt of a running transaction, and would escape it"
                advice = "wait for it inside the function, or use `with fulcrum.outside_transaction()`"
                raise InvalidError(f"{reason}; nothing was applied; {advice}")
            yield transaction
        except BaseException:
            if transaction._write_count == writes_before:
                transaction._incomplete_calls -= 1
            raise
        transaction._incomplete_calls -= 1


def _enclosing() -> list[Scope]:
    return [scope for scope in _scopes.get() if scope.transaction._outer_call.is_running()]


@contextlib.contextmanager
def _within(scopes: tuple[Scope, ...]) -> Iterator[None]:
    token = _scopes.set(scopes)
    try:
        yield
    finally:
        # The garbage collector closes an abandoned coroutine in another context.
        with contextlib.suppress(ValueError):
            _scopes.reset(token)


@contextlib.contextmanager
def outside_transaction() -> Iterator[None]:
    """Lets a `with` block write from inside a transaction's function, without being a part of that transaction.

    Its writes and transactions are applied at once. They are applied again in each attempt, and stay if the transaction
    fails. The same holds for the tasks that the block starts. Raises nothing.
    """
    with _within(()):
        yield


def check_outside_transaction() -> None:
    """Rejects a write that each attempt of an enclosing transaction would repeat."""
    if _scopes.get() and _enclosing():
        reason = "a transaction's function writes outside its transaction, so each attempt would repeat the write"
        advice = "write through `t`, as in `t.put(keyspace, key, value)`, or use `with fulcrum.outside_transaction()`"
        raise InvalidError(f"{reason}; nothing was applied; {advice}")

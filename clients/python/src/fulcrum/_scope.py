"""Which transaction's function the current code runs in.

Tasks, timers, signal handlers, finalizers and forked children inherit that knowledge, and cannot be told from the
function itself. A call therefore joins a transaction only if it receives it as an argument.

| the code comes from | a write or transaction without `t` |
| --- | --- |
| any attempt of a call that still runs | fails |
| a call that has returned, or another process | is applied |
"""

import asyncio
import contextlib
import contextvars
import os
from collections.abc import Iterator
from dataclasses import dataclass, field

from fulcrum._scanned import Span, contains
from fulcrum.errors import InvalidError

_scope: contextvars.ContextVar[Scope | None] = contextvars.ContextVar("scope", default=None)


class OuterCall:
    """A call of `Client.transact`. All its attempts share this object."""

    def __init__(self) -> None:
        self.pid = os.getpid()
        self.has_returned = False

    def __enter__(self) -> OuterCall:
        if current_scope():
            raise InvalidError(
                "a transaction begins while the function of another one runs; nothing was applied; to join that one,"
                " pass `t` as the first argument or call `t.transact(function)`; to commit alone, as a signal handler"
                " or finalizer must, use `with fulcrum.outside_transaction()`"
            )
        return self

    def __exit__(self, *_: object) -> None:
        self.has_returned = True

    def is_running(self) -> bool:
        """A forked child has only a copy of the call, which never commits."""
        return not self.has_returned and self.pid == os.getpid()


class PlainReads:
    """What the function of one attempt has read outside its transaction. The commit does not check these reads."""

    def __init__(self) -> None:
        self.keys: set[tuple[str, bytes]] = set()
        self.ranges: dict[object, tuple[str, Span]] = {}
        """The keyspace of each scan, and the keys that it has covered so far."""

    def cover(self, keyspace: str, key: bytes) -> bool:
        # The read of another thread can still arrive.
        ranges = self.ranges.copy().values()
        return (keyspace, key) in self.keys or any(name == keyspace and contains(span, key) for name, span in ranges)


@dataclass
class Scope:
    """A run of a transaction's function, or of an inner function that has joined it."""

    call: OuterCall
    plain_reads: PlainReads
    inner_call: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Inner calls run one at a time. Two that read and write one key would otherwise lose an update."""


def current_scope() -> Scope | None:
    scope = _scope.get()
    return scope if scope and scope.call.is_running() else None


@contextlib.contextmanager
def within(scope: Scope | None) -> Iterator[None]:
    token = _scope.set(scope)
    try:
        yield
    finally:
        # The garbage collector closes an abandoned coroutine in another context.
        with contextlib.suppress(ValueError):
            _scope.reset(token)


@contextlib.contextmanager
def outside_transaction() -> Iterator[None]:
    """Lets a `with` block inside a transaction's function read and write, without being a part of that transaction.

    Its writes and transactions are applied at once. They are applied again in each attempt, and stay if the transaction
    fails. The commit does not check its reads. The same holds for the tasks that the block starts. Raises nothing.
    """
    with within(None):
        yield


def check_outside_transaction() -> None:
    """Rejects a write that each attempt of an enclosing transaction would repeat."""
    if current_scope():
        reason = "a transaction's function writes outside its transaction, so each attempt would repeat the write"
        advice = "write through `t`, as in `t.put(keyspace, key, value)`, or use `with fulcrum.outside_transaction()`"
        raise InvalidError(f"{reason}; nothing was applied; {advice}")

"""The asyncio client. It has the calls of the synchronous client."""

from collections.abc import Sequence
from typing import Unpack

from fulcrum import _client
from fulcrum._client import Client
from fulcrum._config import ConnectOptions
from fulcrum._keyspace import Keyspace, Scan
from fulcrum._lease import Lease, Lock
from fulcrum._runtime import Opening
from fulcrum._transaction import Transaction
from fulcrum._watch import Watch

__all__ = ["Client", "Keyspace", "Lease", "Lock", "Scan", "Transaction", "Watch", "connect"]


def connect(routers: str | Sequence[str] | None = None, **options: Unpack[ConnectOptions]) -> Opening[Client]:
    """Like `fulcrum.connect`. Use it with `await` or with `async with`."""
    return Opening(lambda: _client.connect(routers, options))

"""The asyncio client. It has the calls of the synchronous client."""

from fulcrum._client import Client, connect
from fulcrum._keyspace import Keyspace, Scan
from fulcrum._lease import Lease, Lock
from fulcrum._snapshot import Snapshot
from fulcrum._transaction import Transaction
from fulcrum._watch import Watch

__all__ = ["Client", "Keyspace", "Lease", "Lock", "Scan", "Snapshot", "Transaction", "Watch", "connect"]

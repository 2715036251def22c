"""The asyncio client. It has the calls of the synchronous client."""

from fulcrum._client import Client, connect
from fulcrum._keyspace import Keyspace
from fulcrum._lease import Lease, Lock
from fulcrum._mirror import Mirror
from fulcrum._scans import Scan
from fulcrum._snapshot import Snapshot
from fulcrum._transaction import Transaction
from fulcrum._watch import Watch

__all__ = ["Client", "Keyspace", "Lease", "Lock", "Mirror", "Scan", "Snapshot", "Transaction", "Watch", "connect"]

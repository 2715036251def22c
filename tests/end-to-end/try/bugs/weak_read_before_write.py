"""From rate_limiter.py. The bug: the limiter writes a count that it has computed from an `eventual` read."""

import os
import time

import fulcrum

db = fulcrum.connect()
limits = db.create_keyspace("limits", groups=1, codec=fulcrum.JSON)
visits = db.create_keyspace("audit", groups=1, codec=fulcrum.JSON)


def allow(user: str, limit: int) -> bool:
    # This stale read is harmless, so the search must tell the two keyspaces apart.
    visits.put(user, time.time())
    visits.get(user, level="eventual")
    if "FIXED" in os.environ:
        return limits.increment(user, ttl=60) <= limit
    found = limits.get(user, level="eventual")
    count: int = (found.value if found else 0) + 1
    limits.put(user, count, ttl=60)
    return count <= limit


answers = []
for _ in range(3):
    answers.append(allow("alice", limit=2))
    time.sleep(0.2)
assert answers == [True, True, False], answers

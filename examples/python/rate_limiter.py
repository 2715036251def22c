"""A rate limiter with fixed windows. The first request of a user starts a window. A refused one stores nothing."""

import math
import time

import fulcrum

limits = fulcrum.connect().create_keyspace("limits", exist_ok=True)


def retry_after(user: str, limit: int = 100, window: float = 60) -> int:
    """Returns 0 and counts the request if it is allowed. Otherwise returns the seconds until the window ends."""
    try:
        limits.increment(user, ttl=window, at_most=limit)  # the time to live applies only if the key is created
    except fulcrum.ConditionFailedError as refused:
        remaining = refused.expires_at_ms / 1000 - time.time() if refused.expires_at_ms else window
        return max(math.ceil(remaining), 1)  # this clock can be ahead of the cluster's
    return 0


if __name__ == "__main__":
    print([retry_after("alice", limit=2) == 0 for _ in range(3)])

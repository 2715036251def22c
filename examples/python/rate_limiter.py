"""A rate limiter with fixed windows. The first request of a user starts a window."""

import fulcrum

limits = fulcrum.connect().create_keyspace("limits", exist_ok=True)


def allow(user: str, limit: int = 100, window: float = 60) -> bool:
    return limits.increment(user, ttl=window) <= limit  # the time to live applies only if the key is created


if __name__ == "__main__":
    print([allow("alice", limit=2) for _ in range(3)])

"""A configuration cache. Reads come from memory, and are at most 2 s old. During an outage, they can be 1 h old."""

import fulcrum

config = fulcrum.connect().create_keyspace("config", exist_ok=True, codec=fulcrum.JSON)
cache = config.mirror(("app",), max_stale=2, if_unreachable=3600)


def setting(name: str, default: object = None) -> object:
    entry = cache.get(("app", name))
    return entry.value if entry else default


if __name__ == "__main__":
    config.put(("app", "colours"), ["green", "white"])
    print(setting("colours"))

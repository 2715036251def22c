"""A configuration cache. It is complete before its first use, and then follows every change."""

import contextlib
import threading

import fulcrum

config = fulcrum.connect().create_keyspace("config", exist_ok=True)


class Cache:
    def __init__(self, prefix: str) -> None:
        self.values: dict[bytes, bytes] = {}
        self._complete = threading.Event()
        threading.Thread(target=self._follow, args=(prefix,), daemon=True).start()
        self._complete.wait()

    def _follow(self, prefix: str) -> None:
        while True:
            values: dict[bytes, bytes] = {}
            # A watch resumes by itself. Only a long outage ends it, and the cache then loads all values again.
            with contextlib.suppress(fulcrum.CompactedError, fulcrum.UnavailableError):
                for change in config.watch(prefix, include_current=True):
                    if change.kind == "current_complete":
                        self.values = values
                        self._complete.set()
                    elif change.kind in ("current", "put"):
                        values[change.key] = change.value
                    else:
                        values.pop(change.key, None)


if __name__ == "__main__":
    config.put("app/colour", "green")
    print(Cache("app/").values)

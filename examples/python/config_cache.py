"""A configuration cache. It is complete before its first use, and then follows every change."""

import contextlib
import threading

import fulcrum

config = fulcrum.connect().create_keyspace("config", exist_ok=True, codec=fulcrum.JSON)


class Cache:
    def __init__(self, service: str) -> None:
        self._complete = threading.Event()
        threading.Thread(target=self._follow, args=(service,), daemon=True).start()
        self._complete.wait()

    def _follow(self, service: str) -> None:
        while True:
            values: dict[str, object] = {}
            # A watch resumes by itself. Only a long outage ends it, and the cache then loads all values again.
            with contextlib.suppress(fulcrum.CompactedError, fulcrum.UnavailableError):
                for change in config.watch((service,), include_current=True):
                    if change.kind == "current_complete":
                        self.values = values
                        self._complete.set()
                    elif change.kind in ("current", "put"):
                        values[change.parts[1]] = change.value
                    else:
                        values.pop(change.parts[1], None)


if __name__ == "__main__":
    config.put(("app", "colours"), ["green", "white"])
    print(Cache("app").values)

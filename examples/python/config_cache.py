"""A configuration cache. It is complete before its first use, and then follows every change."""

import logging
import threading
import time

import fulcrum

config = fulcrum.connect().create_keyspace("config", exist_ok=True, codec=fulcrum.JSON)


class Cache:
    def __init__(self, service: str) -> None:
        self._complete = threading.Event()
        threading.Thread(target=self._follow, args=(service,), daemon=True).start()
        self._complete.wait()

    def _follow(self, service: str) -> None:
        while True:
            try:
                self._load_and_watch(service)
            except fulcrum.FulcrumError as error:
                # A watch resumes by itself. It ends after a long outage, or if the keyspace is dropped or replaced.
                logging.warning("the configuration may be stale; loading it again: %s", error)
                time.sleep(1)

    def _load_and_watch(self, service: str) -> None:
        values: dict[str, object] = {}
        with config.watch((service,), include_current=True) as watch:
            for change in watch:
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

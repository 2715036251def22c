"""A cache backend for Django. With `SESSION_ENGINE = "django.contrib.sessions.backends.cache"`, it holds sessions.

    CACHES = {"default": {"BACKEND": "fulcrum.django.Cache", "LOCATION": "r1:7400", "OPTIONS": {"keyspace": "cache"}}}

`LOCATION` and the other `OPTIONS` are arguments of `fulcrum.connect`. The first call creates a missing keyspace. It
must not be `leaderless`, because `add` needs a condition. Values are pickled, so only trusted clients may write to it.
"""

import contextlib
import pickle
from collections.abc import Iterable, Mapping
from typing import Any

from asgiref.sync import sync_to_async
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache

import fulcrum

_PICKLE = fulcrum.Codec[Any](pickle.dumps, pickle.loads)
# Django creates a backend for each thread or greenlet. Those with the same settings share a client.
_keyspaces: dict[str, fulcrum.Keyspace[Any]] = {}


class Cache(BaseCache):
    """Implements Django's cache API. `add`, `touch` and `incr` are atomic. Calls raise the errors of `fulcrum`."""

    def __init__(self, location: str | list[str], params: dict[str, Any]) -> None:
        super().__init__(params)
        self._settings = {"routers": location or None, **params.get("OPTIONS", {})}
        self._settings_id = repr(self._settings)

    @property
    def _keyspace(self) -> fulcrum.Keyspace[Any]:
        if self._settings_id not in _keyspaces:
            settings = dict(self._settings)
            name = settings.pop("keyspace", "cache")
            keyspace = fulcrum.connect(**settings).create_keyspace(name, exist_ok=True, codec=_PICKLE)
            _keyspaces.setdefault(self._settings_id, keyspace)
        return _keyspaces[self._settings_id]

    def _key(self, key: Any, version: int | None) -> fulcrum.Key:
        return "django", self.key_prefix, self.make_and_validate_key(key, version)

    def _ttl(self, timeout: Any) -> float | None:
        """`None` means forever. 0 means that the value has expired already."""
        seconds = self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout
        return None if seconds is None else max(float(seconds), 0)

    def _write(self, key: fulcrum.Key, value: Any, timeout: Any, **condition: Any) -> bool:
        """Returns whether the condition held."""
        ttl = self._ttl(timeout)
        with contextlib.suppress(fulcrum.ConditionFailedError):
            if ttl == 0:
                self._keyspace.delete(key, **condition)
            else:
                self._keyspace.put(key, value, ttl=ttl, **condition)
            return True
        return False

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        entry = self._keyspace.get(self._key(key, version))
        return entry.value if entry else default

    def set(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> None:
        self._write(self._key(key, version), value, timeout)

    def add(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        return self._write(self._key(key, version), value, timeout, if_absent=True)

    def touch(self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        # Unlike `Keyspace.touch`, this can shorten or remove an expiry.
        while entry := self._keyspace.get(self._key(key, version)):
            if self._write(entry.key, entry.value, timeout, if_version=entry.version):
                return True
        return False

    def incr(self, key: Any, delta: int = 1, version: int | None = None) -> Any:
        sums = []

        def add(values: list[Any]) -> Any:
            if not values:
                raise ValueError(f"Key '{key}' not found")
            sums.append(values[0] + delta)
            return sums[-1]

        self._keyspace.update(self._key(key, version), add)
        return sums[-1]

    async def aincr(self, key: Any, delta: int = 1, version: int | None = None) -> Any:
        # The inherited method reads and then writes, so it loses concurrent increments.
        return await sync_to_async(self.incr)(key, delta, version)

    def delete(self, key: Any, version: int | None = None) -> bool:
        return self._keyspace.delete(self._key(key, version)).existed

    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        keys = list(keys)
        rows = self._keyspace.get_many([self._key(key, version) for key in keys])
        return {key: row.value for key, row in zip(keys, rows, strict=True) if row}

    def set_many(
        self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        ttl = self._ttl(timeout)
        if ttl == 0:
            self.delete_many(data, version)
        else:
            self._keyspace.put_many({self._key(key, version): value for key, value in data.items()}, ttl=ttl)
        return []

    def delete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        self._keyspace.delete_many([self._key(key, version) for key in keys])

    def clear(self) -> None:
        """Deletes the keys with this cache's `KEY_PREFIX`."""
        self._keyspace.delete_prefix(("django", self.key_prefix))

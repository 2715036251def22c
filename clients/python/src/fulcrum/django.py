"""A cache backend for Django. With `SESSION_ENGINE = "django.contrib.sessions.backends.cache"`, it holds sessions.

    CACHES = {"default": {"BACKEND": "fulcrum.django.Cache", "LOCATION": "r1:7400", "OPTIONS": {"keyspace": "cache"}}}

`LOCATION` and the other `OPTIONS` are arguments of `fulcrum.connect`. The first call creates a missing keyspace. It
must not be `leaderless`, because `add` needs a condition. Values are pickled, so only trusted clients may write to it.
Keys and values can have any size.
"""

import contextlib
import hashlib
import pickle
import time
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from asgiref.sync import sync_to_async
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache

import fulcrum
from fulcrum._core import backoff
from fulcrum._large import LargeValues, TupleKey
from fulcrum.v1 import types_pb2 as pb

# A longer key is replaced by its hash. A character needs up to 4 of the 4,096 bytes of a key.
_KEY_CHARACTERS_MAX = 500
# Django creates a backend for each thread or greenlet. Those with the same settings share a client.
_stores: dict[str, LargeValues] = {}


class Cache(BaseCache):
    """Implements Django's cache API. `add`, `touch` and `incr` are atomic. Calls raise the errors of `fulcrum`."""

    def __init__(self, location: str | list[str], params: dict[str, Any]) -> None:
        super().__init__(params)
        self._settings = {"routers": location or None, **params.get("OPTIONS", {})}
        self._settings_id = repr(self._settings)

    @property
    def _store(self) -> LargeValues:
        if self._settings_id not in _stores:
            settings = dict(self._settings)
            name = settings.pop("keyspace", "cache")
            keyspace = fulcrum.connect(**settings).create_keyspace(name, exist_ok=True)
            _stores.setdefault(self._settings_id, LargeValues(keyspace))
        return _stores[self._settings_id]

    def _key(self, key: Any, version: int | None) -> TupleKey:
        name = self.make_and_validate_key(key, version)
        if len(name) > _KEY_CHARACTERS_MAX:
            name = hashlib.sha256(name.encode()).digest()
        return "django", self.key_prefix, fulcrum.partition(name)

    def _ttl(self, timeout: Any) -> float | None:
        """`None` means forever. 0 means that the value has expired already."""
        seconds = self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout
        return None if seconds is None else max(float(seconds), 0)

    def _read(self, row: fulcrum.Row | None) -> bytes | None:
        if not row:
            return None
        try:
            return self._store.read(row)
        except fulcrum.DecodeError:
            # A concurrent `clear` has deleted only the chunks. The remaining key would block `add`.
            self._store.replace(row.parts, row, None)
            return None

    @contextlib.contextmanager
    def _deleting_on_failure(self, keys: list[TupleKey]) -> Iterator[LargeValues]:
        """A failed write must not leave the outdated values. Only an unavailable group can still have them."""
        store = self._store
        try:
            yield store
        except Exception as error:
            try:
                store.set_many(dict.fromkeys(keys))
            except fulcrum.FulcrumError as failure:
                error.add_note(f"the cache may still have the earlier value ({failure.code}); delete it later")
            raise

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        data = self._read(self._store.keyspace.get(self._key(key, version)))
        return default if data is None else _load(data)

    def set(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> None:
        key = self._key(key, version)
        with self._deleting_on_failure([key]) as store:
            ttl = self._ttl(timeout)
            store.set(key, None if ttl == 0 else _dump(value), ttl)

    def add(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        ttl = self._ttl(timeout)
        return self._store.replace(self._key(key, version), None, None if ttl == 0 else _dump(value), ttl)

    def touch(self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        # Unlike `Keyspace.touch`, this can shorten or remove an expiry.
        key = self._key(key, version)
        ttl = self._ttl(timeout)
        began_ms = self._store.time_ms()
        failures = 0
        while (row := self._store.keyspace.get(key)) and (data := self._read(row)):
            # A concurrent call may have set the same timeout. The callers of a hot key thus share one write.
            if ttl is None and row.expires_at_ms is None:
                return True
            if ttl and began_ms <= (row.expires_at_ms or 0) - 1000 * ttl <= self._store.time_ms():
                return True

            if self._store.replace(key, row, None if ttl == 0 else data, ttl):
                return True
            failures += 1
            time.sleep(backoff(failures))
        return False

    def incr(self, key: Any, delta: int = 1, version: int | None = None) -> Any:
        stored_key = fulcrum.encode_key(self._key(key, version))
        missing = f"Key '{key}' not found"

        # The group adds to a counter itself, so concurrent calls do not conflict.
        if _is_counter(delta):
            write = pb.Write(key=stored_key, condition={"exists": {}}, increment={"by": delta})
            try:
                [outcome] = self._store.apply([write])
                if outcome.HasField("condition_failed"):
                    raise ValueError(missing)
                return outcome.incremented.value
            except fulcrum.InvalidError as error:
                if error.code != "NOT_INCREMENTED":
                    raise

        # Other numbers are pickled.
        sums = []

        def add(values: list[bytes]) -> bytes:
            if not values:
                raise ValueError(missing)
            sums.append(_load(values[0]) + delta)
            return _dump(sums[-1])

        with fulcrum.outside_transaction():
            self._store.keyspace.update(stored_key, add)
        return sums[-1]

    async def aincr(self, key: Any, delta: int = 1, version: int | None = None) -> Any:
        # The inherited method reads and then writes, so it loses concurrent increments.
        return await sync_to_async(self.incr)(key, delta, version)

    def delete(self, key: Any, version: int | None = None) -> bool:
        return self._store.set(self._key(key, version), None)

    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        keys = list(keys)
        rows = self._store.keyspace.get_many([self._key(key, version) for key in keys], allow_torn=True)
        return {key: _load(data) for key, row in zip(keys, rows, strict=True) if (data := self._read(row))}

    def set_many(
        self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        values = {self._key(key, version): value for key, value in data.items()}
        with self._deleting_on_failure(list(values)) as store:
            ttl = self._ttl(timeout)
            store.set_many({key: None if ttl == 0 else _dump(value) for key, value in values.items()}, ttl or None)
        return []

    async def aset_many(
        self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> Any:
        # The inherited method stops at the first failure, and leaves the outdated values of the later keys.
        return await sync_to_async(self.set_many)(data, timeout, version)

    def delete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        self._store.set_many({self._key(key, version): None for key in keys})

    def clear(self) -> None:
        """Deletes the keys with this cache's `KEY_PREFIX`."""
        self._store.delete_prefix(("django", self.key_prefix))


def _is_counter(value: Any) -> bool:
    return type(value) is int and value.bit_length() < 64


def _dump(value: Any) -> bytes:
    return b"%d" % value if _is_counter(value) else pickle.dumps(value)


def _load(data: bytes) -> Any:
    return pickle.loads(data) if data.startswith(pickle.PROTO) else int(data)

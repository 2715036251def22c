"""Values of any size, for the adapters of Django and LangGraph.

A large value is stored in chunks under `("chunk", *key, id, number)`. Its key holds a reference to them. Each key has a
partition key, so its chunks are in its group. A write has two steps:

1. It *stages* the chunks under a new id, with a short time to live. After an interruption, they expire.
2. One log entry *publishes* the value. It renews the chunks, writes the reference, and deletes the replaced chunks.

An `async` keyspace cannot renew, so step 1 gives its chunks their whole time to live.
"""

import contextlib
import secrets
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from fulcrum import _wire as wire
from fulcrum._core import backoff
from fulcrum._keys import encode_key, shown
from fulcrum._results import Row
from fulcrum._sync import Keyspace
from fulcrum._threads import run
from fulcrum.errors import DecodeError, FulcrumError
from fulcrum.v1 import types_pb2 as pb

TupleKey = tuple[Any, ...]
# A request with this much data passes nginx.
CHUNK_BYTES = 512 << 10
# Seconds until staged chunks expire.
STAGING_TTL = 600.0
# Chunks are written before their reference, and must outlive it. They get this many seconds more.
TTL_MARGIN = 60.0
# A renewal cannot remove an expiry. The chunks of a value without one live for 1,000 years.
FOREVER = 1000 * 365 * 86400.0
# Seconds that `discard` waits for its read.
DISCARD_READ_TIMEOUT = 1.0
# A reference is this byte, the id in hexadecimal, a space, and the number of chunks.
REFERENCE = b"\xff"


@dataclass
class _Staged:
    """A write that is ready for step 2."""

    write: pb.Write
    chunks: dict[bytes, memoryview] = field(default_factory=dict)
    renewals: list[pb.Write] = field(default_factory=list)


class LargeValues:
    """Reads and writes values of any size. The timeout applies to each request. Writing `None` deletes the key."""

    def __init__(self, keyspace: Keyspace[bytes]) -> None:
        self.keyspace = keyspace
        self._access = keyspace._access

    def read(self, row: Row | None) -> bytes | None:
        """Returns the value of a row, or a newer one if its chunks were replaced. `None` means that the key is gone.

        Raises `DecodeError` if the current value lacks a chunk.
        """
        while row and (keys := _chunk_keys(row)):
            chunks = [chunk.value for key in keys if (chunk := self.keyspace.get(key, level="session"))]
            if len(chunks) == len(keys):
                return b"".join(chunks)

            current = self.keyspace.get(row.key, level="session")
            if current and current.version == row.version:
                raise DecodeError(f"a chunk of {shown(row.key)} was deleted; replace or delete the value", key=row.key)
            row = current
        return row.value if row else None

    def create(self, values: Mapping[TupleKey, bytes]) -> None:
        """Writes new keys of one partition key in their order. Up to 1,024 keys and chunks appear at once."""
        staged = []
        room = CHUNK_BYTES
        for key, value in values.items():
            staged.append(self._stage(key, value, None, room))
            room -= 0 if staged[-1].chunks else len(value)
        self._publish(staged, [])

    def replace(self, key: TupleKey, old: Row | None, value: bytes | None, ttl: float | None = None) -> bool:
        """Writes a key if it is still `old`, and returns whether it was."""
        staged = self._stage(key, value, ttl, CHUNK_BYTES)
        is_applied = self._swap(old, staged)
        if not is_applied:
            self.keyspace.delete_many(list(staged.chunks))
        return is_applied

    def set(self, key: TupleKey, value: bytes | None, ttl: float | None = None) -> bool:
        """Writes a key, and returns whether it had a value. It reads the key first, to find the chunks to delete."""
        staged = self._stage(key, value, ttl, CHUNK_BYTES)
        failures = 0
        while True:
            old = self.keyspace.get(key)
            # Small values need no condition, so their writers never conflict.
            if not (failures or staged.chunks or _chunk_keys(old)):
                return self.apply([staged.write])[0].applied.existed
            if self._swap(old, staged):
                return old is not None
            failures += 1
            time.sleep(backoff(failures))

    def set_many(self, values: Mapping[TupleKey, bytes | None], ttl: float | None = None) -> None:
        """Like `set` for each key. Small values share their requests."""
        puts = {}
        deletes = []
        for (key, value), old in zip(values.items(), self.keyspace.get_many(list(values)), strict=True):
            if _chunk_keys(old) or (value and _needs_chunks(value, CHUNK_BYTES)):
                self.set(key, value, ttl)
            elif value is None:
                deletes.append(key)
            else:
                puts[key] = value
        self.keyspace.put_many(puts, ttl=ttl)
        self.keyspace.delete_many(deletes)

    def discard(self, keys: list[TupleKey]) -> None:
        """Deletes keys in all available groups. If the keys cannot be read, their chunks stay until they expire."""
        rows: list[Row | None] = []
        with contextlib.suppress(FulcrumError):
            rows = self.keyspace.get_many(keys, timeout=DISCARD_READ_TIMEOUT)
        self.keyspace.delete_many([*keys, *(chunk for row in rows for chunk in _chunk_keys(row))])

    def delete_rows(self, rows: Iterable[Row]) -> None:
        """Deletes rows of one partition key in their order. A row and its chunks share a request."""
        keys: list[bytes] = []
        for row in rows:
            of_row = [row.key, *_chunk_keys(row)]
            if len(keys) + len(of_row) > wire.BATCH_MAX:
                self.keyspace.delete_many(keys)
                keys = []
            keys += of_row
        self.keyspace.delete_many(keys)

    def delete_prefix(self, prefix: TupleKey) -> None:
        """Deletes all keys with a prefix, and then their chunks."""
        self.keyspace.delete_prefix(prefix)
        self.keyspace.delete_prefix(("chunk", *prefix))

    def apply(self, writes: list[pb.Write]) -> list[pb.WriteOutcome]:
        """Sends writes of one partition key in their order, in as few log entries as possible."""
        outcomes = []
        for part in wire.batches([write.ByteSize() for write in writes]):
            outcomes += run(self._access.write_entry(writes[part], self._access.core.deadline(None)))
        return outcomes

    def time_ms(self) -> int:
        """Estimates the time of the cluster, which expiries use."""
        core = self._access.core
        return run(core.client_id(core.deadline(None))).time_ms()

    def _stage(self, key: TupleKey, value: bytes | None, ttl: float | None, room: int) -> _Staged:
        """Stores the chunks of a value that exceeds `room`."""
        encoded = encode_key(key)
        if value is None:
            return _Staged(pb.Write(key=encoded, delete={}))
        if not _needs_chunks(value, room):
            return _Staged(pb.Write(key=encoded, put={"value": value, "ttl_ms": wire.ttl_ms(ttl)}))

        starts = range(0, len(value), CHUNK_BYTES)
        reference = b"%b%b %d" % (REFERENCE, secrets.token_hex(16).encode(), len(starts))
        staged = _Staged(pb.Write(key=encoded, put={"value": reference, "ttl_ms": wire.ttl_ms(ttl)}))
        lifetime = FOREVER if ttl is None else ttl + TTL_MARGIN
        renews = lifetime > STAGING_TTL and run(self._access.mode(self._access.core.deadline(None))) != pb.MODE_ASYNC

        for chunk_key, start in zip(_referenced_keys(encoded, reference), starts, strict=True):
            chunk = staged.chunks[chunk_key] = memoryview(value)[start : start + CHUNK_BYTES]
            written = self.keyspace.put(chunk_key, bytes(chunk), ttl=STAGING_TTL if renews else lifetime)
            if renews:
                renew = pb.Write.Renew(ttl_ms=wire.ttl_ms(lifetime))
                staged.renewals.append(pb.Write(key=chunk_key, condition={"version": written.version}, renew=renew))
        return staged

    def _swap(self, old: Row | None, staged: _Staged) -> bool:
        staged.write.condition.CopyFrom(pb.Condition(version=old.version) if old else pb.Condition(absent={}))
        # No id is used twice, so the old chunks are obsolete even if the condition fails.
        return self._publish([staged], _chunk_keys(old))

    def _publish(self, staged: list[_Staged], obsolete: list[bytes]) -> bool:
        """Returns whether the condition of the last value held."""
        renewals = [renewal for one in staged for renewal in one.renewals]
        writes = [*renewals, *(one.write for one in staged)]
        outcomes = self.apply([*writes, *(pb.Write(key=key, delete={}) for key in obsolete)])

        # Staged chunks have expired if this process was suspended.
        chunks = {key: chunk for one in staged for key, chunk in one.chunks.items()}
        for renewal, outcome in zip(renewals, outcomes, strict=False):
            if not outcome.HasField("applied"):
                self.keyspace.put(renewal.key, bytes(chunks[renewal.key]), ttl=renewal.renew.ttl_ms / 1000)
        return outcomes[len(writes) - 1].HasField("applied")


def _needs_chunks(value: bytes, room: int) -> bool:
    return len(value) > room or value.startswith(REFERENCE)


def _chunk_keys(row: Row | None) -> list[bytes]:
    return _referenced_keys(row.key, row.value) if row and row.value.startswith(REFERENCE) else []


def _referenced_keys(key: bytes, reference: bytes) -> list[bytes]:
    value_id, count = reference.removeprefix(REFERENCE).split()
    return [encode_key(("chunk",)) + key + encode_key((value_id.decode(), number)) for number in range(int(count))]

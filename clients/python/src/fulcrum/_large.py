"""Values of any size, for the adapters of Django and LangGraph.

A large value is stored in chunks under `("chunk", *key, id, number)`. Its key holds a reference to them. Each key has a
partition key, so its chunks are in its group. A write has three steps:

1. It *stages* the chunks under a new id, with a short time to live. After an interruption, they expire.
2. One log entry *publishes* the value. It renews the chunks, and writes the reference and two empty keys. Chunk 0
   tells published chunks from staged ones. The *flag* `("chunk", *key)` says that the key has published chunks.
3. If the flag exists, the writer *sweeps*: it deletes the published chunks of other values. After an interruption, the
   next write of the key does that.

An `async` keyspace cannot renew, so step 1 gives its chunks their whole time to live.
"""

import secrets
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from fulcrum import _wire as wire
from fulcrum._keys import encode_key, shown
from fulcrum._results import Row
from fulcrum._scope import outside_transaction
from fulcrum._sync import Keyspace
from fulcrum._threads import run
from fulcrum._writes import write_entry
from fulcrum.errors import DecodeError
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
# A reference is this byte, the id in hexadecimal, a space, and the number of chunks.
REFERENCE = b"\xff"


@dataclass
class _Staged:
    """A write that is ready for step 2."""

    write: pb.Write
    chunks: dict[bytes, memoryview] = field(default_factory=dict)
    renewals: list[pb.Write] = field(default_factory=list)
    marks: list[pb.Write] = field(default_factory=list)
    """The puts of chunk 0 and of the flag."""


class LargeValues:
    """Reads and writes values of any size. The timeout applies to each request. Writing `None` deletes the key.

    A framework knows no transactions, so the writes also work inside a transaction's function.
    """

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

    @outside_transaction()
    def create(self, values: Mapping[TupleKey, bytes]) -> None:
        """Writes new keys of one partition key in their order. Up to 1,024 keys and chunks appear at once."""
        staged = []
        room = CHUNK_BYTES
        for key, value in values.items():
            staged.append(self._stage(key, value, None, room))
            room -= 0 if staged[-1].chunks else len(value)
        self._publish(staged)

    @outside_transaction()
    def replace(self, key: TupleKey, old: Row | None, value: bytes | None, ttl: float | None = None) -> bool:
        """Writes a key if it is still `old`, and returns whether it was."""
        staged = self._stage(key, value, ttl, CHUNK_BYTES)
        staged.write.condition.CopyFrom(pb.Condition(version=old.version) if old else pb.Condition(absent={}))
        outcome = self._publish([staged])
        if staged.chunks or _chunk_keys(old):
            self._sweep([key])
        return outcome.HasField("applied")

    @outside_transaction()
    def set(self, key: TupleKey, value: bytes | None, ttl: float | None = None) -> bool:
        """Writes a key, and returns whether it had a value. It needs no condition, so writers never conflict."""
        outcome = self._publish([self._stage(key, value, ttl, CHUNK_BYTES)])
        self._sweep([key])
        return outcome.applied.existed

    @outside_transaction()
    def set_many(self, values: Mapping[TupleKey, bytes | None], ttl: float | None = None) -> None:
        """Like `set` for each key. Small values share their requests."""
        puts = {}
        deletes = []
        for key, value in values.items():
            if value is None:
                deletes.append(key)
            elif _needs_chunks(value, CHUNK_BYTES):
                self.set(key, value, ttl)
            else:
                puts[key] = value
        self.keyspace.put_many(puts, ttl=ttl)
        self.keyspace.delete_many(deletes)
        self._sweep([*puts, *deletes])

    @outside_transaction()
    def delete_rows(self, rows: Iterable[Row]) -> None:
        """Deletes rows of one partition key in their order. A row and its chunks share a request."""
        keys: list[bytes] = []
        for row in rows:
            chunks = _chunk_keys(row)
            of_row = [row.key, _flag_key(row.key), *chunks] if chunks else [row.key]
            if len(keys) + len(of_row) > wire.BATCH_MAX:
                self.keyspace.delete_many(keys)
                keys = []
            keys += of_row
        self.keyspace.delete_many(keys)

    @outside_transaction()
    def delete_prefix(self, prefix: TupleKey) -> None:
        """Deletes all keys with a prefix, and then their chunks."""
        self.keyspace.delete_prefix(prefix)
        self.keyspace.delete_prefix(("chunk", *prefix))

    def apply(self, writes: list[pb.Write]) -> list[pb.WriteOutcome]:
        """Sends writes of one partition key in their order, in as few log entries as possible."""
        outcomes: list[pb.WriteOutcome] = []
        for part in wire.batches([write.ByteSize() for write in writes]):
            outcomes += run(write_entry(self._access, writes[part], self._access.core.deadline(None)))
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
        reference = b"%b%b %d" % (REFERENCE, secrets.token_hex(16).encode(), 1 + len(starts))
        staged = _Staged(pb.Write(key=encoded, put={"value": reference, "ttl_ms": wire.ttl_ms(ttl)}))
        lifetime = FOREVER if ttl is None else ttl + TTL_MARGIN
        renews = lifetime > STAGING_TTL and run(self._access.mode(self._access.core.deadline(None))) != pb.MODE_ASYNC

        first_key, *chunk_keys = _referenced_keys(encoded, reference)
        staged.chunks[first_key] = memoryview(b"")
        for empty_key in (first_key, _flag_key(encoded)):
            staged.marks.append(pb.Write(key=empty_key, put={"ttl_ms": wire.ttl_ms(lifetime)}))

        for chunk_key, start in zip(chunk_keys, starts, strict=True):
            chunk = staged.chunks[chunk_key] = memoryview(value)[start : start + CHUNK_BYTES]
            written = self.keyspace.put(chunk_key, bytes(chunk), ttl=STAGING_TTL if renews else lifetime)
            if renews:
                renew = pb.Write.Renew(ttl_ms=wire.ttl_ms(lifetime))
                staged.renewals.append(pb.Write(key=chunk_key, condition={"version": written.version}, renew=renew))
        return staged

    def _publish(self, staged: list[_Staged]) -> pb.WriteOutcome:
        """Returns the outcome of the last value."""
        writes = [*(write for one in staged for write in one.renewals), *(one.write for one in staged)]
        last_value = len(writes) - 1
        # A huge value needs several entries. A sweep between them must not find chunk 0 before the reference.
        writes += [mark for one in staged for mark in one.marks]
        outcomes = self.apply(writes)

        applied = {write.key for write, outcome in zip(writes, outcomes, strict=True) if outcome.HasField("applied")}
        for one in staged:
            if renewals := [write for write in one.renewals if write.key not in applied]:
                self._restore(one, renewals)
        return outcomes[last_value]

    def _restore(self, staged: _Staged, renewals: list[pb.Write]) -> None:
        """Writes chunks again that `delete_prefix` has deleted, or that have expired in a suspended process."""
        for renewal in renewals:
            self.keyspace.put(renewal.key, bytes(staged.chunks[renewal.key]), ttl=renewal.renew.ttl_ms / 1000)

        current = self.keyspace.get(staged.write.key, level="session")
        if _chunk_keys(current) != list(staged.chunks):
            self.keyspace.delete_many(list(staged.chunks))

    def _sweep(self, keys: list[TupleKey]) -> None:
        flags = self.keyspace.get_many([("chunk", *key) for key in keys], level="session")
        for key, flag in zip(keys, flags, strict=True):
            if flag:
                self._delete_replaced_chunks(key, flag)

    def _delete_replaced_chunks(self, key: TupleKey, flag: Row) -> None:
        rows = self.keyspace.scan(flag.key, keys_only=True, level="session")
        chunks = [row for row in rows if len(row.parts) == len(flag.parts) + 2]
        published = {row.parts[-2] for row in chunks if row.parts[-1] == 0}

        # This read follows the scan, so each other published value was replaced.
        used = _chunk_keys(self.keyspace.get(key, level="session"))
        self.keyspace.delete_many([row.key for row in chunks if row.parts[-2] in published and row.key not in used])

        # The flag must outlive the chunks in use, although a rejected `replace` has given it another expiry.
        expiry_ms = next((row.expires_at_ms for row in chunks if row.key in used), None) or 0
        unchanged = pb.Condition(version=flag.version)
        if not used:
            self.apply([pb.Write(key=flag.key, condition=unchanged, delete={})])
        elif expiry_ms > (flag.expires_at_ms or 0):
            self.apply([pb.Write(key=flag.key, condition=unchanged, put={"expires_at_ms": expiry_ms})])


def _flag_key(key: bytes) -> bytes:
    return encode_key(("chunk",)) + key


def _needs_chunks(value: bytes, room: int) -> bool:
    return len(value) > room or value.startswith(REFERENCE)


def _chunk_keys(row: Row | None) -> list[bytes]:
    return _referenced_keys(row.key, row.value) if row and row.value.startswith(REFERENCE) else []


def _referenced_keys(key: bytes, reference: bytes) -> list[bytes]:
    value_id, count = reference.removeprefix(REFERENCE).split()
    return [_flag_key(key) + encode_key((value_id.decode(), number)) for number in range(int(count))]

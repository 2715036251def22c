"""A checkpointer for LangGraph, for synchronous and asyncio graphs.

    graph = builder.compile(checkpointer=Checkpointer(fulcrum.connect(), "agents"))

The keyspace must exist, and have transactions. The value of each channel can have up to 1 MiB.
"""

import asyncio
import itertools
import secrets
from collections.abc import AsyncIterator, Iterator, Sequence
from typing import Any

from langgraph.checkpoint.base import WRITES_IDX_MAP, BaseCheckpointSaver, CheckpointTuple, get_checkpoint_metadata

import fulcrum


class Checkpointer(BaseCheckpointSaver[str]):
    """Stores each thread under its own partition key. Calls raise the errors of `fulcrum`."""

    def __init__(self, db: fulcrum.Client, keyspace: str, *, serde: Any = None) -> None:
        super().__init__(serde=serde)
        self._db = db
        self._keyspace = db.keyspace(keyspace)

    def _dump(self, value: Any) -> bytes:
        # LangGraph can replace `serde` in a copy of this object, so a codec must not capture it.
        kind, data = self.serde.dumps_typed(value)
        return b"%b\0%b" % (kind.encode(), data)

    def _load(self, row: fulcrum.Row) -> Any:
        kind, _, data = row.value.partition(b"\0")
        return self.serde.loads_typed((kind.decode(), data))

    def get_next_version(self, current: Any, channel: None) -> str:
        # Two forks of a checkpoint must not store different values under one version.
        return f"{int(str(current or 0).split('.')[0]) + 1:032}.{secrets.token_hex(8)}"

    def put(self, config: Any, checkpoint: Any, metadata: Any, new_versions: Any) -> Any:
        thread, namespace, parent = _place(config)
        values = checkpoint["channel_values"]
        changed = {name: str(version) for name, version in new_versions.items() if name in values}
        stored = {_key("value", thread, namespace, name, changed[name]): self._dump(values[name]) for name in changed}
        self._keyspace.put_many(stored)

        # The checkpoint comes last, so that a reader finds all its values.
        record = [{**checkpoint, "channel_values": {}}, get_checkpoint_metadata(config, metadata), parent]
        self._keyspace.put(_key("checkpoint", thread, namespace, checkpoint["id"]), self._dump(record))
        return _config(thread, namespace, checkpoint["id"])

    def put_writes(self, config: Any, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = "") -> None:
        indexes = [WRITES_IDX_MAP.get(channel, index) for index, (channel, _) in enumerate(writes)]
        keys = [_key("write", *_place(config), task_id, index) for index in indexes]

        def store(t: fulcrum.Transaction) -> None:
            for key, index, write, row in zip(keys, indexes, writes, t.get_many(self._keyspace, keys), strict=True):
                # A repeated task keeps its first results. Errors and interrupts, with negative indexes, replace theirs.
                if index < 0 or not row:
                    t.put(self._keyspace, key, self._dump([task_path, task_id, *write]))

        self._db.transact(store)

    def get_tuple(self, config: Any) -> Any:
        thread, namespace, checkpoint_id = _place(config)
        return next(self.list(_config(thread, namespace, checkpoint_id), limit=1), None)

    def list(self, config: Any, *, filter: Any = None, before: Any = None, limit: int | None = None) -> Iterator[Any]:
        prefix: tuple[Any, ...] = ("checkpoint",)
        wanted_id = None
        if config:
            thread, namespace, wanted_id = _place(config)
            prefix = _key("checkpoint", thread)
            if config["configurable"].get("checkpoint_ns") is not None:
                prefix += (namespace, wanted_id) if wanted_id else (namespace,)
        before_id = before and before["configurable"].get("checkpoint_id")

        def matches(row: fulcrum.Row) -> bool:
            checkpoint_id = row.parts[-1]
            if (wanted_id and checkpoint_id != wanted_id) or (before_id and checkpoint_id >= before_id):
                return False
            return not filter or filter.items() <= self._load(row)[1].items()

        rows = self._keyspace.scan(prefix, reverse=True, limit=None if filter or before_id or wanted_id else limit)
        return itertools.islice((self._tuple(row) for row in rows if matches(row)), limit)

    def _tuple(self, row: fulcrum.Row) -> Any:
        _, partition, namespace, checkpoint_id = row.parts
        thread = partition.value
        checkpoint, metadata, parent = self._load(row)

        versions = checkpoint["channel_versions"]
        rows = self._keyspace.get_many(
            [_key("value", thread, namespace, name, str(versions[name])) for name in versions]
        )
        checkpoint["channel_values"] = {row.parts[-2]: self._load(row) for row in rows if row}

        # The keys order the writes by task and index. LangGraph applies them by path first.
        writes = map(self._load, self._keyspace.scan(_key("write", thread, namespace, checkpoint_id)))
        pending = [tuple(write[1:]) for write in sorted(writes, key=lambda write: write[0])]
        parent_config = _config(thread, namespace, parent) if parent else None
        return CheckpointTuple(_config(thread, namespace, checkpoint_id), checkpoint, metadata, parent_config, pending)

    def delete_thread(self, thread_id: str) -> None:
        for kind in ("checkpoint", "write", "value"):
            self._keyspace.delete_prefix(_key(kind, thread_id))

    async def aput(self, *arguments: Any, **options: Any) -> Any:
        return await asyncio.to_thread(self.put, *arguments, **options)

    async def aput_writes(self, *arguments: Any, **options: Any) -> None:
        await asyncio.to_thread(self.put_writes, *arguments, **options)

    async def aget_tuple(self, config: Any) -> Any:
        return await asyncio.to_thread(self.get_tuple, config)

    async def alist(self, config: Any, **options: Any) -> AsyncIterator[Any]:
        tuples = self.list(config, **options)
        while found := await asyncio.to_thread(next, tuples, None):
            yield found

    async def adelete_thread(self, thread_id: str) -> None:
        await asyncio.to_thread(self.delete_thread, thread_id)


def _key(kind: str, thread: object, *parts: Any) -> tuple[Any, ...]:
    return kind, fulcrum.partition(str(thread)), *parts


def _place(config: Any) -> tuple[Any, str, Any]:
    """The thread, namespace and checkpoint id of a configuration."""
    named = config["configurable"]
    return named["thread_id"], named.get("checkpoint_ns") or "", named.get("checkpoint_id")


def _config(thread: object, namespace: str, checkpoint_id: str | None) -> Any:
    return {"configurable": {"thread_id": thread, "checkpoint_ns": namespace, "checkpoint_id": checkpoint_id}}

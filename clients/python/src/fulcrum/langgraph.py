"""A checkpointer for LangGraph, for synchronous and asyncio graphs.

    graph = builder.compile(checkpointer=Checkpointer(fulcrum.connect(), "agents"))

The keyspace must exist, with the mode `sync`, `raft` or `paxos` and the default partitioning. Values can have any size.
Each step stores the channels that it has changed, so a long conversation needs `Checkpointer.prune`.
"""

from __future__ import annotations

import asyncio
import itertools
import secrets
from collections.abc import AsyncIterator, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from langgraph.checkpoint.base import WRITES_IDX_MAP, BaseCheckpointSaver, CheckpointTuple, get_checkpoint_metadata

import fulcrum
from fulcrum._large import LargeValues, TupleKey

if TYPE_CHECKING:
    from langchain_core.runnables import RunnableConfig
    from langgraph.checkpoint.base import ChannelVersions, Checkpoint, CheckpointMetadata
    from langgraph.checkpoint.serde.base import SerializerProtocol

# The first part of a key. A deletion follows this order, so that no reader finds a checkpoint without its values.
_Kind = Literal["checkpoint", "write", "value"]
_KINDS: tuple[_Kind, ...] = ("checkpoint", "write", "value")


class _Record(NamedTuple):
    """A stored checkpoint, without its values. It is stored as a list, because `serde` would add the class's name."""

    checkpoint: Checkpoint
    metadata: CheckpointMetadata
    parent_id: str | None


class _Write(NamedTuple):
    """A stored write of a task. It is also stored as a list."""

    position: int
    task_path: str
    task_id: str
    channel: str
    value: object


class Checkpointer(BaseCheckpointSaver[str]):
    """Stores each thread under its own partition key. Calls raise the errors of `fulcrum`."""

    def __init__(self, db: fulcrum.Client, keyspace: str, *, serde: SerializerProtocol | None = None) -> None:
        super().__init__(serde=serde)
        self._keyspace = db.keyspace(keyspace)
        self._store = LargeValues(self._keyspace)

    def _dump(self, value: object) -> bytes:
        # LangGraph can replace `serde` in a copy of this object, so a codec must not capture it.
        kind, data = self.serde.dumps_typed(value)
        return b"%b\0%b" % (kind.encode(), data)

    def _load(self, row: fulcrum.Row | None) -> Any:
        """Returns `None` if the row does not exist any more."""
        stored = self._store.read(row)
        if stored is None:
            return None
        kind, _, data = stored.partition(b"\0")
        return self.serde.loads_typed((kind.decode(), data))

    def _load_record(self, row: fulcrum.Row | None) -> _Record | None:
        fields = self._load(row)
        return _Record(*fields) if fields else None

    def _load_writes(self, row: fulcrum.Row | None) -> Sequence[_Write]:
        return [_Write(*fields) for fields in self._load(row) or []]

    def _writes(self, thread: str, namespace: str, checkpoint_id: str) -> Iterator[_Write]:
        for task in self._keyspace.scan(_key("write", thread, namespace, checkpoint_id)):
            yield from self._load_writes(task)

    def get_next_version(self, current: str | None, channel: None) -> str:
        # Two forks of a checkpoint must not store different values under one version.
        return f"{_number(current or 0) + 1:032}.{secrets.token_hex(8)}"

    def put(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        thread, namespace, parent = _place(config)
        values = checkpoint["channel_values"]
        changed = {name: str(version) for name, version in new_versions.items() if name in values}
        stored = {_key("value", thread, namespace, name, changed[name]): self._dump(values[name]) for name in changed}

        # The checkpoint comes last, so that a reader finds all its values.
        record = _Record({**checkpoint, "channel_values": {}}, get_checkpoint_metadata(config, metadata), parent)
        stored[_key("checkpoint", thread, namespace, checkpoint["id"])] = self._dump(list(record))
        self._store.create(stored)
        return _config(thread, namespace, checkpoint["id"])

    def put_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, object]], task_id: str, task_path: str = ""
    ) -> None:
        # All writes of a task are one value. LangGraph takes a task with any stored write for finished.
        key = _key("write", *_place(config), task_id)
        while True:
            row = self._keyspace.get(key)
            merged = {write.position: write for write in self._load_writes(row)}
            for position, (channel, value) in enumerate(writes):
                # A repeated task keeps its first results. Errors and interrupts, with negative indexes, replace theirs.
                index = WRITES_IDX_MAP.get(channel, position)
                if index < 0 or index not in merged:
                    merged[index] = _Write(index, task_path, task_id, channel, value)
            if self._store.replace(key, row, self._dump([list(merged[index]) for index in sorted(merged)])):
                return

    def get_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        thread, namespace, checkpoint_id = _place(config)
        prefix = _key("checkpoint", thread, namespace, *([checkpoint_id] if checkpoint_id else []))
        while rows := [*self._keyspace.scan(prefix, reverse=True, limit=1)]:
            if found := self._tuple(rows[0]):
                return found
        return None

    def list(
        self,
        config: RunnableConfig | None,
        *,
        filter: dict[str, Any] | None = None,
        before: RunnableConfig | None = None,
        limit: int | None = None,
    ) -> Iterator[CheckpointTuple]:
        prefix: TupleKey = ("checkpoint",)
        wanted_id = None
        if config:
            thread, namespace, wanted_id = _place(config)
            prefix = _key("checkpoint", thread)
            if config["configurable"].get("checkpoint_ns") is not None:
                prefix += (namespace, wanted_id) if wanted_id else (namespace,)
        before_id = before["configurable"].get("checkpoint_id") if before else None

        def matches(row: fulcrum.Row) -> bool:
            checkpoint_id = row.parts[-1]
            if (wanted_id and checkpoint_id != wanted_id) or (before_id and checkpoint_id >= before_id):
                return False
            return not filter or bool((record := self._load_record(row)) and filter.items() <= record.metadata.items())

        rows = self._keyspace.scan(prefix, reverse=True, limit=None if filter or before_id or wanted_id else limit)
        return itertools.islice((found for row in rows if matches(row) and (found := self._tuple(row))), limit)

    def _tuple(self, row: fulcrum.Row) -> CheckpointTuple | None:
        """Returns `None` if the checkpoint is deleted meanwhile."""
        _, partition, namespace, checkpoint_id = row.parts
        thread = partition.value
        if not (record := self._load_record(row)):
            return None
        checkpoint, metadata, parent = record

        rows = self._keyspace.get_many(_value_keys(thread, namespace, checkpoint).values())
        checkpoint["channel_values"] = {row.parts[-2]: self._load(row) for row in rows if row}

        # The writes are stored by task and index. LangGraph applies them by path first.
        writes = sorted(self._writes(thread, namespace, checkpoint_id), key=lambda write: write.task_path)
        pending = [(write.task_id, write.channel, write.value) for write in writes]

        # A checkpoint is deleted before its values and writes. If it still exists, none of them was missing.
        if not self._keyspace.get(row.key):
            return None
        parent_config = _config(thread, namespace, parent) if parent else None
        return CheckpointTuple(_config(thread, namespace, checkpoint_id), checkpoint, metadata, parent_config, pending)

    def delete_thread(self, thread_id: str) -> None:
        for kind in _KINDS:
            self._store.delete_prefix(_key(kind, thread_id))

    def prune(self, thread_ids: Sequence[str], *, strategy: str = "keep_latest") -> None:
        """Deletes all but the latest checkpoint of each graph and subgraph, or with the strategy `delete` everything.

        The ancestors that a current or former `DeltaChannel` needs also stay. Finished calls of subgraphs keep nothing.
        A thread may run meanwhile, unless it starts from an older checkpoint. After an interruption, repeat the call.
        """
        if isinstance(thread_ids, str):
            raise TypeError(f"expected a list of thread ids; nothing was deleted; write [{thread_ids!r}]")
        if strategy not in ("keep_latest", "delete"):
            raise ValueError(f"unknown strategy {strategy!r}; nothing was deleted; use 'keep_latest' or 'delete'")

        for thread in thread_ids:
            if strategy == "delete":
                self.delete_thread(thread)
                continue
            rows = self._keyspace.scan(_key("checkpoint", thread), keys_only=True, allow_torn=True)
            latest_ids = dict(row.parts[2:] for row in rows)
            for namespace, latest_id in latest_ids.items():
                self._prune_before(thread, namespace, latest_id)
                if self._is_finished_call(thread, namespace, latest_ids):
                    self._delete_namespace(thread, namespace)

    def _is_finished_call(self, thread: str, namespace: str, latest_ids: dict[str, str]) -> bool:
        """Whether a namespace belongs to a task of an outdated checkpoint.

        A call of a subgraph appends `|node:task` to the namespace. A subgraph with a state of its own omits the task.
        """
        record = self._load_record(self._keyspace.get(_key("checkpoint", thread, namespace, latest_ids[namespace])))
        parents = record.metadata.get("parents", {}) if record else {}
        for parent, checkpoint_id in parents.items():
            call = namespace.removeprefix(parent).lstrip("|").partition("|")[0]
            if namespace.startswith(parent) and ":" in call and checkpoint_id < latest_ids.get(parent, ""):
                return True
        return False

    def _delete_namespace(self, thread: str, namespace: str) -> None:
        for kind in _KINDS:
            self._store.delete_prefix(_key(kind, thread, namespace))

    def _prune_before(self, thread: str, namespace: str, latest_id: str) -> None:
        latest = self._keyspace.get(_key("checkpoint", thread, namespace, latest_id))
        kept = self._needed_checkpoints(thread, namespace, latest_id)
        if not (latest and kept):
            return

        for kind in ("checkpoint", "write"):
            prefix = _key(kind, thread, namespace)
            older = self._keyspace.scan(prefix, end=(*prefix, latest_id), reverse=True, allow_torn=True)
            self._store.delete_rows(row for row in older if row.parts[3] not in kept)

        used = {key for checkpoint in kept.values() for key in _value_keys(thread, namespace, checkpoint).values()}
        newest = max(map(_number, kept[latest_id]["channel_versions"].values()), default=0)

        def is_obsolete(row: fulcrum.Row) -> bool:
            # The value of a later checkpoint is written later, and has a higher number. One sign alone would miss
            # abandoned forks, or values after a restore.
            is_older = row.version <= latest.version or _number(row.parts[-1]) < newest
            return is_older and row.parts not in used

        values = self._keyspace.scan(_key("value", thread, namespace), allow_torn=True)
        self._store.delete_rows(filter(is_obsolete, values))

    def _needed_checkpoints(self, thread: str, namespace: str, checkpoint_id: str | None) -> dict[str, Checkpoint]:
        """Returns a checkpoint, and its ancestors back to the last stored value of each `DeltaChannel`.

        LangGraph also replays a channel that was one in an earlier version of the graph, and only the ancestors show
        that. Other channels without a value are empty.
        """
        walked: dict[str, Checkpoint] = {}
        needed = 1
        deltas: set[str] = set()
        # The channels that have a value in none of the walked checkpoints, with their keys in the last one.
        empty: dict[str, TupleKey] = {}
        while checkpoint_id and (empty or not walked):
            row = self._keyspace.get(_key("checkpoint", thread, namespace, checkpoint_id))
            if not (record := self._load_record(row)):
                break
            keys = _value_keys(thread, namespace, record.checkpoint)
            deltas.update(record.metadata.get("counters_since_delta_snapshot") or [])
            # Not every checkpoint has these counters. A write that has left no value shows such a channel too.
            if changed := {name for name, key in empty.items() if key != keys.get(name)} - deltas:
                deltas |= changed & {write.channel for write in self._writes(thread, namespace, checkpoint_id)}

            names = [name for name in keys if name in empty or not walked]
            walked[checkpoint_id] = record.checkpoint
            if deltas & empty.keys():
                needed = len(walked)
            rows = self._keyspace.get_many([keys[name] for name in names])
            empty = {name: keys[name] for name, row in zip(names, rows, strict=True) if not row}
            checkpoint_id = record.parent_id
        return dict(itertools.islice(walked.items(), needed))

    async def aput(self, *arguments: Any, **options: Any) -> RunnableConfig:
        return await asyncio.to_thread(self.put, *arguments, **options)

    async def aput_writes(self, *arguments: Any, **options: Any) -> None:
        await asyncio.to_thread(self.put_writes, *arguments, **options)

    async def aget_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        return await asyncio.to_thread(self.get_tuple, config)

    async def alist(self, config: RunnableConfig | None, **options: Any) -> AsyncIterator[CheckpointTuple]:
        tuples = self.list(config, **options)
        while found := await asyncio.to_thread(next, tuples, None):
            yield found

    async def adelete_thread(self, thread_id: str) -> None:
        await asyncio.to_thread(self.delete_thread, thread_id)

    async def aprune(self, thread_ids: Sequence[str], *, strategy: str = "keep_latest") -> None:
        await asyncio.to_thread(self.prune, thread_ids, strategy=strategy)


def _key(kind: _Kind, thread: object, *parts: str | None) -> TupleKey:
    return kind, fulcrum.partition(str(thread)), *parts


def _value_keys(thread: object, namespace: str, checkpoint: Checkpoint) -> dict[str, TupleKey]:
    """The key of each channel's value. That of an empty channel does not exist."""
    versions = checkpoint["channel_versions"]
    return {name: _key("value", thread, namespace, name, str(version)) for name, version in versions.items()}


def _number(version: object) -> int:
    """The part of a channel's version that grows with each step."""
    return int(str(version).split(".")[0])


def _place(config: RunnableConfig) -> tuple[object, str, str | None]:
    """The thread, namespace and checkpoint id of a configuration."""
    named = config["configurable"]
    return named["thread_id"], named.get("checkpoint_ns") or "", named.get("checkpoint_id")


def _config(thread: object, namespace: str, checkpoint_id: str | None) -> RunnableConfig:
    return {"configurable": {"thread_id": thread, "checkpoint_ns": namespace, "checkpoint_id": checkpoint_id}}

"""Gets of one key and of batches."""

from collections import deque
from collections.abc import Sequence
from typing import Any

from fulcrum import _wire as wire
from fulcrum._access import Access
from fulcrum._core import Retries
from fulcrum._history import History
from fulcrum._own_snapshot import OwnSnapshot
from fulcrum._results import Batch, Entry, Row, values_of
from fulcrum._scope import current_scope
from fulcrum.errors import InvalidError
from fulcrum.v1 import kv_pb2 as kv, types_pb2 as pb


async def get(access: Access, key: bytes, options: wire.ReadOptions, deadline: float) -> Entry[Any]:
    if scope := current_scope():
        scope.plain_reads.keys.add((access.name, key))
    request = kv.GetRequest(keyspace=access.name, key=key, options=access.read_options(options))
    response = await access.core.call(wire.GET, request, Retries(deadline, None, access.session, History()))
    entry: Entry[Any] = Entry(key, values_of(response), access.codec, response.context)
    receipt = entry._receipt = response.receipt
    _observe(access, (receipt,), options)

    # A weaker read can be older than this client's last write. A write with its context would add a sibling.
    if receipt.mode == pb.MODE_LEADERLESS and receipt.achieved.HasField("session"):
        access.session.remember_context(key, entry.context)
    else:
        access.session.contexts.pop(key, None)
    return entry


def _observe(access: Access, receipts: Sequence[pb.Receipt], options: wire.ReadOptions) -> None:
    access.session.observe(receipts)
    if receipts and "level" not in options and "max_stale" not in options:
        access.session.is_default_level = receipts[0].asked.HasField("session")


class _Progress:
    """What a batch has read at one moment. The first response names that moment, and keeps the later ones whole."""

    def __init__(self, access: Access, keys: list[bytes]) -> None:
        self.pending = deque[Sequence[int]](range(len(keys))[part] for part in wire.batches(list(map(len, keys))))
        """The positions of the keys of each remaining request."""
        self.rows: dict[int, Row[Any]] = {}
        self.receipts: list[pb.Receipt] = []
        self.moment = b""
        self.snapshot = OwnSnapshot(access.core)

    def restart(self, access: Access, keys: list[bytes]) -> _Progress:
        self.snapshot.end()
        return _Progress(access, keys)


async def find_many(access: Access, keys: list[bytes], options: wire.BatchOptions) -> Batch[Row[Any] | None]:
    rows = await get_many(access, keys, options, access.core.deadline(options.get("timeout")))
    return Batch([row if row._values else None for row in rows], rows._receipts)


async def get_many(access: Access, keys: list[bytes], options: wire.BatchOptions, deadline: float) -> Batch[Row[Any]]:
    """Reads keys in as many requests as they need. A key without a value has an empty row."""
    if scope := current_scope():
        scope.plain_reads.keys.update((access.name, key) for key in keys)
    history = History()
    failures = Retries(deadline, None, access.session)
    progress = _Progress(access, keys)
    lost_moments = 0

    try:
        while progress.pending:
            retries = Retries(deadline, None, access.session, history)
            try:
                failure = await _read_part(access, keys, options, progress, retries)
            except InvalidError as rejection:
                # In 0.2.0, a keyspace's first transaction ends a moment without a snapshot. A retry gets a snapshot.
                if rejection.code != "NOT_WHOLE" or not progress.moment or lost_moments:
                    raise
                lost_moments += 1
                progress = progress.restart(access, keys)
                continue

            if failure:
                await failures.after(wire.error_of(failure))
                # The moment can lack a group that has failed, so a whole batch starts again.
                if all(receipt.whole for receipt in progress.receipts):
                    progress = progress.restart(access, keys)
    finally:
        progress.snapshot.end()
    return Batch([progress.rows[position] for position in range(len(keys))], progress.receipts)


async def _read_part(
    access: Access, keys: list[bytes], options: wire.BatchOptions, progress: _Progress, retries: Retries
) -> pb.Error | None:
    """Sends the next request. Keys without a result stay pending. Returns their error, unless they only did not fit."""
    progress.snapshot.keep_if_due()
    positions = progress.pending.popleft()
    asked = [keys[position] for position in positions]
    read = access.read_options(options, wire.BatchOptions.__optional_keys__)
    request = kv.BatchGetRequest(
        keyspace=access.name, keys=asked, options=read, has_more=bool(progress.pending), moment=progress.moment
    )
    response = await access.core.call(wire.BATCH_GET, request, retries)
    progress.moment = progress.moment or response.moment
    progress.snapshot.observe(response.snapshot)
    progress.receipts += response.receipts
    _observe(access, response.receipts, options)
    access.session.forget_contexts(asked)

    failed: dict[int, pb.Error] = {}
    for position, key, item in zip(positions, asked, response.items, strict=True):
        if item.HasField("value"):
            progress.rows[position] = Row(key, (item.value,), access.codec, item.context)
        elif item.HasField("error"):
            failed[position] = item.error
        else:
            progress.rows[position] = Row(key, item.siblings.values, access.codec, item.context)
    if not failed:
        return None

    # `INVALID` marks the values that did not fit into the response.
    progress.pending.appendleft(list(failed))
    error = min(failed.values(), key=lambda error: error.code == "INVALID")
    return None if error.code == "INVALID" and len(failed) < len(positions) else error

"""Restores moments of a run with kills, splits, a mode change, expiry and a drop. Each must equal a read of its cut.

A proxy reads the cuts of the continuous backup. `FULCRUM_MOMENTS=50` makes a longer run, with 10 MB.
"""

import base64
import contextlib
import json
import os
import random
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from typing import Any

import grpc  # type: ignore[import-untyped]
from support import until

import fulcrum
from fulcrum.v1 import backup_pb2, kv_pb2

MOMENTS = int(os.environ.get("FULCRUM_MOMENTS", 5))
ACCOUNTS = [(keyspace, f"account/{number}") for keyspace in ("left", "right") for number in range(10)]
# The hash of the value and the expiry time of each key, by keyspace.
State = dict[str, dict[bytes, tuple[int, int]]]


class CutReader(grpc.GenericRpcHandler):  # type: ignore[misc]
    """Passes all calls to a router, and records the state at each cut by its token."""

    def __init__(self, router: str) -> None:
        self.states: dict[bytes, State] = {}
        # Sent before each cut. The packages renew only leases, which would expire before the comparison.
        self.renewal = kv_pb2.BatchWriteRequest(keyspace="left")
        self.channel = grpc.insecure_channel(router, [("grpc.max_reconnect_backoff_ms", 200)])
        self.server = grpc.server(ThreadPoolExecutor(64), [self])
        self.address = f"127.0.0.1:{self.server.add_insecure_port('127.0.0.1:0')}"
        self.server.start()

    def service(self, details: Any) -> Any:
        metadata = [pair for pair in details.invocation_metadata if pair[0] == "authorization"]

        def forward(request: bytes, context: Any) -> Iterator[bytes]:
            try:
                if details.method == "/fulcrum.v1.Backup/Begin":
                    yield self.begin(backup_pb2.BeginCutRequest.FromString(request), metadata)
                else:
                    yield from self.call(details.method, request, metadata)
            except grpc.RpcError as error:
                context.set_trailing_metadata(error.trailing_metadata())
                context.abort(error.code(), error.details())

        return grpc.unary_stream_rpc_method_handler(forward)

    def call(self, method: str, request: bytes, metadata: Any) -> Any:
        return self.channel.unary_stream(method)(request, metadata=metadata, timeout=60)

    def begin(self, request: backup_pb2.BeginCutRequest, metadata: Any) -> bytes:
        list(self.call("/fulcrum.v1.Kv/BatchWrite", self.renewal.SerializeToString(), metadata))
        needs_no_pin = request.history_only
        request.history_only = False
        [encoded] = self.call("/fulcrum.v1.Backup/Begin", request.SerializeToString(), metadata)
        cut = backup_pb2.Cut.FromString(encoded)
        names = {keyspace.id: keyspace.name for keyspace in cut.keyspaces}

        state: State = {name: {} for name in names.values()}
        for group in cut.groups:
            read = backup_pb2.ReadCutRequest(cut=cut, group=group.id).SerializeToString()
            for page in self.call("/fulcrum.v1.Backup/Read", read, metadata):
                for row in backup_pb2.CutPage.FromString(page).rows:
                    state[names[group.keyspace]][row.key] = (hash(row.value.value), row.value.expires_at_ms)
        self.states[cut.snapshot] = state

        # The pins of killed continuous backups would soon reach their limit.
        if needs_no_pin:
            list(self.call("/fulcrum.v1.Backup/End", backup_pb2.EndCutRequest(cut=cut).SerializeToString(), metadata))
        return bytes(encoded)


def write(db: fulcrum.Client, stop: threading.Event) -> None:
    def transfer(t: fulcrum.Transaction) -> None:
        for (keyspace, key), amount in zip(random.sample(ACCOUNTS, 2), (-7, 7), strict=True):
            t.increment(keyspace, key, amount)

    left = db.keyspace("left")
    while not stop.wait(0.01):
        with contextlib.suppress(fulcrum.UnavailableError, fulcrum.UnknownOutcomeError):
            db.transact(transfer)
            left.put(f"plain/{random.randrange(50)}", str(time.time()), ttl=random.choice([None, 0.2, 2]))
            left.touch(f"plain/{random.randrange(50)}", ttl=3600)
            left.delete(f"plain/{random.randrange(50)}")


def cause_faults(cluster: Any, db: fulcrum.Client) -> None:
    """Causes one event for each moment."""
    for number in range(MOMENTS):
        stored = len(increments(cluster))
        if number % 5 == 0:
            db.create_keyspace("brief", groups=1).put_many({f"{number}/{key}": "v" for key in range(5)})
        elif number % 5 == 1:
            cluster.run(f"keyspace scale left --groups {3 + number // 5}")
        elif number % 5 == 3:
            cluster.run("keyspace drop brief --yes")
            cluster.run(f"keyspace alter right --mode {'raft' if number % 2 else 'sync'}")
        else:
            for victim in ("backup", random.choice(["n1", "n2", "n3", "r1", "r2", "etcd"])):
                time.sleep(random.uniform(0, 0.8))
                cluster.kill(victim)
                cluster.start(victim)
        await_increments(cluster, stored + 2)


def await_increments(cluster: Any, count: int) -> None:
    until(lambda: len(increments(cluster)) >= count)


def increments(cluster: Any) -> list[Any]:
    return sorted(cluster.folder.glob("series/*/increments/*.changes"))


def check_moment(cluster: Any, db: fulcrum.Client, moment_ms: int, expected: State) -> None:
    at = (datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=moment_ms)).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
    renamed = " ".join(f"--as {name}={name}-copy" for name in expected)
    cluster.run(f"backup restore series/ --at {at} {renamed} --groups 1 --replication-factor 1")

    balances = []
    for name, rows in expected.items():
        found = list(db.keyspace(f"{name}-copy").scan())
        alive = {key: row for key, row in rows.items() if not 0 < row[1] <= time.time() * 1000}
        assert {row.key: (hash(row.value), row.expires_at_ms or 0) for row in found} == alive, f"{name} at {at}"
        assert all(float(row.value) * 1000 <= moment_ms for row in found if row.key.startswith(b"plain/"))
        balances += [int(row.value) for row in found if row.key.startswith(b"account/")]
        cluster.run(f"keyspace drop {name}-copy --yes")
    assert sum(balances) == 0


def test_each_restored_moment_equals_a_read_of_its_cut(cluster: Any) -> None:
    routers = cluster.env["FULCRUM_ROUTER"]
    reader = CutReader(routers.split(",")[0])
    stop = threading.Event()
    with fulcrum.connect(routers, timeout=60) as db, ThreadPoolExecutor() as pool:
        db.create_keyspace("right", groups=2)
        db.create_keyspace("left", groups=2).put_many({f"fixed/{n}": os.urandom(10_000) for n in range(20 * MOMENTS)})
        renewal = reader.renewal.writes.add(key=b"renewed")
        renewal.condition.version = db.keyspace("left").put("renewed", "v", ttl=3600).version
        renewal.renew.ttl_ms = 3_600_000
        (cluster.folder / "series").mkdir()
        writers = [pool.submit(write, db, stop) for _ in range(3)]
        try:
            cluster.start("backup", f"fulcrum backup create series/ --follow --every 1s --router {reader.address}")
            await_increments(cluster, 1)
            cause_faults(cluster, db)
        finally:
            stop.set()
            cluster.kill("backup")
            reader.server.stop(0)
        for writer in writers:
            writer.result()

        # No value may expire during a comparison.
        db.keyspace("left").put("last", "v", ttl=2.5)
        until(lambda: not db.keyspace("left").get("last"))
        assert len({state["left"][b"renewed"] for state in reader.states.values()}) > MOMENTS
        assert len(cluster.json("backup list series/")) == 1, "the chain has a gap"
        for file in sorted(random.sample(increments(cluster), MOMENTS)):
            token = base64.b64decode(json.loads(file.read_text().splitlines()[0])["token"])
            check_moment(cluster, db, int(file.name.split("-")[0]), reader.states[token])

"""Kills the example `sqlite_copy.py`, shard-nodes and routers at random moments, and compares the copies.

`FULCRUM_COPY_ROUNDS=100` makes a longer run. Each round kills one server, and each consumer.
"""

import contextlib
import importlib
import itertools
import os
import random
import shutil
import sqlite3
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import sqlite_copy
from support import until

import fulcrum

ROUNDS = int(os.environ.get("FULCRUM_COPY_ROUNDS", 3))
CONSUMERS_MAX = 3
# A later change would hide a gap, a repeat or a second load, so triggers record them.
CHECKS = """
    CREATE TABLE faults (what TEXT);
    CREATE TRIGGER counts BEFORE INSERT ON copy BEGIN
        INSERT INTO faults SELECT key || ': ' || new.value || ' follows ' || value FROM copy
        WHERE key = new.key AND CAST(new.value AS INTEGER) != CAST(value AS INTEGER) + 1;
    END;
    CREATE TRIGGER loads_once BEFORE DELETE ON position BEGIN INSERT INTO faults VALUES ('lost the position'); END;
"""


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """etcd, 3 shard-nodes and 2 routers as processes."""
    if not shutil.which(os.environ.get("FULCRUM_ETCD", "etcd")):
        pytest.skip("the test needs etcd; set FULCRUM_ETCD to its path")
    monkeypatch.setenv("PROGRAMS", str(Path(shutil.which("fulcrum") or "").parent))
    monkeypatch.syspath_prepend(Path(__file__).parents[3] / "tests/end-to-end/backup")
    cluster = importlib.import_module("processes").Cluster(tmp_path / "cluster")
    try:
        cluster.launch({})
        monkeypatch.setenv("FULCRUM_TOKEN_FILE", str(cluster.folder / "root"))
        yield cluster
    finally:
        for log in sorted(cluster.folder.glob("*.log")):
            print(f"--- {log.name}\n{log.read_text()[-2000:]}")
        cluster.destroy()


def write(db: fulcrum.Client, writer: int, stop: threading.Event) -> None:
    """Every change adds 1 to its key, or removes the key."""
    source = db.keyspace("source")

    def change(t: fulcrum.Transaction) -> None:
        for key in random.sample(range(12), 3):
            t.increment(source, f"{writer}/{key}", 1)

    for number in itertools.takewhile(lambda _: not stop.wait(0.005), itertools.count()):
        # The copies must be right whether a failed write was applied or not.
        with contextlib.suppress(fulcrum.UnavailableError, fulcrum.UnknownOutcomeError):
            db.transact(change)
            source.increment(f"{writer}/plain/{number}", 1, ttl=random.choice([None, 0.2]))
            source.delete(f"{writer}/plain/{random.randint(0, number)}")


def query(file: Path, statement: str) -> list[Any]:
    with contextlib.closing(sqlite3.connect(file, timeout=30)) as sql:
        return sql.execute(statement).fetchall()


def add_consumer(cluster: Any, name: str) -> None:
    with contextlib.closing(sqlite3.connect(cluster.folder / name)) as sql:
        sql.executescript(sqlite_copy.SCHEMA + CHECKS)
    cluster.start(name, f"{sys.executable} {sqlite_copy.__file__} source {name}")


def cause_faults(cluster: Any, source: fulcrum.Keyspace) -> list[str]:
    """Returns the names of the consumers. The first has data before the first fault."""
    consumers = ["copy0"]
    add_consumer(cluster, "copy0")
    until(lambda: query(cluster.folder / "copy0", "SELECT * FROM copy"))
    for number in range(ROUNDS):
        if len(consumers) < CONSUMERS_MAX:
            consumers.append(f"copy{len(consumers)}")
            add_consumer(cluster, consumers[-1])
        if number == ROUNDS // 2:
            cluster.run("keyspace scale source --groups 4")

        server = random.choice(["r1", "r2"] if number % 3 == 2 else ["n1", "n2", "n3"])
        for victim in random.sample([server, *consumers], len(consumers) + 1):
            time.sleep(random.uniform(0, 0.6))
            cluster.kill(victim)
            cluster.start(victim)
        source.put_many({f"round/{number}/{key}": "1" for key in range(20)})
    return consumers


def test_a_copy_equals_its_keyspace_after_kills(cluster: Any) -> None:
    stop = threading.Event()
    with fulcrum.connect(cluster.env["FULCRUM_ROUTER"], timeout=60) as db, ThreadPoolExecutor() as pool:
        source = db.create_keyspace("source", groups=3)
        writers = [pool.submit(write, db, writer, stop) for writer in range(3)]
        try:
            files = [cluster.folder / name for name in cause_faults(cluster, source)]
        finally:
            stop.set()
        for writer in writers:
            writer.result()

        def differences() -> list[set[Any]]:
            expected = {(row.key, row.value, row.version) for row in source.scan()}
            return [expected ^ set(query(file, "SELECT * FROM copy")) for file in files]

        deadline = time.monotonic() + 60
        while any(different := differences()):
            assert time.monotonic() < deadline, [(len(rows), sorted(rows)[:10]) for rows in different]
            time.sleep(0.2)
        assert [fault for file in files for fault in query(file, "SELECT * FROM faults")] == []
        print(f"{len(files)} equal copies of {source.count()} keys after {ROUNDS} rounds")

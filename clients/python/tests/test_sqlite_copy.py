"""Kills the example `sqlite_copy.py`, shard-nodes and routers at random moments, and compares the copies.

Meanwhile, transfers cross groups, and the sum of the accounts in each copy must never change.
`FULCRUM_COPY_ROUNDS=100` makes a longer run. Each round kills one server, and each consumer.
"""

import contextlib
import itertools
import os
import random
import sqlite3
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import sqlite_copy
from support import until

import fulcrum

ROUNDS = int(os.environ.get("FULCRUM_COPY_ROUNDS", 3))
CONSUMERS_MAX = 3
ACCOUNTS = [f"account/{number}" for number in range(30)]
OPENING_BALANCE = 1000
BALANCES = "SELECT CAST(value AS INTEGER) FROM copy WHERE CAST(key AS TEXT) LIKE 'account/%' ORDER BY key"
# A later change would hide a gap, a repeat or a second load, so triggers record them.
CHECKS = """
    CREATE TABLE faults (what TEXT);
    CREATE TRIGGER counts BEFORE INSERT ON copy WHEN CAST(new.key AS TEXT) NOT LIKE 'account/%' BEGIN
        INSERT INTO faults SELECT key || ': ' || new.value || ' follows ' || value FROM copy
        WHERE key = new.key AND CAST(new.value AS INTEGER) != CAST(value AS INTEGER) + 1;
    END;
    CREATE TRIGGER loads_once BEFORE DELETE ON position BEGIN INSERT INTO faults VALUES ('lost the position'); END;
"""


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


def transfer(db: fulcrum.Client, stop: threading.Event) -> None:
    """Moves amounts between random accounts. Most pairs lie in two groups."""
    source = db.keyspace("source")

    def move(t: fulcrum.Transaction) -> None:
        payer, payee = random.sample(ACCOUNTS, 2)
        amount = random.randint(1, 100)
        t.increment(source, payer, -amount)
        t.increment(source, payee, amount)

    while not stop.wait(0.005):
        with contextlib.suppress(fulcrum.UnavailableError, fulcrum.UnknownOutcomeError):
            db.transact(move)


def query(file: Path, statement: str) -> list[Any]:
    with contextlib.closing(sqlite3.connect(file, timeout=30)) as sql:
        return sql.execute(statement).fetchall()


def check_sums(files: list[Path], stop: threading.Event) -> int:
    """Checks each loaded copy every 20 ms. Returns the number of different states that it has read."""
    loaded = set()
    states = set()
    is_last = False
    while not is_last:
        is_last = stop.wait(0.02)
        for file in list(files):
            balances = tuple(balance for (balance,) in query(file, BALANCES))
            if balances or file in loaded:
                assert sum(balances) == len(ACCOUNTS) * OPENING_BALANCE, (file.name, balances)
                loaded.add(file)
                states.add(balances)
    return len(states)


def add_consumer(cluster: Any, name: str) -> Path:
    with contextlib.closing(sqlite3.connect(cluster.folder / name)) as sql:
        sql.executescript(sqlite_copy.SCHEMA + CHECKS)
    cluster.start(name, f"{sys.executable} {sqlite_copy.__file__} source {name}")
    return Path(cluster.folder, name)


def cause_faults(cluster: Any, source: fulcrum.Keyspace, files: list[Path]) -> None:
    """Adds the file of each new consumer to `files`. The first has data before the first fault."""
    consumers = ["copy0"]
    files.append(add_consumer(cluster, "copy0"))
    until(lambda: query(files[0], "SELECT * FROM copy"))
    for number in range(ROUNDS):
        if len(consumers) < CONSUMERS_MAX:
            consumers.append(f"copy{len(consumers)}")
            files.append(add_consumer(cluster, consumers[-1]))
        if number == ROUNDS // 2:
            cluster.run("keyspace scale source --groups 4")

        server = random.choice(["r1", "r2"] if number % 3 == 2 else ["n1", "n2", "n3"])
        for victim in random.sample([server, *consumers], len(consumers) + 1):
            time.sleep(random.uniform(0, 0.6))
            cluster.kill(victim)
            cluster.start(victim)
        source.put_many({f"round/{number}/{key}": "1" for key in range(20)})


def await_equal_copies(source: fulcrum.Keyspace, files: list[Path]) -> None:
    def differences() -> list[set[Any]]:
        expected = {(row.key, row.value, row.version) for row in source.scan()}
        return [expected ^ set(query(file, "SELECT * FROM copy")) for file in files]

    deadline = time.monotonic() + 60
    while any(different := differences()):
        assert time.monotonic() < deadline, [(len(rows), sorted(rows)[:10]) for rows in different]
        time.sleep(0.2)


def test_a_copy_keeps_its_sum_and_equals_its_keyspace_after_kills(cluster: Any) -> None:
    stop_writes, stop_checks = threading.Event(), threading.Event()
    files: list[Path] = []
    with fulcrum.connect(cluster.env["FULCRUM_ROUTER"], timeout=60) as db, ThreadPoolExecutor(5) as pool:
        source = db.create_keyspace("source", groups=3)
        source.put_many(dict.fromkeys(ACCOUNTS, str(OPENING_BALANCE)))
        writers = [pool.submit(write, db, writer, stop_writes) for writer in range(3)]
        writers.append(pool.submit(transfer, db, stop_writes))
        checker = pool.submit(check_sums, files, stop_checks)
        try:
            cause_faults(cluster, source, files)
            stop_writes.set()
            for writer in writers:
                writer.result()
            await_equal_copies(source, files)
        finally:
            stop_writes.set()
            stop_checks.set()

        states = checker.result()
        assert states > 1
        assert [fault for file in files for fault in query(file, "SELECT * FROM faults")] == []
        print(f"{len(files)} equal copies of {source.count()} keys after {ROUNDS} rounds; {states} right sums")

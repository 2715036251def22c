"""Keeps a copy of a keyspace in SQLite: `python sqlite_copy.py KEYSPACE FILE`.

The watch token is stored in the same SQLite transaction as the changes before it. The program can therefore be killed
at any moment, and still applies each change once. The keyspace option `history` says how long it may be away.

The copy can show half of a transaction, such as the debit of a transfer without its credit. A watch orders changes only
within each shard group. For a sum over many keys, read a snapshot instead, as `report.py` does.
"""

import contextlib
import sqlite3
import sys
import time

import fulcrum

SCHEMA = """
    PRAGMA journal_mode = WAL;
    CREATE TABLE IF NOT EXISTS copy (key BLOB PRIMARY KEY, value BLOB, version INTEGER);
    CREATE TABLE IF NOT EXISTS position (token TEXT);
"""
PUT = "INSERT OR REPLACE INTO copy VALUES (?, ?, ?)"


def load(db: fulcrum.Client, name: str, sql: sqlite3.Connection) -> str:
    """Replaces the copy with a snapshot, and returns the token for the changes that it lacks."""
    keyspace = db.keyspace(name)
    with db.snapshot(name) as snapshot, keyspace.watch(after=snapshot) as watch, sql:
        sql.execute("DELETE FROM copy")
        sql.executemany(PUT, ((row.key, row.value, row.version) for row in snapshot.scan(keyspace)))
        sql.execute("INSERT INTO position VALUES (?)", [watch.resume_token])
    return watch.resume_token


def follow(keyspace: fulcrum.Keyspace, sql: sqlite3.Connection, token: str) -> None:
    with keyspace.watch(resume_token=token, progress=True) as watch, sql:
        for change in watch:
            if change.kind == "progress":  # follows each batch of whole log entries, and also comes without changes
                sql.execute("UPDATE position SET token = ?", [watch.resume_token])
                sql.commit()
            elif change.kind == "put":
                sql.execute(PUT, (change.key, change.value, change.version))
            else:  # deleted or expired
                sql.execute("DELETE FROM copy WHERE key = ?", [change.key])


def keep_copy(db: fulcrum.Client, name: str, sql: sqlite3.Connection) -> None:
    sql.executescript(SCHEMA)
    while True:
        stored = sql.execute("SELECT token FROM position").fetchone()
        try:
            follow(db.keyspace(name), sql, stored[0] if stored else load(db, name, sql))
        except fulcrum.FulcrumError as error:
            if error.code == "NOT_IN_MODE":
                sys.exit(str(error))
            print(f"{error.code}: {error}; trying again", file=sys.stderr)
            if error.code in ("COMPACTED", "HISTORY_LOST"):
                with sql:
                    sql.execute("DELETE FROM position")
            time.sleep(1)


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    with contextlib.suppress(KeyboardInterrupt):
        keep_copy(fulcrum.connect(timeout=30), sys.argv[1], sqlite3.connect(sys.argv[2]))

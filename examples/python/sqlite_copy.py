"""Keeps a copy of a keyspace in SQLite: `python sqlite_copy.py KEYSPACE FILE`.

The watch token is stored in the same SQLite transaction as the changes before it. The program can therefore be killed
at any moment, and still applies each change once. The keyspace option `history` says how long it may be away.

The program commits only at snapshots, about once per second. The copy therefore contains each transaction wholly or not
at all, and a sum over many keys is always right.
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
    with db.snapshot(name, keep_history=True) as snapshot, keyspace.watch(after=snapshot) as watch, sql:
        sql.execute("DELETE FROM copy")
        sql.executemany(PUT, ((row.key, row.value, row.version) for row in snapshot.scan(keyspace)))
        sql.execute("INSERT INTO position VALUES (?)", [watch.resume_token])
    return watch.resume_token


def advance(db: fulcrum.Client, name: str, sql: sqlite3.Connection, token: str) -> None:
    """Applies the changes between the token and a new snapshot, in one SQLite transaction."""
    snapshot = db.snapshot(name, keep_history=True)
    snapshot.close()  # the watch needs only its position
    with db.keyspace(name).watch(resume_token=token, until=snapshot) as watch, sql:
        for change in watch:
            if change.kind == "put":
                sql.execute(PUT, (change.key, change.value, change.version))
            else:  # deleted or expired
                sql.execute("DELETE FROM copy WHERE key = ?", [change.key])
        sql.execute("UPDATE position SET token = ?", [watch.resume_token])


def keep_copy(db: fulcrum.Client, name: str, sql: sqlite3.Connection) -> None:
    sql.executescript(SCHEMA)
    while True:
        stored = sql.execute("SELECT token FROM position").fetchone()
        try:
            advance(db, name, sql, stored[0] if stored else load(db, name, sql))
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

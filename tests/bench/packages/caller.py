"""The caller in synchronous Python. ../src/cluster/packages/caller.rs describes its arguments, input and output."""

import sys
import time
from random import randrange

import fulcrum
import psycopg
import redis

SYSTEM, ADDRESS = sys.argv[1:3]
KEYS = [f"user{number:012}" for number in range(int(sys.argv[3]))]
TEXT = "v" * 100
VALUE = TEXT.encode()
BATCH = 10
SCAN_ROWS = 100


def expect(found, expected):
    if found != expected:
        sys.exit(f"{SYSTEM} returned {found!r}, expected {expected!r}")


def any_key():
    return KEYS[randrange(len(KEYS))]


def any_batch():
    return [any_key() for _ in range(BATCH)]


def any_range():
    first = randrange(len(KEYS) - SCAN_ROWS)
    return KEYS[first], KEYS[first + SCAN_ROWS]


def any_accounts():
    half = len(KEYS) // 2
    return [KEYS[randrange(half)], KEYS[half + randrange(half)]]


def fulcrum_calls():
    db = fulcrum.connect(ADDRESS)
    records, accounts = db.keyspace("records"), db.keyspace("accounts")
    last_token = 0

    def scan():
        start, end = any_range()
        rows = [(row.key, row.value) for row in records.scan(start=start, end=end)]
        expect((len(rows), rows[0]), (SCAN_ROWS, (start.encode(), VALUE)))

    def transfer(t):
        keys = any_accounts()
        payer, payee = t.get_many(accounts, keys)
        t.put(accounts, keys[0], b"%d" % (int(payer.value) - 1))
        t.put(accounts, keys[1], b"%d" % (int(payee.value) + 1))

    def lock():
        nonlocal last_token
        with records.lock("python") as held:
            expect(held.token > last_token, True)
            last_token = held.token

    return {
        "get": lambda: expect(records.get(any_key()).value, VALUE),
        "put": lambda: expect(records.put(any_key(), VALUE).receipt.durable, True),
        "batch": lambda: expect([row.value for row in records.get_many(any_batch())], [VALUE] * BATCH),
        "scan": scan,
        "transfer": lambda: db.transact(transfer),
        "lock": lock,
    }


def redis_calls():
    db = redis.Redis.from_url(ADDRESS)

    def put():
        expect(db.pipeline(transaction=False).set(any_key(), VALUE).wait(2, 20_000).execute(), [True, 2])

    return {
        "get": lambda: expect(db.get(any_key()), VALUE),
        "put": put,
        "batch": lambda: expect(db.mget(any_batch()), [VALUE] * BATCH),
    }


def postgres_calls():
    db = psycopg.connect(ADDRESS, autocommit=True)

    def scan():
        start, end = any_range()
        query = "select key, value from records where key >= %s and key < %s order by key"
        rows = db.execute(query, (start, end)).fetchall()
        expect((len(rows), rows[0]), (SCAN_ROWS, (start, TEXT)))

    def transfer():
        keys = any_accounts()
        with db.transaction():
            query = "select balance from accounts where key in (%s, %s) order by key for update"
            (payer,), (payee,) = db.execute(query, keys).fetchall()
            db.execute("update accounts set balance = %s where key = %s", (payer - 1, keys[0]))
            db.execute("update accounts set balance = %s where key = %s", (payee + 1, keys[1]))

    return {"scan": scan, "transfer": transfer}


def main():
    calls = {"fulcrum": fulcrum_calls, "redis": redis_calls, "postgres": postgres_calls}[SYSTEM]()
    for line in sys.stdin:
        name, seconds = line.split()
        call, length = calls[name], float(seconds)
        count, began = 0, time.perf_counter()
        while (elapsed := time.perf_counter() - began) < length:
            call()
            count += 1
        print(count, elapsed, flush=True)


if __name__ == "__main__":
    main()

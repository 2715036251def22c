"""The caller in synchronous Python. ../src/cluster/packages/caller.rs describes its arguments, input and output."""

import contextlib
import itertools
import sys
import time
from random import randrange

import psycopg
import redis
from redis.cache import CacheConfig
from redis.connection import CacheProxyConnection

import fulcrum

SYSTEM, ADDRESS = sys.argv[1:3]
KEYS = [f"user{number:012}" for number in range(int(sys.argv[3]))]
TEXT = "v" * 100
VALUE = TEXT.encode()
BATCH = 10
SCAN_ROWS = 100
# The keys of the mirror, and of the client-side cache.
HOT_PREFIX = "user00000000"
HOT_KEYS = KEYS[:10_000]
# The cache of redis-py stores whole commands, so it can hit only batches that repeat.
HOT_BATCHES = 1000
# One of this many calls of the mix is a put.
PUT_EVERY = 20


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


def hot_call(kind, get, get_many, put):
    """Returns a call on the hot keys, after it has read each once. Drawing a key would cost as much as a hit."""
    keys = [HOT_KEYS[randrange(len(HOT_KEYS))] for _ in range(100_000)]
    batches = [keys[number * BATCH : (number + 1) * BATCH] for number in range(HOT_BATCHES)]
    if kind == "batch":
        next_batch, values = itertools.cycle(batches).__next__, [VALUE] * BATCH
        for batch in batches:
            get_many(batch)
        return lambda: expect(get_many(next_batch()), values)

    next_key, next_turn = itertools.cycle(keys).__next__, itertools.cycle(range(PUT_EVERY)).__next__
    for key in HOT_KEYS:
        get(key)
    if kind == "get":
        return lambda: expect(get(next_key()), VALUE)
    return lambda: expect(get(next_key()), VALUE) if next_turn() else put(next_key())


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

    def put(key):
        expect(records.put(key, VALUE).receipt.durable, True)

    @contextlib.contextmanager
    def hot(kind, _is_tracked):
        with records.mirror(HOT_PREFIX, max_stale=2) as mirror:
            yield hot_call(
                kind, lambda key: mirror.get(key).value, lambda keys: [row.value for row in mirror.get_many(keys)], put
            )

    def load():
        with records.mirror(max_stale=2) as mirror:
            expect(mirror.count(), len(KEYS))

    return hot, {
        "load": load,
        "scanall": lambda: expect(len(list(records.scan())), len(KEYS)),
        "get": lambda: expect(records.get(any_key()).value, VALUE),
        "put": lambda: put(any_key()),
        "batch": lambda: expect([row.value for row in records.get_many(any_batch())], [VALUE] * BATCH),
        "scan": scan,
        "transfer": lambda: db.transact(transfer),
        "lock": lock,
    }


def redis_calls():
    db = redis.Redis.from_url(ADDRESS)

    def put(key):
        expect(db.pipeline(transaction=False).set(key, VALUE).wait(2, 20_000).execute(), [True, 2])

    @contextlib.contextmanager
    def hot(kind, is_tracked):
        # redis-py enables its cache only for Redis 7.4. Valkey and Redis 6 have the same tracking.
        server = db.info("server")
        CacheProxyConnection.DEFAULT_SERVER_NAME = server.get("server_name", "redis")
        CacheProxyConnection.MIN_ALLOWED_VERSION = "6.0.0"
        cache = {"protocol": 3, "cache_config": CacheConfig(max_size=2 * len(HOT_KEYS))} if is_tracked else {}
        with redis.Redis.from_url(ADDRESS, **cache) as reader:
            yield hot_call(kind, reader.get, reader.mget, put)

    return hot, {
        "get": lambda: expect(db.get(any_key()), VALUE),
        "put": lambda: put(any_key()),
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

    return None, {"scan": scan, "transfer": transfer}


def main():
    hot, calls = {"fulcrum": fulcrum_calls, "redis": redis_calls, "postgres": postgres_calls}[SYSTEM]()
    for line in sys.stdin:
        name, seconds = line.split()
        # A mirror or cache exists only during its own calls, so that it does not slow the others.
        peer, _, kind = name.partition("-")
        with hot(kind, peer == "tracked") if kind else contextlib.nullcontext(calls[name]) as call:
            count, length, began = 0, float(seconds), time.perf_counter()
            while (elapsed := time.perf_counter() - began) < length:
                call()
                count += 1
        print(count, elapsed, flush=True)


if __name__ == "__main__":
    main()

"""An application under gevent."""

from gevent import monkey

monkey.patch_all()

import asyncio
import os
import sys

import gevent

import fulcrum

db = fulcrum.connect(os.environ["FULCRUM_ROUTER"].replace("127.0.0.1", "localhost"), timeout=30)
keyspace, key = db.keyspace(sys.argv[1]), sys.argv[2]


def count():
    with keyspace.lock((key, "lock")):
        gevent.sleep(0.01)
        db.transact(lambda t: t.increment(keyspace, key))


gevent.joinall([gevent.spawn(count) for _ in range(8)], raise_error=True)
assert keyspace.get(key).value == b"8"

# Django's queries make this check.
assert asyncio._get_running_loop() is None
asyncio.run(asyncio.sleep(0))

# An interrupted wait takes no lock later.
with keyspace.lock((key, "lock")), gevent.Timeout(0.1, False):
    keyspace.lock((key, "lock"), ttl=600)
keyspace.lock((key, "lock"), timeout=30).release()

# gevent's own threads, and its hub, which runs finalizers too.
assert gevent.get_hub().threadpool.apply(keyspace.increment, (key,)) == 9
gevent.get_hub().loop.run_callback(keyspace.increment, key)
gevent.sleep(0.01)
assert keyspace.get(key).value == b"10"

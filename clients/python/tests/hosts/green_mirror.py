"""A mirror under gevent. The test writes its key while the process is stopped."""

from gevent import monkey

monkey.patch_all()

import os
import signal
import sys

import gevent

import fulcrum

key = sys.argv[2]
mirror = fulcrum.connect(timeout=30).keyspace(sys.argv[1]).mirror(key, max_stale=1)
assert mirror.get(key).value == b"old"
os.kill(os.getpid(), signal.SIGSTOP)
assert mirror.get(key).value == b"new"


def read():
    while (entry := mirror.get(key)).receipt.basis != "mirror":
        assert entry.value == b"new"
    assert entry.value == b"new" and entry.receipt.staleness <= 1


gevent.joinall([gevent.spawn(read) for _ in range(4)], raise_error=True)

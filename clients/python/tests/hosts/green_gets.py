"""A lone caller under gevent. Each of its calls lets other greenlets run."""

from gevent import monkey

monkey.patch_all()

import sys

import gevent

import fulcrum

keyspace = fulcrum.connect(timeout=30).keyspace(sys.argv[1])
for _ in range(200):
    other = gevent.spawn(int)
    keyspace.get(sys.argv[2])
    assert other.dead

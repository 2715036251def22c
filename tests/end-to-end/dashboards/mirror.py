"""Reads from a mirror for the length of the load. The arguments are the router and the keyspace."""

import contextlib
import sys
import time

import fulcrum

mirror = fulcrum.connect(sys.argv[1]).keyspace(sys.argv[2]).mirror(b"", max_stale=2, if_unreachable=60)
until = time.monotonic() + 90
while time.monotonic() < until:
    # The scenario kills nodes.
    with contextlib.suppress(fulcrum.FulcrumError):
        mirror.get(b"flag")
    time.sleep(0.01)

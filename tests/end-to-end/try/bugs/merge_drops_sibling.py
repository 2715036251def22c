"""From cart.py. The bug: the merge keeps only the newest sibling."""

import os
import threading

import fulcrum

phone, laptop = (
    fulcrum.connect().create_keyspace("carts", exist_ok=True, mode="leaderless", codec=fulcrum.JSON) for _ in range(2)
)


def merge(siblings):
    kept = siblings if "FIXED" in os.environ else siblings[-1:]
    return {item for cart in kept for item in cart}


def add(device, item):
    device.update("alice", lambda siblings: sorted(merge(siblings) | {item}))


add(laptop, "tea")
phone.siblings("alice")
later = threading.Timer(0.04, add, (phone, "milk"))
later.start()
add(laptop, "eggs")
later.join()
cart = merge(laptop.siblings("alice").values)
assert cart == {"tea", "milk", "eggs"}, cart

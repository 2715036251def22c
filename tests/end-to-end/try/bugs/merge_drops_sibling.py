"""From cart.py. The bug: the merge keeps only the newest sibling."""

import os
import threading
from typing import Any

import fulcrum

phone, laptop = (
    fulcrum.connect().create_keyspace("carts", exist_ok=True, mode="leaderless", groups=1, codec=fulcrum.JSON)
    for _ in range(2)
)


def merge(siblings: list[list[str]]) -> set[str]:
    kept = siblings if "FIXED" in os.environ else siblings[-1:]
    return {item for cart in kept for item in cart}


def add(device: fulcrum.Keyspace[Any], item: str) -> None:
    device.update("alice", lambda siblings: sorted(merge(siblings) | {item}))


assert not merge(laptop.siblings("alice").values + phone.siblings("alice").values)
later = threading.Timer(0.35, add, (phone, "milk"))
later.start()
add(laptop, "eggs")
later.join()
cart = merge(laptop.siblings("alice").values)
assert cart == {"milk", "eggs"}, cart

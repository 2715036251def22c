"""Orders with stock and an index. A customer has at most 3 open orders, and the stock never falls below 0."""

import time

import fulcrum
from fulcrum import partition

db = fulcrum.connect()
shop = db.create_keyspace("orders", exist_ok=True, codec=fulcrum.JSON)


@db.transactional  # runs again after a conflict
def place(t: fulcrum.Transaction, customer: str, order: int, item: str) -> None:
    """Raises `ValueError` for a fourth order, and `ConditionFailedError` if the item is sold out."""
    if len(t.scan(shop, ("open", partition(customer)), limit=3)) == 3:  # the commit checks this range
        raise ValueError("too many open orders")
    t.increment(shop, ("stock", item), -1, at_least=0)  # no read, so no conflict
    t.put(shop, ("open", partition(customer), order), {"item": item})
    t.put(shop, ("history", partition(customer), time.time_ns(), order), order)


def ship(customer: str, order: int) -> None:
    shop.delete(("open", partition(customer), order))


def newest(customer: str) -> list[int]:
    return [row.value for row in shop.scan(("history", partition(customer)), reverse=True, limit=20)]


if __name__ == "__main__":
    shop.increment(("stock", "tea"), 2)
    for order in (1001, 1002):
        place("alice", order, "tea")
        ship("alice", order)
    print(newest("alice"))

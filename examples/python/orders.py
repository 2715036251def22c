"""Orders with stock and an index. A customer has at most 3 open orders, and the stock never falls below 0."""

import time

import fulcrum

db = fulcrum.connect()
shop = db.create_keyspace("orders", exist_ok=True)


class TooManyOrders(Exception):
    pass


@db.transactional  # runs again after a conflict
def place(t: fulcrum.Transaction, customer: str, order: str, item: str) -> None:
    """Raises `TooManyOrders`, or `ConditionFailedError` if the item is sold out."""
    if len(t.scan(shop, f"open/{{{customer}}}/", limit=3)) == 3:  # the commit checks this range
        raise TooManyOrders
    t.increment(shop, f"stock/{item}", -1, at_least=0)  # no read, so no conflict
    t.put(shop, f"open/{{{customer}}}/{order}", item)
    t.put(shop, f"history/{{{customer}}}/{time.time_ns():020}/{order}", order)


def ship(customer: str, order: str) -> None:
    shop.delete(f"open/{{{customer}}}/{order}")


def newest(customer: str) -> list[str]:
    return [row.value.decode() for row in shop.scan(f"history/{{{customer}}}/", reverse=True, limit=20)]


if __name__ == "__main__":
    shop.increment("stock/tea", 2)
    for order in ("1001", "1002"):
        place("alice", order, "tea")
        ship("alice", order)
    print(newest("alice"))

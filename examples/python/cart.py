"""A shopping cart in a `leaderless` keyspace. Concurrent changes from several devices are merged, and none is lost."""

import fulcrum

carts = fulcrum.connect().create_keyspace("carts", exist_ok=True, mode="leaderless", codec=fulcrum.JSON)


def merge(siblings: list[dict[str, int]]) -> dict[str, int]:
    """A cart counts how often each item was added or removed. An odd count means that the item is in the cart."""
    return {item: max(other.get(item, 0) for other in siblings) for cart in siblings for item in cart}


def set_item(user: str, item: str, wanted: bool) -> None:
    def change(siblings: list[dict[str, int]]) -> dict[str, int]:
        cart = merge(siblings)
        if cart.setdefault(item, 0) % 2 != wanted:
            cart[item] += 1
        return cart

    carts.update(user, change)


def items(user: str) -> set[str]:
    return {item for item, count in merge(carts.siblings(user).values).items() if count % 2}


if __name__ == "__main__":
    set_item("alice", "tea", True)
    set_item("alice", "milk", True)
    set_item("alice", "milk", False)
    print(items("alice"))

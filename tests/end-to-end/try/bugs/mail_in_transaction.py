"""From orders.py. The bug: the confirmation is sent inside the transaction's function."""

import os
from typing import Any

import fulcrum
from fulcrum import partition
from fulcrum.testing import dev_cluster

IS_FIXED = "FIXED" in os.environ
mails: list[int] = []


def place(db: fulcrum.Client, shop: fulcrum.Keyspace[Any], customer: str, order: int) -> None:
    def store(t: fulcrum.Transaction) -> None:
        if len(t.scan(shop, ("open", partition(customer)), limit=3)) == 3:
            raise ValueError("too many open orders")
        t.put(shop, ("open", partition(customer), order), {"item": "tea"})
        if not IS_FIXED:
            mails.append(order)

    db.transact(store)
    if IS_FIXED:
        mails.append(order)


with dev_cluster() as router, fulcrum.connect(router) as client:
    place(client, client.create_keyspace("orders", groups=1, codec=fulcrum.JSON), "alice", 1001)
    assert mails == [1001], mails

"""From report.py. The bug: the report sums the accounts with an `eventual` scan."""

import os
import time

import fulcrum

db = fulcrum.connect()
accounts = db.create_keyspace("bank", groups=4, codec=fulcrum.JSON)


@db.transactional
def transfer(t: fulcrum.Transaction, payer: int, payee: int, amount: int) -> None:
    t.increment(accounts, ("account", payer), -amount)
    t.increment(accounts, ("account", payee), amount)


def total() -> int:
    if "FIXED" in os.environ:
        return sum(row.value for row in accounts.scan(("account",)))
    return sum(row.value for row in accounts.scan(("account",), level="eventual"))


for number in range(4):
    transfer(number, number + 4, 10)
    time.sleep(0.2)
    assert total() == 0

"""From report.py. The bug: the report sums the accounts with an `eventual` scan."""

import os
import time

import fulcrum

db = fulcrum.connect()
accounts = db.create_keyspace("bank", groups=4, codec=fulcrum.JSON)


@db.transactional
def transfer(t, payer, payee, amount):
    t.increment(accounts, ("account", payer), -amount)
    t.increment(accounts, ("account", payee), amount)


def total():
    if "FIXED" not in os.environ:
        return sum(row.value for row in accounts.scan(("account",), level="eventual"))
    with db.snapshot(accounts) as s:
        return sum(row.value for row in s.scan(accounts, ("account",)))


for number in range(4):
    transfer(number, number + 4, 10)
    time.sleep(0.1)
    assert total() == 0

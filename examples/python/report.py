"""A report that sums 50,000 accounts during transfers."""

import contextlib
import random
import threading
from concurrent.futures import ThreadPoolExecutor

import fulcrum

db = fulcrum.connect(timeout=60)
accounts = db.create_keyspace("bank", exist_ok=True, groups=4, codec=fulcrum.JSON)


@db.transactional
def transfer(t: fulcrum.Transaction, payer: int, payee: int, amount: int) -> None:
    t.increment(accounts, ("account", payer), -amount)
    t.increment(accounts, ("account", payee), amount)


def total() -> int:
    # A scan contains each transfer wholly or not at all.
    return sum(row.value for row in accounts.scan(("account",)))


def main(count: int = 50_000, reports: int = 10) -> list[int]:
    """Opens accounts with 100 each, and returns the sums of the reports."""
    accounts.put_many({("account", number): 100 for number in range(count)})
    # A scan that begins before the first transaction of a keyspace can fail with `NOT_WHOLE`.
    transfer(0, 1, 1)
    stop = threading.Event()

    def transfer_meanwhile(_: int) -> None:
        while not stop.is_set():
            transfer(random.randrange(count), random.randrange(count), random.randint(1, 50))

    with ThreadPoolExecutor(4) as threads:
        try:
            transfers = threads.map(transfer_meanwhile, range(4))
            sums = [total() for _ in range(reports)]
        finally:
            stop.set()
    list(transfers)  # raises the error of a failed transfer
    return sums


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt):
        print(main())

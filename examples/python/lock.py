"""A lock with fencing. Invoice numbers stay unique, even if a holder pauses until its lock has expired."""

from collections.abc import Callable

import fulcrum

db = fulcrum.connect()
billing = db.create_keyspace("billing", exist_ok=True, codec=fulcrum.TEXT)


def issue_invoice(render: Callable[[int], str]) -> int:
    """Raises `LeaseLostError`, and stores nothing, if another client has taken the lock meanwhile."""
    with billing.lock("lock", ttl=5) as lock:  # waits for its turn, and renews itself
        newest = billing.scan(("invoice",), reverse=True, limit=1)  # numbers in keys keep their order
        number: int = next((row.parts[1] + 1 for row in newest), 1)
        invoice = render(number)  # slow work that a transaction should not repeat

        def store(t: fulcrum.Transaction) -> None:
            t.fence(lock)  # commits only while no later holder exists
            t.put(billing, ("invoice", number), invoice)

        db.transact(store)
        return number


if __name__ == "__main__":
    print(issue_invoice(lambda number: f"Invoice {number}"))

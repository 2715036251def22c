"""Deletes a tenant with all its keys. Writers that are still running leave nothing behind."""

import fulcrum

db = fulcrum.connect()
data = db.create_keyspace("tenants", exist_ok=True)


def create(tenant: str) -> None:
    data.put(f"active/{{{tenant}}}", "")


@db.transactional
def store(t: fulcrum.Transaction, tenant: str, key: str, value: str) -> None:
    """Raises `ConditionFailedError` if the tenant was deleted."""
    t.require(data, f"active/{{{tenant}}}", if_exists=True)
    t.put(data, f"tenant/{{{tenant}}}/{key}", value)


def delete(tenant: str) -> int:
    """Returns the number of deleted keys. After a crash, call it again."""
    data.delete(f"active/{{{tenant}}}")  # a range delete keeps keys that are written during it
    return data.delete_prefix(f"tenant/{{{tenant}}}/").deleted


if __name__ == "__main__":
    create("acme")
    store("acme", "user/1", "alice")
    print(delete("acme"))

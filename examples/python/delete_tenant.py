"""Deletes a tenant with all its keys. Writers that are still running leave nothing behind."""

import fulcrum
from fulcrum import partition

db = fulcrum.connect()
data = db.create_keyspace("tenants", exist_ok=True, codec=fulcrum.JSON)


@db.transactional
def store(t: fulcrum.Transaction, tenant: str, key: str, value: object) -> None:
    """Raises `ConditionFailedError` if the tenant was deleted."""
    t.require(data, ("active", partition(tenant)), if_exists=True)
    t.put(data, ("data", partition(tenant), key), value)


def delete(tenant: str) -> int:
    """Returns the number of deleted keys. After a crash, call it again."""
    data.delete(("active", partition(tenant)))  # a range delete keeps keys that are written during it
    return data.delete_prefix(("data", partition(tenant))).deleted


if __name__ == "__main__":
    data.put(("active", partition("acme")), True)
    store("acme", "owner", {"name": "alice"})
    print(delete("acme"))

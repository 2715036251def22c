"""The helpers for the tests of an application."""

import pytest

import fulcrum
from fulcrum.testing import exempt


def test_exempt_uses_the_address_for_the_set_up_only_under_try(
    fulcrum_router: str, shared: fulcrum.Keyspace, prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with fulcrum.connect(fulcrum_router) as closed:
        pass
    with exempt(closed) as setup:
        assert setup is closed

    monkeypatch.setenv("FULCRUM_TRY_SETUP", fulcrum_router)
    with exempt(closed) as setup:
        seeded = setup.keyspace(shared.name)
        seeded.put(prefix, b"seed")
    found = shared.get(prefix)
    assert found
    assert found.value == b"seed"
    with pytest.raises(fulcrum.InvalidError, match="closed"):
        seeded.get(prefix)

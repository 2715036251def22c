"""The credentials of a client."""

from typing import Any

import pytest

import fulcrum


@pytest.mark.parametrize(
    "options",
    [
        {"token_file": "fulcrum_root_" + "a" * 64},
        {"tls": fulcrum.Tls("ca.pem", "client.pem", "-----BEGIN PRIVATE KEY-----\naaaa")},
    ],
)
def test_a_secret_in_place_of_a_path_is_not_quoted(options: dict[str, Any]) -> None:
    with pytest.raises(fulcrum.InvalidError, match="in place of a path") as raised:
        fulcrum.connect("127.0.0.1:1", **options)
    assert "aaaa" not in str(raised.value)

"""Fixtures for pytest. They start `fulcrum dev`, which must be on the `PATH`. pytest loads them by itself."""

import contextlib
import json
import os
import subprocess
import tempfile
import uuid
from collections.abc import Iterator

import pytest

import fulcrum


@contextlib.contextmanager
def dev_cluster(*arguments: str, program: str = "fulcrum") -> Iterator[str]:
    """Runs `fulcrum dev` with temporary data on free ports, and yields the address of its router.

    Under `fulcrum try`, it yields the router of that command instead, and ignores the arguments.
    Raises `FileNotFoundError` if the program is missing, and `RuntimeError` if the cluster does not start.
    """
    if router := os.environ.get("FULCRUM_TRY"):
        yield router
        return

    command = [program, "dev", "-o", "json", "--listen", "127.0.0.1:0", "--console-listen", "127.0.0.1:0", *arguments]
    with (
        tempfile.TemporaryDirectory(prefix="fulcrum-") as data,
        subprocess.Popen([*command, "--data-dir", data], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as process,
    ):
        try:
            started = json.loads((process.stdout and process.stdout.readline()) or "{}")
            if "router" not in started:
                raise RuntimeError(f"`{program} dev` did not start; see its output {started or ''}")
            yield started["router"]
        finally:
            # A graceful stop would take seconds, and the data is deleted anyway.
            process.kill()


@contextlib.contextmanager
def exempt(db: fulcrum.Client) -> Iterator[fulcrum.Client]:
    """Yields a client for the set-up or clean-up of a test. Use it and its keyspaces only inside the block.

    Under `fulcrum try`, its calls get no events and do not count as tested. Otherwise it is `db`.
    """
    if router := os.environ.get("FULCRUM_TRY_SETUP"):
        with fulcrum.connect(router, timeout=30) as setup:
            yield setup
    else:
        yield db


@pytest.fixture(scope="session")
def fulcrum_router() -> Iterator[str]:
    """The address of a cluster that all tests share. It is also in `FULCRUM_ROUTER`, so `connect()` finds it."""
    with dev_cluster() as router, pytest.MonkeyPatch.context() as environment:
        environment.setenv("FULCRUM_ROUTER", router)
        for name in ("TOKEN", "TOKEN_FILE", "TLS_CA", "TLS_CERT", "TLS_KEY", "TLS_SERVER_NAME"):
            environment.delenv(f"FULCRUM_{name}", raising=False)
        yield router


@pytest.fixture(scope="session")
def fulcrum_db(fulcrum_router: str) -> Iterator[fulcrum.Client]:
    """A client of the shared cluster."""
    with fulcrum.connect(fulcrum_router, timeout=30) as db:
        yield db


@pytest.fixture
def fulcrum_keyspace(fulcrum_db: fulcrum.Client) -> Iterator[fulcrum.Keyspace]:
    """An empty keyspace for one test."""
    keyspace = fulcrum_db.create_keyspace(f"test-{uuid.uuid4().hex[:12]}", groups=2)
    yield keyspace
    fulcrum_db.drop_keyspace(keyspace.name)

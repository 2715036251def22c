import asyncio
import importlib
import inspect
import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from support import Proxy, done

import fulcrum
from fulcrum import _connection


@pytest.fixture(scope="session")
def runner() -> Iterator[asyncio.Runner]:
    with asyncio.Runner() as runner:
        yield runner


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: Any) -> bool | None:
    """Runs `async` tests in the event loop of the session."""
    if not inspect.iscoroutinefunction(pyfuncitem.obj):
        return None
    arguments = {name: pyfuncitem.funcargs[name] for name in inspect.signature(pyfuncitem.obj).parameters}
    pyfuncitem.funcargs["runner"].run(asyncio.wait_for(pyfuncitem.obj(**arguments), 120))
    return True


@pytest.fixture(params=["sync", "asyncio"])
def flavour(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def connect(flavour: str, fulcrum_router: str, runner: asyncio.Runner) -> Iterator[Any]:
    """Connects a client of each flavour, and closes it after the test."""
    clients = []

    async def connect(routers: str = fulcrum_router, **options: Any) -> Any:
        module: Any = fulcrum if flavour == "sync" else fulcrum.aio
        clients.append(await done(module.connect(routers, **{"timeout": 30, **options})))
        return clients[-1]

    yield connect
    for client in clients:
        runner.run(done(client.close()))


@pytest.fixture
def proxy(fulcrum_router: str) -> Iterator[Proxy]:
    proxy = Proxy(fulcrum_router)
    yield proxy
    proxy.close()


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    """New connections give up on a silent router after 0.6 s."""
    monkeypatch.setattr(_connection, "PING_EVERY", 0.1)
    monkeypatch.setattr(_connection, "PING_TIMEOUT", 0.5)


@pytest.fixture(scope="session")
def shared(fulcrum_db: fulcrum.Client) -> fulcrum.Keyspace:
    """A keyspace for all tests that need no empty one. Each test uses its own `prefix`."""
    return fulcrum_db.create_keyspace("shared", groups=3)


@pytest.fixture
def prefix(request: pytest.FixtureRequest) -> str:
    return f"{request.node.name}/"


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """etcd, 3 shard-nodes and 2 routers as processes."""
    if not shutil.which(os.environ.get("FULCRUM_ETCD", "etcd")):
        pytest.skip("the test needs etcd; set FULCRUM_ETCD to its path")
    monkeypatch.setenv("PROGRAMS", str(Path(shutil.which("fulcrum") or "").parent))
    monkeypatch.syspath_prepend(Path(__file__).parents[3] / "tests/end-to-end/backup")
    cluster = importlib.import_module("processes").Cluster(tmp_path / "cluster")
    try:
        cluster.launch({})
        monkeypatch.setenv("FULCRUM_TOKEN_FILE", str(cluster.folder / "root"))
        yield cluster
    finally:
        for log in sorted(cluster.folder.glob("*.log")):
            print(f"--- {log.name}\n{log.read_text()[-2000:]}")
        cluster.destroy()

"""The cache backend, alone and in an application under gunicorn."""

import asyncio
import json
import os
import socket
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest
from support import concurrently, until

USERS = [f"user{number}" for number in range(8)]


@pytest.fixture(scope="module")
def cache(fulcrum_router, tmp_path_factory):
    os.environ["SHOP_DATABASE"] = str(tmp_path_factory.mktemp("django") / "users.sqlite")
    import shop
    from django.core.management import call_command

    call_command("migrate", verbosity=0)
    for name in USERS:
        shop.auth.get_user_model().objects.create(username=name)
    return shop.cache


def test_the_backend_follows_the_cache_api(cache):
    assert cache.add("a", {"x": 1}) and not cache.add("a", 2) and not cache.add("a", 2, 0)
    assert (cache.get("a"), cache.get("a", 7, version=2)) == ({"x": 1}, 7)
    assert cache.set_many({"none": None, "number": 1}) == []
    assert cache.get_many(["none", "number", "missing"]) == {"none": None, "number": 1} and "none" in cache
    assert cache.incr_version("a") == 2 and cache.delete("a", version=2) and not cache.delete("a")

    async def add():
        return await asyncio.gather(*(cache.aincr("number") for _ in range(5)))

    assert sorted(asyncio.run(add())) == [2, 3, 4, 5, 6] and cache.decr("number", 6) == 0
    pytest.raises(ValueError, cache.incr, "missing")

    assert cache.touch("number", None) and not cache.touch("missing")
    assert cache.touch("number", 0.2)
    until(lambda: "number" not in cache)
    cache.set("none", 1, 0)
    assert "none" not in cache

    other = type(cache._connections["default"])("", {"KEY_PREFIX": "other", "OPTIONS": {"keyspace": "django"}})
    other.set("kept", 1)
    cache.set("gone", 1)
    cache.clear()
    assert (cache.get("gone"), other.get("kept")) == (None, 1)


@pytest.mark.parametrize("options", ["-k sync", "-k sync --preload", "-k gevent", "-k gevent --preload"])
def test_workers_share_sessions_and_counters(cache, options):
    def browse(name):
        browser = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor())

        def get(page):
            with browser.open(f"http://127.0.0.1:{listener.getsockname()[1]}/{page}", timeout=60) as response:
                return json.load(response)

        get(f"in/{name}")
        visits = [get("visit") for _ in range(10)]
        assert [(one["user"], one["visits"], one["users"]) for one in visits] == [(name, n + 1, 8) for n in range(10)]
        get("out")
        visits.append(get("visit"))
        assert (visits[-1]["user"], visits[-1]["visits"]) == ("", 1)
        assert not name.endswith("0") or get("page") == get("page")
        return visits

    cache.clear()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        # An application that is preloaded under gevent must patch before its imports.
        patch = "from gevent import monkey; monkey.patch_all(); " if options == "-k gevent --preload" else ""
        program = patch + "from gunicorn.app.wsgiapp import run; run()"
        command = [
            sys.executable,
            "-c",
            program,
            "-w",
            "2",
            "-b",
            f"fd://{listener.fileno()}",
            *options.split(),
            "shop",
        ]
        with subprocess.Popen(command, cwd=Path(__file__).parent, pass_fds=[listener.fileno()]) as server:
            try:
                visits = [visit for one in concurrently(browse, USERS) for visit in one]
            finally:
                server.terminate()
            assert server.wait(60) == 0
    assert sorted(visit["total"] for visit in visits) == list(range(1, 89))
    print(f"{options}: {len(visits)} visits at {len({visit['worker'] for visit in visits})} workers")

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


def test_increments_of_one_key_do_not_conflict(cache):
    cache.set("hot", 0)
    assert sorted(concurrently(lambda _: cache.incr("hot"), range(640), threads=64)) == list(range(1, 641))

    cache.set_many({"float": 0.5, "edge": 2**63 - 1, "flag": True, "text": "7"})
    assert [cache.incr("float"), cache.incr("edge"), cache.incr("hot", 0.5)] == [1.5, 2**63, 640.5]
    assert cache.get("flag") is True
    pytest.raises(TypeError, cache.incr, "text")

    cache.set("window", 0, 2)
    assert cache.incr("window") == 1
    until(lambda: "window" not in cache)


@pytest.mark.parametrize("mode", ["raft", "async"])
def test_every_call_takes_large_values(cache, fulcrum_db, mode):
    keyspace = fulcrum_db.create_keyspace(f"large-{mode}", mode=mode, groups=2)
    cache = type(cache._connections["default"])("", {"OPTIONS": {"keyspace": keyspace.name, "timeout": 30}})
    large = os.urandom(1_200_000)

    assert cache.add("a", large) and not cache.add("a", large + b"!") and cache.touch("a", None)
    cache.set_many({"b": large, "c": 1})
    assert cache.get_or_set("d", large) == large
    assert cache.get_many("abc") == {"a": large, "b": large, "c": 1}

    cache.set("a", "small")
    cache.delete_many("bc")
    assert cache.delete("d")
    # This handle has another session than the cache, so in `async` it can read a replica that lags.
    until(lambda: keyspace.count() == 1)
    with pytest.warns(match="memcached"):
        assert cache.get_or_set("k" * 5000, large) == large
    cache.clear()
    until(lambda: keyspace.count() == 0)


def test_a_session_can_be_large(cache):
    from django.contrib.sessions.backends.cache import SessionStore

    session = SessionStore()
    for _ in range(2):
        session["upload"] = os.urandom(1_200_000)
        session.save()
        assert SessionStore(session.session_key)["upload"] == session["upload"]


def test_a_failed_write_leaves_no_outdated_value(cache):
    cache.set_many(dict.fromkeys("abcde", "outdated"))
    unpicklable = (number for number in [])
    pytest.raises(TypeError, cache.set, "a", unpicklable)
    pytest.raises(TypeError, cache.set_many, {"b": unpicklable, "c": 1})
    pytest.raises(TypeError, asyncio.run, cache.aset_many({"d": unpicklable, "e": 1}))
    assert cache.get_many("abcde") == {}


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

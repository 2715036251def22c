"""Mirrors of a real cluster: their reads, own writes, and the faults of processes."""

import asyncio
import copy
import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest
from support import done, transact, until

import fulcrum


def is_hit(entry: fulcrum.Entry[Any] | None, value: object) -> bool:
    return entry is not None and entry.value == value and entry.receipt.basis == "mirror" and not entry.receipt.lowered


@pytest.mark.usefixtures("fulcrum_router")
def test_the_code_of_the_guide_runs() -> None:
    guide = (Path(__file__).parents[3] / "docs/guides/mirror.md").read_text(encoding="utf-8")
    names: dict[str, Any] = {}
    exec("".join(re.findall(r"```python\n(.*?)```", guide, re.DOTALL)), names)
    names["db"].close()


async def test_a_mirror_answers_like_its_keyspace(connect: Any, shared: fulcrum.Keyspace, prefix: str) -> None:
    shared.put_many({(prefix, day, hour): str(hour) for day in (1, 2, 3) for hour in range(3)} | {prefix: "outside"})
    keyspace = (await connect()).keyspace(shared.name, codec=fulcrum.JSON)
    mirror = await done(keyspace.mirror((prefix,), max_stale=60))
    keys = [(prefix, 2, 1), (prefix, 9)]
    assert is_hit(await done(mirror.get(keys[0])), 1) and await done(mirror.get(keys[1])) is None
    assert await done(mirror.get_many(keys)) == await done(keyspace.get_many(keys))

    ranges: list[dict[str, Any]] = [
        {},
        {"prefix": (prefix, 2), "end": (prefix, 3), "keys_only": True},
        {"start": (prefix, 1, 1), "end": (prefix, 3), "reverse": True, "limit": 4},
        {"after": (prefix, 2, 0), "reverse": True},
        {"after": (prefix, 9)},
        {"limit": 0},
    ]
    for options in ranges:
        expected = await done(keyspace.scan(**{"prefix": (prefix,), **options}))
        assert await done(mirror.scan(**options)) == expected, options
        assert await done(mirror.count(**options)) == len(expected)
    assert getattr(mirror, "_inner", mirror)._follower.misses == 0

    shared.put((prefix, 0), "7")
    shared.delete((prefix, 1, 0))
    expected = await done(keyspace.scan((prefix,)))
    deadline = time.monotonic() + 30
    while await done(mirror.scan()) != expected:
        assert time.monotonic() < deadline

    slips: list[Any] = [
        lambda: mirror.get(prefix),
        lambda: mirror.get_many([keys[0], prefix]),
        lambda: mirror.scan(b""),
        lambda: mirror.count(start=(5,)),
        lambda: mirror.scan(start=(prefix, 2), end=(prefix, 1)),
        lambda: mirror.close() or mirror.get(keys[0]),
        lambda: mirror.scan(),
    ]
    for slip in slips:
        with pytest.raises(fulcrum.InvalidError):
            await done(slip())
    pytest.raises(TypeError, mirror.scan, level="eventual")


async def test_a_mirror_rejects_what_it_cannot_promise(connect: Any, shared: fulcrum.Keyspace, prefix: str) -> None:
    shared.put(prefix, bytes(1000))
    db = await connect()
    wrong: dict[str, dict[str, Any]] = {
        "at least 1 s": {"max_stale": 0.9},
        "at least `max_stale`": {"max_stale": 2, "if_unreachable": 1},
        r"more than max_bytes \(1000\)": {"max_stale": 2, "max_bytes": 1000},
    }
    for message, options in wrong.items():
        with pytest.raises(fulcrum.InvalidError, match=message):
            await done(db.keyspace(shared.name).mirror(prefix, **options))

    mirror = await done(db.keyspace(shared.name).mirror(prefix, max_stale=60))
    await done(db.close())
    with pytest.raises(fulcrum.InvalidError, match="closed"):
        await done(mirror.get(prefix))


async def test_a_mirror_shows_each_kind_of_own_write(
    connect: Any, shared: fulcrum.Keyspace, prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    db = await connect()
    keyspace = db.keyspace(shared.name).with_session(None)
    mirror = await done(db.keyspace(shared.name).mirror(prefix, max_stale=600))
    lease = keyspace.lease()

    async def put(t: Any, key: str) -> None:
        t.put(shared.name, key, "1")
        t.put(shared.name, prefix + "other group", "1")

    async def delete_range(t: Any, key: str) -> None:
        await done(t.delete_range(keyspace, key))

    writes: dict[str, Any] = {
        "put": lambda key: keyspace.put(key, "1"),
        "delete": keyspace.delete,
        "increment": keyspace.increment,
        "update": lambda key: keyspace.update(key, lambda _: b"1"),
        "touch": lambda key: keyspace.touch(key, 7200),
        "put_many": lambda key: keyspace.put_many({key: "1"}),
        "delete_many": lambda key: keyspace.delete_many([key]),
        "lease": lambda key: lease.put(key, "1"),
        "transaction": lambda key: transact(db, lambda t: put(t, key)),
        "range in a transaction": lambda key: transact(db, lambda t: delete_range(t, key)),
        "range": keyspace.delete_prefix,
    }
    shared.put_many({f"{prefix}{name}/": "0" for name in writes}, ttl=3600)
    follower = getattr(mirror, "_inner", mirror)._follower
    until(lambda: len(follower.copy.rows) == len(writes))
    # No change arrives any more, so each missed write would show the old value.
    follower.copy = copy.deepcopy(follower.copy)
    monkeypatch.setattr(follower, "_poll", lambda _: asyncio.sleep(1))
    monkeypatch.setattr(follower, "_forget_before", lambda _: None)

    for name, write in writes.items():
        key = f"{prefix}{name}/"
        before = await done(mirror.get(key))
        assert is_hit(before, b"0")
        await done(write(key))
        assert await done(mirror.get(key)) == shared.get(key) != before, name
    await done(lease.release())


@pytest.mark.parametrize("read", ["get", "get_many", "scan", "count"])
async def test_a_read_in_a_transaction_is_a_plain_read(connect: Any, shared: Any, prefix: str, read: str) -> None:
    db = await connect()
    mirror = await done(db.keyspace(shared.name).mirror(prefix, max_stale=60))

    async def overwrite(t: Any) -> None:
        await done(getattr(mirror, read)([prefix] if read == "get_many" else prefix))
        t.put(shared.name, prefix, "")

    with pytest.raises(fulcrum.InvalidError, match="only outside the transaction"):
        await transact(db, overwrite)


def test_a_forked_child_follows_by_itself(shared: fulcrum.Keyspace, prefix: str) -> None:
    shared.put(prefix, "old")
    with shared.mirror(prefix, max_stale=1) as mirror:
        if (pid := os.fork()) == 0:
            try:
                with fulcrum.connect(timeout=30) as other:
                    other.keyspace(shared.name).put(prefix, "new")
                time.sleep(1)
                assert (entry := mirror.get(prefix)) and entry.value == b"new"
                until(lambda: is_hit(mirror.get(prefix), b"new"))
                os._exit(0)
            finally:
                os._exit(1)
        assert os.waitpid(pid, 0)[1] == 0
        until(lambda: is_hit(mirror.get(prefix), b"new"))


def test_a_paused_process_under_gevent_serves_nothing_older_than_its_bound(shared: Any, prefix: str) -> None:
    shared.put(prefix, "old")
    command = [sys.executable, str(Path(__file__).parent / "hosts/green_mirror.py"), shared.name, prefix]
    with subprocess.Popen(command) as host:
        try:
            assert os.WIFSTOPPED(os.waitpid(host.pid, os.WUNTRACED)[1])
            shared.put(prefix, "new")
            time.sleep(1)
            host.send_signal(signal.SIGCONT)
            assert host.wait(60) == 0
        finally:
            host.kill()


def test_a_mirror_outlasts_all_servers_but_not_its_token(cluster: Any) -> None:
    routers = cluster.env["FULCRUM_ROUTER"]
    with fulcrum.connect(routers, timeout=60) as root:
        flags = root.create_keyspace("flags", groups=2)
        flags.put("flag", "on")
        token = cluster.json("token create app --right flags:read")["text"]
        with fulcrum.connect(routers, token=token, timeout=60) as db:
            tolerant, strict = (db.keyspace("flags").mirror(max_stale=1, if_unreachable=age) for age in (600, None))
            servers = ["etcd", "n1", "n2", "n3", "r1", "r2"]
            cluster.kill(*servers)
            time.sleep(1)

            for _ in range(100):
                assert (entry := tolerant.get("flag")) and entry.value == b"on" and entry.receipt.lowered == "silence"
                assert entry.receipt.staleness and entry.receipt.staleness > 1
            # Only the first of these reads may wait.
            assert entry and entry.receipt.staleness and entry.receipt.staleness < 50
            pytest.raises(fulcrum.UnavailableError, strict.get, "flag", timeout=0.1)

            for name in servers:
                cluster.start(name)
            flags.put("flag", "off")
            until(lambda: is_hit(tolerant.get("flag"), b"off"))

            cluster.run("token revoke app")
            until(lambda: not tolerant._inner._follower.copy.rows)
            assert pytest.raises(fulcrum.InvalidError, tolerant.get, "flag").value.code == "UNAUTHENTICATED"

"""Slips that would otherwise delete or change data, or wait for ever."""

import asyncio
from typing import Any

import pytest

import fulcrum
from fulcrum import InvalidError, partition


def test_a_bound_outside_the_prefix_is_rejected_with_the_whole_key(fulcrum_db: Any, fulcrum_keyspace: Any) -> None:
    posts = fulcrum_keyspace
    posts.put_many({("post", number): "" for number in range(4)})
    with pytest.raises(InvalidError, match=r'such as `\("post", 2\)`'):
        posts.delete_range(("post",), end=(2,))
    with pytest.raises(InvalidError, match="outside the prefix"):
        posts.scan(("post",), after=(2,))

    with fulcrum_db.snapshot(posts) as s:
        with pytest.raises(InvalidError, match="outside the prefix"):
            s.count(posts, ("post",), start=(2,))
        assert [s.count(posts, ("post",), after=after) for after in (None, ("post", 0))] == [4, 3]


def test_a_transaction_continues_after_a_key(fulcrum_db: Any, fulcrum_keyspace: Any) -> None:
    prefix = ("post", partition("a"))
    fulcrum_keyspace.put_many({(*prefix, number): "" for number in range(4)})
    rows = fulcrum_db.transact(lambda t: t.scan(fulcrum_keyspace, prefix, after=(*prefix, 2), reverse=True))
    assert [row.parts[2] for row in rows] == [1, 0]


def test_a_session_token_does_not_resume_a_watch(fulcrum_keyspace: Any) -> None:
    fulcrum_keyspace.put("key", "")
    with pytest.raises(InvalidError, match="`resume_token` of a watch"):
        fulcrum_keyspace.watch(resume_token=fulcrum_keyspace.session_token())


def test_buffers_that_can_change_are_rejected(fulcrum_keyspace: Any) -> None:
    for buffer in bytearray(b"k"), memoryview(b"k"):
        for key, value in (buffer, b""), ((buffer,), b""), (b"k", buffer):
            with pytest.raises(TypeError):
                fulcrum_keyspace.put(key, value)


async def test_a_coroutine_has_the_arguments_of_its_call(
    runner: Any, fulcrum_router: str, fulcrum_keyspace: Any
) -> None:
    async with fulcrum.aio.connect(fulcrum_router) as db:
        keys = db.keyspace(fulcrum_keyspace.name, codec=fulcrum.JSON)
        await keys.put_many({"c": ["old"], "d": ["old"], "e": ["old"]})
        value = ["old"]
        names = ["d"]
        lease = keys.lease()
        calls = [keys.put("a", value), keys.put_many({"b": value}), keys.delete("c", if_value=value)]
        calls += [keys.delete_many(names), lease.put("f", value)]
        read = keys.get_many(names)
        value[0] = "new"
        names[0] = "e"

        await asyncio.gather(*calls)
        assert await read == [None]
        assert {row.key: row.value async for row in keys.scan()} == {key: ["old"] for key in (b"a", b"b", b"e", b"f")}
        await lease.release()


async def test_a_forgotten_await_is_noticed(runner: Any, fulcrum_router: str, fulcrum_keyspace: Any) -> None:
    async with fulcrum.aio.connect(fulcrum_router) as db:
        keys = db.keyspace(fulcrum_keyspace.name)
        await keys.put("kept", "")

        async def clean(t: Any) -> None:
            if read := t.get(keys, "expired"):
                t.delete(keys, "kept")
                unawaited.append(read)

        async def clear(t: Any) -> None:
            unawaited.append(t.delete_range(keys, "kept"))

        unawaited: list[Any] = []
        for slip in clean, clear:
            with pytest.raises(InvalidError, match="was not awaited"):
                await db.transact(slip)
            unawaited.pop().close()
        assert await keys.get("kept")

        with pytest.warns(RuntimeWarning, match="never taken"):
            keys.lock("job")


async def test_a_running_range_delete_loses_no_put(runner: Any, fulcrum_router: str, fulcrum_keyspace: Any) -> None:
    async def fill(t: Any) -> None:
        t.put(fulcrum_keyspace.name, "post/new", "")

    async def replace(t: Any) -> None:
        await asyncio.gather(t.delete_range(fulcrum_keyspace.name, "post/"), fill(t))

    async with fulcrum.aio.connect(fulcrum_router) as db:
        with pytest.raises(InvalidError, match="await the range delete first"):
            await db.transact(replace)


def test_the_function_of_a_transaction_can_take_a_lock(fulcrum_db: Any, fulcrum_keyspace: Any) -> None:
    def edit(t: Any) -> None:
        with fulcrum_keyspace.lock("key"):
            t.put(fulcrum_keyspace, "key", "")

    fulcrum_db.transact(edit)
    assert fulcrum_keyspace.locks() == []


def test_a_lock_has_no_keys_that_its_release_would_delete(fulcrum_keyspace: Any) -> None:
    with fulcrum_keyspace.lock("job") as lock, pytest.raises(TypeError, match="`put` of the keyspace"):
        lock.put("report", "")


def test_a_thread_stops_waiting_for_the_lock_of_its_block(fulcrum_router: str, fulcrum_keyspace: Any) -> None:
    with fulcrum.connect(fulcrum_router, timeout=1) as db:
        keys = db.keyspace(fulcrum_keyspace.name)
        with keys.lock("job"), pytest.raises(InvalidError, match="not reentrant"):
            keys.lock("job")


async def test_only_another_task_can_wait_for_the_lock_of_a_block(
    runner: Any, fulcrum_router: str, fulcrum_keyspace: Any
) -> None:
    async with fulcrum.aio.connect(fulcrum_router, timeout=1) as db:
        keys = db.keyspace(fulcrum_keyspace.name)
        async with keys.lock("job"):
            successor = asyncio.ensure_future(keys.lock("job"))
            with pytest.raises(InvalidError, match="not reentrant"):
                await keys.lock("job")
        await (await successor).release()

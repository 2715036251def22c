"""The synchronous watch takes buffered events in the caller's thread."""

import asyncio
from typing import Any

import pytest
from support import concurrently

import fulcrum
from fulcrum import _threads


def one_entry(prefix: str, count: int) -> dict[bytes, bytes]:
    """Keys of one partition key, whose changes arrive in one message."""
    return {f"{prefix}{{a}}/{number:04}".encode(): b"" for number in range(count)}


def test_buffered_events_need_no_change_of_threads(shared: fulcrum.Keyspace, prefix: str, monkeypatch: Any) -> None:
    values = one_entry(prefix, 500)
    wake = asyncio.BaseEventLoop.call_soon_threadsafe
    wakes: list[object] = []

    def count(*arguments: Any, **options: Any) -> None:
        wakes.append(wake(*arguments, **options))

    with shared.watch(prefix) as watch:
        shared.put_many(values)
        monkeypatch.setattr(asyncio.BaseEventLoop, "call_soon_threadsafe", count)
        assert [next(watch).key for _ in values] == list(values)
        assert len(wakes) < 50


def test_threads_take_each_event_once(shared: fulcrum.Keyspace, prefix: str) -> None:
    values = one_entry(prefix, 3000)
    with shared.watch(prefix) as watch:
        shared.put_many(values)
        assert sorted(concurrently(lambda _: next(watch).key, range(len(values)))) == list(values)


@pytest.mark.parametrize("taken", [0, 1, 3, 4])
def test_the_token_continues_after_the_last_event_that_was_taken(
    shared: fulcrum.Keyspace, prefix: str, taken: int
) -> None:
    values = one_entry(f"{taken}/{prefix}", 4)
    last = max(values) + b"last"
    with shared.watch(f"{taken}/{prefix}") as watch:
        shared.put_many(values)
        assert _threads.run(watch._inner._fill(float("inf")))
        seen = [next(watch).key for _ in range(taken)]

    shared.put(last, "")
    with shared.watch(f"{taken}/{prefix}", resume_token=watch.resume_token) as resumed:
        seen += [next(resumed).key for _ in range(5 - taken)]
    assert seen == [*values, last]
    assert watch.poll(0) is None


def test_an_interrupted_wait_loses_no_event(shared: fulcrum.Keyspace, prefix: str, monkeypatch: Any) -> None:
    jobs = _threads._job_queue()

    class Interrupted:
        put = jobs.put

        def get(self) -> None:
            jobs.get()
            raise KeyboardInterrupt

    with shared.watch(prefix) as watch:
        shared.put(prefix, "first")
        with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
            patch.setattr(_threads, "_job_queue", Interrupted)
            next(watch)
        change = watch.poll(5)
        assert change and change.value == b"first"

"""Runs the applications of `examples/python` under the concurrency that breaks their naive versions."""

import asyncio
import contextlib
import importlib
import os
import runpy
import signal
from collections import Counter
from itertools import islice
from typing import Any

import pytest
from support import break_lock, concurrently, until

import fulcrum
from fulcrum import _lease, partition

pytestmark = pytest.mark.usefixtures("fulcrum_router")


def load(name: str, output: str, capsys: pytest.CaptureFixture[str]) -> Any:
    runpy.run_module(name, run_name="__main__")
    assert capsys.readouterr().out.strip() == output
    return importlib.import_module(name)


@pytest.fixture
def attempts(monkeypatch: pytest.MonkeyPatch) -> list[bool]:
    """Whether each attempt to acquire a lock succeeded."""
    results, acquire = [], _lease.Lock._acquire

    async def counted(*arguments: Any) -> bool:
        results.append(is_acquired := await acquire(*arguments))
        return is_acquired

    monkeypatch.setattr(_lease.Lock, "_acquire", counted)
    return results


def test_orders_keep_the_limit_and_the_stock(capsys: pytest.CaptureFixture[str]) -> None:
    orders = load("orders", "[1002, 1001]", capsys)

    def place(customer: str, number: int, item: str) -> str:
        try:
            orders.place(customer, number, item)
        except (ValueError, fulcrum.ConditionFailedError) as error:
            return type(error).__name__
        return "placed"

    orders.shop.put_many({("stock", "jam"): 100, ("stock", "milk"): 4})
    assert Counter(concurrently(lambda n: place("bob", n, "jam"), range(10))) == {"placed": 3, "ValueError": 7}
    sold = Counter(concurrently(lambda n: place(f"customer-{n}", n, "milk"), range(10)))
    assert sold == {"placed": 4, "ConditionFailedError": 6}
    assert [row.value for row in orders.shop.get_many([("stock", "jam"), ("stock", "milk")])] == [97, 0]
    assert len(orders.newest("bob")) == orders.shop.count(("open", partition("bob"))) == 3


def test_the_report_has_the_right_sum_during_transfers() -> None:
    report = importlib.import_module("report")
    assert report.main(count=2500, reports=4) == [250_000] * 4
    assert any(row.value != 100 for row in report.accounts.scan())


def test_the_lock_admits_one_holder_and_fences_a_former_one(
    capsys: pytest.CaptureFixture[str], attempts: list[bool]
) -> None:
    lock = load("lock", "1", capsys)
    assert sorted(concurrently(lambda _: lock.issue_invoice(str), range(50))) == list(range(2, 52))
    print(f"failed attempts per acquisition: {attempts.count(False)} / {attempts.count(True)}")
    assert attempts.count(False) < 10

    def pause_until_replaced(number: int) -> str:
        asyncio.run(break_lock("billing", "lock"))
        assert lock.issue_invoice(lambda _: "new holder") == number
        return "former holder"

    with pytest.raises(fulcrum.LeaseLostError):
        lock.issue_invoice(pause_until_replaced)
    assert lock.billing.get(("invoice", 52)).value == "new holder"


def test_the_queue_runs_each_job_and_survives_a_dead_worker(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    jobs = load("job_queue", "[7] ['tea']", capsys)
    payloads = [f"job {number}" for number in range(30)]
    handled: list[str] = []

    def submit_or_work(number: int) -> None:
        """The first 5 workers start with an empty queue."""
        if number == 5:
            for payload in payloads[1:]:
                jobs.submit(payload)
        else:
            jobs.work(handled.append)

    def submit_and_fail(t: fulcrum.Transaction) -> None:
        jobs.submit(t, "never")
        raise KeyError

    with pytest.raises(KeyError):
        jobs.db.transact(submit_and_fail)
    jobs.submit("tomorrow", delay=86400)
    concurrently(submit_or_work, range(len(payloads)))

    jobs.submit(payloads[0])
    if (pid := os.fork()) == 0:
        try:
            jobs.LEASE = 0.2
            jobs.work(lambda _: os.kill(os.getpid(), signal.SIGKILL))
        finally:
            os._exit(1)
    assert os.waitpid(pid, 0)[1] == signal.SIGKILL
    jobs.work(handled.append)
    assert sorted(handled) == sorted(payloads)

    # A job whose workers all die becomes a dead letter.
    jobs.submit("fatal")
    with monkeypatch.context() as patch:
        patch.setattr(jobs, "LEASE", 0)
        for _ in range(jobs.ATTEMPTS):
            jobs.claim()
    jobs.submit("next")
    while jobs.queue.count(jobs.DEAD) < 2:
        jobs.work(jobs.submit)
    dead = [
        (row.value["payload"], row.value["attempts"], row.value["error"][:10]) for row in jobs.queue.scan(jobs.DEAD)
    ]
    assert dead == [("tea", 3, "ValueError"), ("fatal", 3, "the lease ")]
    assert [row.value["payload"] for row in jobs.queue.scan(jobs.JOBS)] == ["next", "tomorrow"]


def test_the_rate_limiter_admits_exactly_its_limit(capsys: pytest.CaptureFixture[str]) -> None:
    limiter = load("rate_limiter", "[True, True, False]", capsys)
    assert not limiter.retry_after("bob", window=600)
    waits = concurrently(lambda _: limiter.retry_after("bob", limit=20), range(60))
    assert waits.count(0) == 19 and all(500 < wait <= 601 for wait in waits if wait)
    assert limiter.limits.get("bob").value == b"20"
    # Refused requests do not extend the window.
    assert not limiter.retry_after("carol", limit=1, window=0.3)
    until(lambda: not limiter.retry_after("carol", limit=1, window=60))


def test_a_reader_of_the_feed_misses_no_post_of_concurrent_writers(capsys: pytest.CaptureFixture[str]) -> None:
    feed = load("feed", "['alice has joined', 'hello'] ['hello']", capsys)

    def read_or_write(number: int) -> list[str]:
        if number == 0:
            # The second reader repeats the post at which the first has stopped.
            return [*islice(feed.unread("jam", "bob"), 10), *islice(feed.unread("jam", "bob"), 1, 16)]
        feed.join("jam", f"user {number % 5}")
        feed.post("jam", f"post {number}")
        return []

    assert concurrently(read_or_write, range(21))[0] == feed.newest("jam", 100)[::-1]


def test_the_leaderboard_has_one_row_with_the_best_score_of_each_player(capsys: pytest.CaptureFixture[str]) -> None:
    board = load("leaderboard", "[('bob', 10), ('alice', 9.5)] 3", capsys)
    concurrently(lambda n: board.submit("golf", f"player {n % 3}", n / 2 - 8), range(18))
    assert board.top("golf") == [("player 2", 0.5), ("player 1", 0), ("player 0", -0.5)]
    assert [board.rank("golf", name) for name in ("player 0", "player 2", "bob")] == [3, 1, None]


def test_the_cache_follows_changes_and_a_replaced_keyspace(capsys: pytest.CaptureFixture[str]) -> None:
    example = load("config_cache", "['green', 'white']", capsys)
    assert (example.setting("colours"), example.setting("size", 7)) == (["green", "white"], 7)

    def is_cached(name: str, value: object) -> bool:
        entry = example.cache.get(("app", name))
        return bool(entry and entry.receipt.basis == "mirror" and example.setting(name) == value)

    with fulcrum.connect(timeout=30) as db:
        db.keyspace("config").put(("app", "size"), "8")
        until(lambda: is_cached("size", 8))
        db.drop_keyspace("config")
        db.create_keyspace("config", groups=1).put(("app", "new"), "1")
    until(lambda: example.cache._inner._follower.copy.rows.keys() == {fulcrum.encode_key(("app", "new"))})
    until(lambda: is_cached("new", 1))
    assert example.setting("colours") is None


def test_the_cart_loses_no_concurrent_change(capsys: pytest.CaptureFixture[str]) -> None:
    cart = load("cart", "{'tea'}", capsys)
    concurrently(lambda n: cart.set_item("bob", f"item {n}", True), range(20))
    concurrently(lambda n: cart.set_item("bob", f"item {n}", n >= 20), range(10, 30))
    assert cart.items("bob") == {f"item {n}" for n in [*range(10), *range(20, 30)]}


def test_a_deleted_tenant_leaves_no_key_despite_writers(capsys: pytest.CaptureFixture[str]) -> None:
    tenants = load("delete_tenant", "1", capsys)
    tenants.data.put(("active", partition("gone")), True)
    tenants.data.put_many(
        {("data", partition(name), number): "" for name in ("gone", "gone2") for number in range(300)}
    )

    def write_or_delete(worker: int) -> None:
        if worker == 0:
            until(lambda: tenants.data.count(("data", partition("gone"))) > 320)
            assert tenants.delete("gone") > 320
        with contextlib.suppress(fulcrum.ConditionFailedError):
            for number in range(10_000):
                tenants.store("gone", f"{worker}/{number}", "")

    concurrently(write_or_delete, range(6))
    assert [tenants.data.count(("data", partition(name))) for name in ("gone", "gone2")] == [0, 300]

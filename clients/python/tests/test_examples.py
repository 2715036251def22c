"""Runs the applications of `examples/python` under the concurrency that breaks their naive versions."""

import asyncio
import contextlib
import importlib
import os
import runpy
import signal
import threading
from collections import Counter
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
    capsys: pytest.CaptureFixture[str], attempts: list[bool]
) -> None:
    jobs = load("job_queue", "['TEA']", capsys)
    payloads = [f"job {number}" for number in range(50)]
    concurrently(lambda number: jobs.submit(payloads[number]), range(50))
    if (pid := os.fork()) == 0:
        try:
            jobs.work(lambda _: os.kill(os.getpid(), signal.SIGKILL))
        finally:
            os._exit(1)
    assert os.waitpid(pid, 0)[1] == signal.SIGKILL and len(jobs.queue.locks()) == 1
    handled: list[str] = []

    def handle(payload: str) -> str:
        handled.append(payload)
        return payload

    def worker(_: int) -> None:
        while jobs.queue.count((jobs.Q, "job")):
            jobs.work(handle)

    concurrently(worker, range(10))
    assert sorted(handled) == sorted(payloads)
    assert sorted(row.value for row in jobs.queue.scan((jobs.Q, "result"))) == sorted(["TEA", *payloads])
    print(f"failed claims and turns per job: {attempts.count(False)} / {len(payloads)}")
    assert attempts.count(False) < len(payloads)


def test_the_rate_limiter_admits_exactly_its_limit(capsys: pytest.CaptureFixture[str]) -> None:
    limiter = load("rate_limiter", "[True, True, False]", capsys)
    assert sum(concurrently(lambda _: limiter.allow("bob", limit=20), range(60))) == 20
    # Rejected requests do not extend the window.
    assert limiter.allow("carol", limit=1, window=0.3)
    until(lambda: limiter.allow("carol", limit=1, window=60))


def test_the_cache_starts_complete_and_follows_changes(capsys: pytest.CaptureFixture[str]) -> None:
    example = load("config_cache", "{'colours': ['green', 'white']}", capsys)
    keys = [("service", str(number)) for number in range(200)]
    example.config.put_many(dict.fromkeys(keys, "0"))
    writer = threading.Thread(target=concurrently, args=(lambda n: example.config.put(keys[n % 7], str(n)), range(70)))
    writer.start()
    cache = example.Cache("service")
    assert len(cache.values) == 200
    writer.join()
    example.config.delete(keys[-1])
    expected = {row.parts[1]: row.value for row in example.config.scan(("service",))}
    until(lambda: cache.values == expected)

    with fulcrum.connect(timeout=30) as db:
        db.drop_keyspace("config")
        db.create_keyspace("config", groups=1, codec=fulcrum.JSON).put(("service", "new"), 1)
    until(lambda: cache.values == {"new": 1})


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

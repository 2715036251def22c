"""A job queue with delays, retries and dead letters. A job runs at least once, so it must be safe to repeat.

The key of a job starts with its due time. A worker claims a job by moving it to the end of a lease, so the job of a
dead worker becomes due again. The clocks of the workers must differ by much less than the lease.
"""

import contextlib
import random
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any
from uuid import uuid4

import fulcrum

LEASE = 30.0  # seconds; a job that takes longer runs again
BACKOFF = 0.1  # seconds before the first retry; it doubles with each further one
ATTEMPTS = 3
JOBS = ("job", fulcrum.partition("mail"))  # one group holds the queue, so a claim takes one round
DEAD = ("dead", fulcrum.partition("mail"))

db = fulcrum.connect()
queue = db.create_keyspace("jobs", exist_ok=True, codec=fulcrum.JSON)
Job = dict[str, Any]


def schedule(t: fulcrum.Transaction, job: Job, delay: float) -> fulcrum.Key:
    key = (*JOBS, datetime.now(UTC) + timedelta(seconds=delay), uuid4())
    t.put(queue, key, job)
    return key


@db.transactional
def submit(t: fulcrum.Transaction, payload: str, delay: float = 0) -> None:
    """`submit(t, payload)` joins the caller's transaction, so the job exists only if that commits."""
    schedule(t, {"payload": payload, "attempts": 0, "error": None}, delay)


@db.transactional
def move(t: fulcrum.Transaction, key: fulcrum.Key, job: Job, delay: float | None) -> fulcrum.Key | None:
    """Without a delay, the job becomes a dead letter. Raises `ConditionFailedError` if another worker was first."""
    t.require(queue, key, if_exists=True)
    t.delete(queue, key)
    if delay is not None:
        return schedule(t, job, delay)
    t.append(queue, DEAD, job)
    return None


def wait_for_change() -> None:
    """Returns when the first job is due, or when the queue changes."""
    with queue.watch(JOBS) as watch:  # the watch starts before the scan, so it misses no submit
        first = next(iter(queue.scan(JOBS, limit=1)), None)
        watch.poll(first.parts[2] - datetime.now(UTC) if first else None)


def claim() -> tuple[fulcrum.Key, Job]:
    while True:
        due = list(queue.scan(JOBS, end=(*JOBS, datetime.now(UTC)), limit=32))
        if not due:
            wait_for_change()
            continue

        row = random.choice(due)  # workers that all took the first job would collide
        job = row.value | {"attempts": row.value["attempts"] + 1}
        with contextlib.suppress(fulcrum.ConditionFailedError):
            if job["attempts"] > ATTEMPTS:
                move(row.key, row.value | {"error": "the lease expired"}, None)
            elif key := move(row.key, job, LEASE):
                return key, job


def work(handle: Callable[[str], object]) -> None:
    """Waits for a job, and makes one attempt. Each worker calls this in a loop."""
    key, job = claim()
    with contextlib.suppress(fulcrum.ConditionFailedError):  # the lease has expired, and another worker has the job
        try:
            handle(job["payload"])
        except Exception as error:
            delay = BACKOFF * 2 ** (job["attempts"] - 1) if job["attempts"] < ATTEMPTS else None
            move(key, job | {"error": repr(error)}, delay)
        else:
            queue.delete(key, if_exists=True)


if __name__ == "__main__":
    submit("7", delay=0.2)
    submit("tea")  # `int` fails on it
    numbers: list[int] = []
    for _ in range(1 + ATTEMPTS):
        work(lambda payload: numbers.append(int(payload)))
    print(numbers, [row.value["payload"] for row in queue.scan(DEAD)])

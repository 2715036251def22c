"""A job queue. Workers take the oldest job. The job of a dead worker runs again, and has one result."""

import contextlib
import time
from collections.abc import Callable

import fulcrum

db = fulcrum.connect()
queue = db.create_keyspace("jobs", exist_ok=True, codec=fulcrum.TEXT)
Q = fulcrum.partition("q")  # keeps the queue in one group


def submit(payload: str) -> None:
    queue.put((Q, "job", queue.increment("last")), payload)


def claim() -> tuple[fulcrum.Row[str], fulcrum.Lock] | None:
    turn = queue.lock("turn", ttl=5)  # workers choose one after another, so their claims do not collide
    try:
        claimed = {lock.key for lock in queue.locks()}
        for job in queue.scan((Q, "job"), limit=len(claimed) + 1):
            if job.key not in claimed and (held := queue.try_lock(job.key, ttl=5)):  # the lock has the name of the job
                return job, held
        time.sleep(0.1)  # the other idle workers wait for the turn
        return None
    finally:
        turn.release()  # unlike `with`, this ignores a lost turn: the claim alone protects the job


@db.transactional
def finish(t: fulcrum.Transaction, job: fulcrum.Row[str], held: fulcrum.Lock, result: str) -> None:
    t.fence(held)
    t.delete(queue, job.key)
    t.put(queue, (Q, "result", job.parts[2]), result)


def work(handle: Callable[[str], str]) -> None:
    """Runs one job, if there is one. Each worker calls this in a loop."""
    if found := claim():
        job, held = found
        with contextlib.suppress(fulcrum.LeaseLostError), held:  # after a loss, another worker runs the job
            finish(job, held, handle(job.value))


if __name__ == "__main__":
    submit("tea")
    work(str.upper)
    print([row.value for row in queue.scan((Q, "result"))])

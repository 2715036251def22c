"""A job queue. Workers take the oldest job. The job of a dead worker runs again, and has one result."""

import contextlib
import time
from collections.abc import Callable

import fulcrum

db = fulcrum.connect()
queue = db.create_keyspace("jobs", exist_ok=True)


def submit(payload: str) -> None:
    queue.put(f"{{q}}/job/{queue.increment('last'):020}", payload)


def claim() -> tuple[fulcrum.Row, fulcrum.Lock] | None:
    turn = queue.lock("turn", ttl=5)  # workers choose one after another, so their claims do not collide
    try:
        claimed = {row.value for row in queue.scan("{q}/claim/")}
        for job in queue.scan("{q}/job/", limit=len(claimed) + 1):
            if job.key not in claimed and (held := queue.try_lock(b"{q}/claim/" + job.key, value=job.key, ttl=5)):
                return job, held
        time.sleep(0.1)  # the other idle workers wait for the turn
        return None
    finally:
        turn.release()  # unlike `with`, this ignores a lost turn: the claim alone protects the job


@db.transactional
def finish(t: fulcrum.Transaction, job: fulcrum.Row, held: fulcrum.Lock, result: bytes) -> None:
    t.fence(held)
    t.delete(queue, job.key)
    t.put(queue, job.key.replace(b"/job/", b"/result/"), result)


def work(handle: Callable[[bytes], bytes]) -> None:
    """Runs one job, if there is one. Each worker calls this in a loop."""
    if found := claim():
        job, held = found
        with contextlib.suppress(fulcrum.LeaseLostError), held:  # after a loss, another worker runs the job
            finish(job, held, handle(job.value))


if __name__ == "__main__":
    submit("tea")
    work(bytes.upper)
    print([row.value for row in queue.scan("{q}/result/")])

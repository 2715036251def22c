// A job queue with delays, retries and dead letters. A job runs at least once, so it must be safe to repeat.
//
// The key of a job starts with its due time. A worker claims a job by moving it to the end of a lease, so the job of a
// dead worker becomes due again. The clocks of the workers must differ by much less than the lease.

import { randomInt, randomUUID } from 'node:crypto';
import { ConditionFailedError, connect, json, type Key, partition, type Transaction, uuid } from 'fulcrum-client';

const LEASE_MS = 30_000; // a job that takes longer runs again
const BACKOFF_MS = 100; // before the first retry; it doubles with each further one
const ATTEMPTS = 3;
const JOBS = ['job', partition('mail')]; // one group holds the queue, so a claim takes one round
const DEAD = ['dead', partition('mail')];

type Job = { payload: string; attempts: number; error: string | null };
export const db = connect();
const queue = await db.createKeyspace('jobs', { existOk: true, codec: json<Job>() });

function schedule(t: Transaction, job: Job, delayMs: number): Key {
  const key = [...JOBS, new Date(Date.now() + delayMs), uuid(randomUUID())];
  t.put(queue, key, job);
  return key;
}

/** Joins the caller's transaction, so the job exists only if that commits. */
export function submit(t: Transaction, payload: string, delayMs = 0): void {
  schedule(t, { payload, attempts: 0, error: null }, delayMs);
}

/** A failed condition means that another worker has the job. */
function ignoreLostJob(error: unknown): undefined {
  if (!(error instanceof ConditionFailedError)) throw error;
}

/** Returns the job's new key, unless another worker was first. Without a delay, the job becomes a dead letter. */
function move(key: Key, job: Job, delayMs?: number): Promise<Key | void> {
  const moving = db.transact((t) => {
    t.require(queue, key, 'exists');
    t.delete(queue, key);
    return delayMs === undefined ? t.append(queue, DEAD, job) : schedule(t, job, delayMs);
  });
  return moving.catch(ignoreLostJob);
}

/** Returns when the first job is due, or when the queue changes. */
async function waitForChange(): Promise<void> {
  await using watch = await queue.watch({ prefix: JOBS }).start(); // before the scan, so it misses no submit
  const [first] = await Array.fromAsync(queue.scan({ prefix: JOBS, limit: 1 }));
  const dueMs = (first?.parts?.[2] as Temporal.Instant | undefined)?.epochMilliseconds ?? Infinity;
  // A timer fires at once if its delay is above 2^31 - 1 ms.
  const timer = setTimeout(() => watch.close(), Math.min(Math.max(dueMs + 1 - Date.now(), 0), 2 ** 31 - 1));
  try {
    for await (const _ of watch) return;
  } finally {
    clearTimeout(timer);
  }
}

export async function claim(leaseMs = LEASE_MS): Promise<[Key, Job]> {
  for (;;) {
    const due = await Array.fromAsync(queue.scan({ prefix: JOBS, end: [...JOBS, new Date()], limit: 32 }));
    if (due.length === 0) {
      await waitForChange();
      continue;
    }

    const row = due[randomInt(due.length)]!; // workers that all took the first job would collide
    const job = { ...row.value, attempts: row.value.attempts + 1 };
    if (job.attempts > ATTEMPTS) {
      await move(row.key, { ...row.value, error: 'the lease expired' });
      continue;
    }
    const key = await move(row.key, job, leaseMs);
    if (key) return [key, job];
  }
}

/** Waits for a job, and makes one attempt. Each worker calls this in a loop. */
export async function work(handle: (payload: string) => unknown): Promise<void> {
  const [key, job] = await claim();
  try {
    await handle(job.payload);
  } catch (error) {
    const delayMs = job.attempts < ATTEMPTS ? BACKOFF_MS * 2 ** (job.attempts - 1) : undefined;
    await move(key, { ...job, error: `${error}` }, delayMs);
    return;
  }
  await queue.delete(key, { if: 'exists' }).catch(ignoreLostJob);
}

if (import.meta.main) {
  await db.transact((t) => {
    submit(t, '7', 200);
    submit(t, 'tea'); // `BigInt` fails on it
  });
  const numbers: bigint[] = [];
  for (let run = 0; run < 1 + ATTEMPTS; run++) await work((payload) => numbers.push(BigInt(payload)));
  console.log(numbers, await Array.fromAsync(queue.scan({ prefix: DEAD }), ({ value }) => value.payload));
}

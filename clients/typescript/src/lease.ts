// Leases and locks. A lease is a set of keys with a time to live that the client renews. A lock is a lease of one key.

import { type CallOptions, Retries } from './core.js';
import { backoffMs, Deadline, now } from './deadline.js';
import { ConditionFailedError, InvalidError, LeaseLostError, UnavailableError, UnknownOutcomeError } from './errors.js';
import type { Requests } from './requests.js';
import * as wire from './wire.js';
import { type Bytes, type Condition, conditionToWire, invalid, toBuffer, type v1, type Written } from './wire.js';

const DEFAULT_TTL_MS = 10_000;
/** A shorter lease would not outlast a failover. */
const MIN_TTL_MS = 5000;
const MAX_TTL_MS = 600_000;
const PAUSE_AFTER_FAILURE_MS = 100;

// Shares of the time to live. The rest after `LOST_AFTER` allows for clock drift.
const RENEW_AFTER = 1 / 3;
const RENEWAL_TIMEOUT = 1 / 4;
const LOST_AFTER = 0.9;

/** One batch renews all keys. */
const MAX_KEYS = 1024;

/** A condition that always holds. Groups protect a put against steps of wall clocks only if it has a condition. */
const ALWAYS: v1.ICondition = { unchangedSince: wire.toLong(2n ** 63n - 1n) };

export interface LeaseOptions {
  /** Time to live in milliseconds, 5,000 to 600,000. Default: 10,000. The client renews after a third of it. */
  ttlMs?: number;
}

export interface LockOptions extends LeaseOptions, CallOptions {
  /** The value of the lock's key, for example the name of the holder. Default: empty. */
  value?: Bytes;
}

interface LeasedKey {
  key: Buffer;
  /** Holds while the key has the version that this lease wrote. */
  condition: v1.ICondition;
}

/** Keys that expire when this client stops renewing them. A lease keeps the process alive until it ends. */
export class Lease implements AsyncDisposable {
  private readonly ending = new AbortController();
  /** Aborted when the lease is lost or released. After a loss, its reason is a `LeaseLostError`. */
  readonly signal: AbortSignal = this.ending.signal;
  /** @internal */
  readonly requests: Requests;

  private readonly ttlMs: number;
  private readonly keys = new Map<string, LeasedKey>();
  /** Every key lives at least `ttlMs` from this time. */
  private renewedAt = Infinity;
  /** The end of the queue of `inTurn`. It never rejects. */
  private lastTurn: Promise<unknown> = Promise.resolve();
  /** Whether a key has expired or was replaced. The release can discover that after `signal` was aborted. */
  private wasChanged = false;

  /** @internal */
  constructor(requests: Requests, { ttlMs = DEFAULT_TTL_MS }: LeaseOptions) {
    if (!(ttlMs >= MIN_TTL_MS)) throw invalid(`ttlMs of a lease is ${ttlMs}; use at least ${MIN_TTL_MS}`);
    if (ttlMs > MAX_TTL_MS) throw invalid(`ttlMs of a lease is ${ttlMs}; use at most ${MAX_TTL_MS}`);
    this.requests = requests;
    this.ttlMs = wire.toUnsigned(ttlMs);
  }

  /** Whether another client may hold the keys. A process can pause after this check, so fence important writes. */
  get lost(): boolean {
    if (this.msUntil(LOST_AFTER) <= 0) this.ending.abort(new LeaseLostError('it was not renewed in time'));
    return this.wasChanged || this.signal.reason instanceof LeaseLostError;
  }

  /** Sets a key, and renews it from then on. Throws a `LeaseLostError` if the lease has ended. */
  put(key: Bytes, value: Bytes, options: CallOptions & { if?: Condition } = {}): Promise<Written> {
    return this.inTurn(async () => {
      const deadline = this.requests.core.deadline(options);
      this.checkCanAdd(key);
      await this.checkMode(deadline);

      const sentAt = now();
      const write = {
        condition: options.if ? conditionToWire(options.if) : ALWAYS,
        key: toBuffer(key),
        put: { value: wire.toBytes(value), ttlMs: this.ttlMs },
      };
      const { written } = await this.requests.write(write, deadline, options);

      const isFirstKey = this.keys.size === 0;
      this.keys.set(wire.toBinary(key), { key: write.key, condition: conditionToWire(written) });
      await this.renewIfDue(sentAt);
      if (isFirstKey) void this.keepAlive();

      if (this.lost) throw new LeaseLostError('it ended during the put');
      return written;
    });
  }

  /** Stops renewing, and deletes the keys that are unchanged. Keys expire by themselves if the delete fails. */
  release(): Promise<void> {
    if (!this.lost) this.ending.abort();
    return this.inTurn(async () => {
      await this.writeAll({ delete: {} }, this.requests.core.deadline());
      this.keys.clear();
    });
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.release();
  }

  private hasEnded(): boolean {
    return this.lost || this.signal.aborted;
  }

  private checkCanAdd(key: Bytes): void {
    if (this.hasEnded()) throw new LeaseLostError('it had ended before the put');

    const isFull = this.keys.size >= MAX_KEYS;
    if (isFull && !this.keys.has(wire.toBinary(key))) throw invalid('a lease has at most 1,024 keys');
  }

  /** Rejects the modes in which two clients could hold the same key. */
  private async checkMode(deadline: Deadline): Promise<void> {
    await this.requests.mode(deadline);
    if (!this.requests.session.isWeak) return;

    // The next call asks again, because the keyspace may be created again in another mode.
    this.requests.session.mode = wire.v1.Mode.MODE_UNSPECIFIED;
    throw new InvalidError('NOT_IN_MODE', 'leases and locks need the mode sync, raft or paxos; nothing was applied');
  }

  /** Puts, renewals and the release take turns, so that each has the current versions. */
  private inTurn<T>(work: () => Promise<T>): Promise<T> {
    const result = this.lastTurn.then(work);
    this.lastTurn = result.catch(() => {});
    return result;
  }

  /** The time until this share of the time to live has passed since the last renewal. */
  private msUntil(share: number): number {
    return this.renewedAt + share * this.ttlMs - now();
  }

  private lossDeadline(): Deadline {
    return new Deadline(this.msUntil(LOST_AFTER), this.signal);
  }

  /** Renews the keys in the background until the lease ends. */
  private async keepAlive(): Promise<void> {
    this.requests.core.leases.add(this);

    for (;;) {
      const pauseMs = Math.max(this.msUntil(RENEW_AFTER), PAUSE_AFTER_FAILURE_MS);
      await this.lossDeadline().sleep(pauseMs);
      if (this.hasEnded()) break;

      const renewal = this.inTurn(() => this.renew());
      try {
        await this.lossDeadline().race(renewal);
      } catch {
        // The next iteration retries, or notices the loss.
      }
    }

    this.requests.core.leases.delete(this);
  }

  /** After a late response to a put, its key may have expired already. Waiting puts must not delay a renewal either. */
  private async renewIfDue(putSentAt: number): Promise<void> {
    const oldestWriteAt = Math.min(this.renewedAt, putSentAt);
    if (now() >= oldestWriteAt + this.ttlMs * RENEW_AFTER) {
      const isRenewed = await this.renew();
      if (isRenewed) return;
    }
    this.renewedAt = oldestWriteAt;
  }

  /** Returns whether all keys were renewed in time. */
  private async renew(): Promise<boolean> {
    const sentAt = now();
    const deadline = new Deadline(this.ttlMs * RENEWAL_TIMEOUT, this.signal);
    const isApplied = await this.writeAll({ renew: { ttlMs: this.ttlMs } }, deadline);

    // A response after the end of the lease does not revive it.
    if (!isApplied || this.lost) return false;
    this.renewedAt = sentAt;
    return true;
  }

  /** Returns whether the mutation was applied to all keys. A key with another version ends the lease. */
  private async writeAll(mutation: Pick<v1.IWrite, 'delete' | 'renew'>, deadline: Deadline): Promise<boolean> {
    const writes = [...this.keys.values()].map((leased) => ({ ...leased, ...mutation }));
    if (writes.length === 0) return false;

    const response = await this.requests.batch(writes, deadline).catch(() => undefined);
    if (!response) return false;

    const changed = writes.find((_, index) => response.items[index]?.outcome?.conditionFailed);
    if (changed) {
      this.ending.abort(new LeaseLostError(`the key '${changed.key}' has expired or was changed`));
      this.wasChanged = true;
    }
    return response.items.every((item) => item.outcome);
  }
}

/** A lock that this client holds. It renews itself until it is released or lost. */
export class Lock extends Lease {
  key!: Buffer;
  /** The fencing token, which grows with each holder. */
  token!: bigint;
  /** The number of attempts that failed before this client got the lock. */
  failedAttempts = 0;
}

/** Makes one attempt to take the lock. Returns undefined if another client may hold it. */
export async function tryAcquire(lock: Lock, key: Bytes, { value = '', onReceipt }: LockOptions, deadline: Deadline) {
  try {
    const { version } = await deadline.race(lock.put(key, value, { if: 'absent', onReceipt }));
    lock.key = toBuffer(key);
    lock.token = version;
    return lock;
  } catch (error) {
    // After the deadline, the put may still take the lock. The release waits for it.
    void lock.release();
    if (error instanceof ConditionFailedError || error instanceof LeaseLostError) return undefined;
    throw error;
  }
}

/** Waits in the queue of the lock, and takes it. After a failed attempt, the client queues again. */
export async function acquire(requests: Requests, key: Bytes, options: LockOptions): Promise<Lock> {
  const deadline = new Deadline(options.timeoutMs ?? Infinity, options.signal);
  const request = { keyspace: requests.keyspace, key: toBuffer(key) };

  for (let failedAttempts = 0; !deadline.isOver; failedAttempts++) {
    const lock = new Lock(requests, options);
    lock.failedAttempts = failedAttempts;

    try {
      // A message means that it is this client's turn. The stream stays open during the put, which keeps the turn.
      for await (const _ of requests.core.stream(wire.rpc.awaitLock, request, new Retries(deadline))) {
        const acquired = await tryAcquire(lock, key, options, deadline);
        if (acquired) return acquired;
        break;
      }
    } catch (error) {
      // A put with an unknown outcome expires by itself.
      const mayRetry = error instanceof UnavailableError || error instanceof UnknownOutcomeError;
      if (!mayRetry) throw error;
    }
    await deadline.sleep(backoffMs(failedAttempts + 1));
  }

  if (options.signal?.aborted) throw deadline.error();
  throw new UnavailableError('LOCK_TIMEOUT', `the lock '${request.key}' was not acquired in time; retry later`);
}

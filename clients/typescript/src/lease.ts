// Leases and locks. A lease is a set of keys with a time to live that the client renews. A lock is a lease of one key.

import { type CallOptions, Retries } from './core.js';
import { backoffMs, Deadline, now } from './deadline.js';
import { ConditionFailedError, InvalidError, LeaseLostError, UnavailableError, UnknownOutcomeError } from './errors.js';
import type { Requests } from './requests.js';
import * as wire from './wire.js';
import { type Bytes, type Condition, conditionToWire, invalid, toBuffer, type v1, type Written } from './wire.js';

const [DEFAULT_TTL_MS, MIN_TTL_MS, PAUSE_AFTER_FAILURE_MS] = [10_000, 5000, 100];
/** Shares of the time to live. The rest after `LOST_AFTER` allows for clock drift. */
const [RENEW_AFTER, RENEWAL_TIMEOUT, LOST_AFTER] = [1 / 3, 1 / 4, 0.9];
/** One batch renews all keys. */
const MAX_KEYS = 1024;

export interface LeaseOptions {
  /** Time to live in milliseconds, at least 5,000. Default: 10,000. The client renews after a third of it. */
  ttlMs?: number;
}

export interface LockOptions extends LeaseOptions, CallOptions {
  /** The value of the lock's key, for example the name of the holder. Default: empty. */
  value?: Bytes;
}

/** Keys that expire when this client stops renewing them. A lease keeps the process alive until it ends. */
export class Lease implements AsyncDisposable {
  private readonly ending = new AbortController();
  /** Aborted when the lease is lost or released. After a loss, its reason is a `LeaseLostError`. */
  readonly signal: AbortSignal = this.ending.signal;
  /** @internal */
  readonly requests: Requests;
  private readonly ttlMs: number;
  private readonly keys = new Map<string, { key: Buffer; condition: v1.ICondition }>();
  /** Every key lives at least `ttlMs` from this time. */
  private renewedAt = Infinity;
  private lastTurn: Promise<unknown> = Promise.resolve();
  private wasChanged = false;

  /** @internal */
  constructor(requests: Requests, { ttlMs = DEFAULT_TTL_MS }: LeaseOptions) {
    if (!(ttlMs >= MIN_TTL_MS)) throw invalid(`ttlMs of a lease is ${ttlMs}; use at least ${MIN_TTL_MS}`);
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
    const { requests, keys, ttlMs } = this;
    return this.inTurn(async () => {
      const deadline = requests.core.deadline(options);
      if (this.lost || this.signal.aborted) throw new LeaseLostError('it had ended before the put');
      if (keys.size >= MAX_KEYS && !keys.has(wire.toBinary(key))) throw invalid('a lease has at most 1,024 keys');
      await requests.mode(deadline);
      if (requests.session.isWeak) {
        requests.session.mode = wire.v1.Mode.MODE_UNSPECIFIED;
        throw new InvalidError(
          'NOT_IN_MODE',
          'leases and locks need the mode sync, raft or paxos; nothing was applied',
        );
      }
      const [sentAt, condition] = [now(), options.if && conditionToWire(options.if)];
      const write = { key: toBuffer(key), condition, put: { value: wire.toBytes(value), ttlMs } };
      const { written } = await requests.write(write, deadline, options);
      const isFirst = keys.size === 0;
      keys.set(wire.toBinary(key), { key: write.key, condition: conditionToWire(written) });
      // After a late response, the key may have expired already. Waiting puts must not delay a renewal either.
      const since = Math.min(this.renewedAt, sentAt);
      if (now() < since + ttlMs * RENEW_AFTER || !(await this.renew())) this.renewedAt = since;
      if (isFirst) void this.keepAlive();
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

  /** Puts, renewals and the release take turns, so that each has the current versions. */
  private inTurn<T>(work: () => Promise<T>): Promise<T> {
    const result = this.lastTurn.then(work);
    this.lastTurn = result.catch(() => {});
    return result;
  }

  private msUntil(share: number): number {
    return this.renewedAt + share * this.ttlMs - now();
  }

  private async keepAlive(): Promise<void> {
    const end = () => new Deadline(this.msUntil(LOST_AFTER), this.signal);
    this.requests.core.leases.add(this);
    for (;;) {
      await end().sleep(Math.max(this.msUntil(RENEW_AFTER), PAUSE_AFTER_FAILURE_MS));
      if (this.lost || this.signal.aborted) return void this.requests.core.leases.delete(this);
      const renewal = this.inTurn(() => this.renew());
      await end()
        .race(renewal)
        .catch(() => {});
    }
  }

  private async renew(): Promise<boolean> {
    const [sentAt, deadline] = [now(), new Deadline(this.ttlMs * RENEWAL_TIMEOUT, this.signal)];
    // A response after the end of the lease does not revive it.
    const isRenewed = (await this.writeAll({ renew: { ttlMs: this.ttlMs } }, deadline)) && !this.lost;
    if (isRenewed) this.renewedAt = sentAt;
    return isRenewed;
  }

  /** Returns whether the mutation was applied to all keys. A key with another version ends the lease. */
  private async writeAll(mutation: Pick<v1.IWrite, 'delete' | 'renew'>, deadline: Deadline): Promise<boolean> {
    const writes = [...this.keys.values()].map((leased) => ({ ...leased, ...mutation }));
    const response = writes.length > 0 ? await this.requests.batch(writes, deadline).catch(() => {}) : undefined;
    const changed = writes.find((_, index) => response?.items[index]?.outcome?.conditionFailed);
    if (changed) this.ending.abort(new LeaseLostError(`the key '${changed.key}' has expired or was changed`));
    this.wasChanged ||= changed !== undefined;
    return response?.items.every((item) => item.outcome) ?? false;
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

export async function tryAcquire(lock: Lock, key: Bytes, { value = '', onReceipt }: LockOptions, deadline: Deadline) {
  try {
    const { version } = await deadline.race(lock.put(key, value, { if: 'absent', onReceipt }));
    return Object.assign(lock, { key: toBuffer(key), token: version });
  } catch (error) {
    // After the deadline, the put may still take the lock. The release waits for it.
    void lock.release();
    if (error instanceof ConditionFailedError || error instanceof LeaseLostError) return undefined;
    throw error;
  }
}

export async function acquire(requests: Requests, key: Bytes, options: LockOptions): Promise<Lock> {
  const deadline = new Deadline(options.timeoutMs ?? Infinity, options.signal);
  const request = { keyspace: requests.keyspace, key: toBuffer(key) };
  for (let failedAttempts = 0; !deadline.isOver; await deadline.sleep(backoffMs(++failedAttempts))) {
    const lock = Object.assign(new Lock(requests, options), { failedAttempts });
    try {
      // A message means that it is this client's turn. The stream stays open during the put, which keeps the turn.
      for await (const _ of requests.core.stream(wire.rpc.awaitLock, request, new Retries(deadline))) {
        if (await tryAcquire(lock, key, options, deadline)) return lock;
        break;
      }
    } catch (error) {
      // A put with an unknown outcome expires by itself.
      if (!(error instanceof UnavailableError || error instanceof UnknownOutcomeError)) throw error;
    }
  }
  if (options.signal?.aborted) throw deadline.error();
  throw new UnavailableError('LOCK_TIMEOUT', `the lock '${request.key}' was not acquired in time; retry later`);
}

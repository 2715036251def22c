// Leases and locks. A lease is a set of keys with a time to live that the client renews. The client renews a lock in
// the same way.

import { hostname } from 'node:os';
import * as check from './arguments.js';
import { type CallOptions, Retries } from './core.js';
import { backoffMs, Deadline, now } from './deadline.js';
import { InvalidError, LeaseLostError, reasonOf, UnavailableError, UnknownOutcomeError } from './errors.js';
import { copyKey, type Key, showKey, toBinary } from './keys.js';
import { type Condition, conditionToWire, ttlToWire } from './options.js';
import type { Requests } from './requests.js';
import { outsideTrace } from './trace.js';
import { type Codec, encodeValue, type Input, type Written } from './values.js';
import * as wire from './wire.js';
import { invalid, type v1 } from './wire.js';

const DEFAULT_TTL_MS = 10_000;
/** A shorter lease would not outlast a failover. */
const MIN_TTL_MS = 5000;
const MAX_TTL_MS = 600_000;
const PAUSE_AFTER_FAILURE_MS = 100;
/** A shorter wait for a lock can end before the queue has answered. One attempt with this time limit follows it. */
const ATTEMPT_MS = 1000;
/** The time limit for reading the holder of a lock after a timeout. */
const HOLDER_TIMEOUT_MS = 1000;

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

export interface LockOptions<V = Buffer> extends LeaseOptions, CallOptions {
  /** In an election, the value names the leader. Default: no bytes, whatever the codec is. */
  value?: Input<V>;
  /** Names this client in {@link Keyspace.locks}. It must contain no secret. Default: `HOST:PID`. */
  holder?: string;
}

export const LEASE = { ttlMs: check.duration };
export const LOCK = { ...LEASE, value: check.converted, holder: check.nonEmpty, ...check.CALL, timeoutMs: check.wait };

/** @internal What a lock needs of a keyspace's handle. */
export type Handle<V> = { requests: Requests; codec: Codec<V> };

type Mutation = Pick<v1.IWrite, 'delete' | 'renew'>;

interface LeasedKey {
  key: Buffer;
  /** Holds while the key has the version that this lease wrote. */
  condition: v1.ICondition;
}

/** Keys that expire when this client stops renewing them. A lease keeps the process alive until it ends. */
export class Lease<V = Buffer> implements AsyncDisposable {
  private readonly ending = new AbortController();
  /** Aborted when the lease is lost or released. After a loss, its reason is a `LeaseLostError`. */
  readonly signal: AbortSignal = this.ending.signal;
  /** @internal */
  readonly requests: Requests;
  /** @internal */
  readonly codec: Codec<V>;

  /** @internal */
  protected readonly ttlMs: number;
  private readonly keys = new Map<string, LeasedKey>();
  /** Every key lives at least `ttlMs` from this time. */
  private renewedAt = Infinity;
  /** The end of the queue of `inTurn`. It never rejects. */
  private lastTurn: Promise<unknown> = Promise.resolve();
  /** Whether a key has expired or was replaced. The release can discover that after `signal` was aborted. */
  private wasChanged = false;

  /** @internal */
  constructor(requests: Requests, codec: Codec<V>, { ttlMs = DEFAULT_TTL_MS }: LeaseOptions) {
    if (!(ttlMs >= MIN_TTL_MS)) throw invalid(`ttlMs of a lease is ${ttlMs}; use at least ${MIN_TTL_MS}`);
    if (ttlMs > MAX_TTL_MS) throw invalid(`ttlMs of a lease is ${ttlMs}; use at most ${MAX_TTL_MS}`);
    this.requests = requests;
    this.codec = codec;
    this.ttlMs = ttlToWire(ttlMs);
  }

  /** Whether another client may hold the keys. A process can pause after this check, so fence important writes. */
  get lost(): boolean {
    if (this.msUntil(LOST_AFTER) <= 0) this.ending.abort(new LeaseLostError('it was not renewed in time'));
    return this.wasChanged || this.signal.reason instanceof LeaseLostError;
  }

  /**
   * Sets a key, and renews it from then on.
   * @throws {@link LeaseLostError} if the lease has ended, and the errors of {@link Keyspace.put}.
   */
  async put(
    key: Key,
    value: Input<V>,
    options: CallOptions & { if?: Condition<V> } = check.NO_OPTIONS,
  ): Promise<Written> {
    options = check.checkOptions('put of a lease', options, { if: check.converted, ...check.CALL });
    const condition = options.if === undefined ? ALWAYS : conditionToWire(this.codec, options.if);
    const write = { key: copyKey(key), condition, put: { value: encodeValue(this.codec, value), ttlMs: this.ttlMs } };

    return this.inTurn(async () => {
      const deadline = this.requests.core.deadline(options);
      this.checkCanAdd(write.key);
      const written = await this.renewAfter(async () => {
        await this.checkMode(deadline);
        const { written } = await this.requests.write(write, deadline, options);
        this.keys.set(toBinary(write.key), { key: write.key, condition: { version: wire.toLong(written.version) } });
        return written;
      });
      if (this.lost) throw new LeaseLostError('it ended during the put');
      return written;
    });
  }

  /** @internal Sends the first write of a key or a lock. Starts the renewals if its result is truthy. */
  protected async renewAfter<T>(write: () => Promise<T>): Promise<T> {
    const isFirst = this.renewedAt === Infinity;
    this.requests.core.leases.add(this);
    try {
      const sentAt = now();
      const result = await write();
      if (!result) return result;

      await this.renewIfDue(sentAt);
      if (isFirst) void outsideTrace(() => this.keepAlive());
      return result;
    } finally {
      if (this.renewedAt === Infinity) this.requests.core.leases.delete(this);
    }
  }

  /**
   * Stops renewing, and deletes the keys that are unchanged. It throws nothing, and no signal cancels it. Keys expire
   * by themselves if the delete fails.
   */
  release(): Promise<void> {
    if (!this.lost) this.ending.abort();
    return this.inTurn(async () => {
      await this.writeAll({ delete: {} }, this.requests.core.deadline());
      this.keys.clear();
      this.requests.core.leases.delete(this);
    });
  }

  /** See {@link release}. */
  [Symbol.asyncDispose](): Promise<void> {
    return this.release();
  }

  private hasEnded(): boolean {
    return this.lost || this.signal.aborted;
  }

  private checkCanAdd(key: Buffer): void {
    if (this.hasEnded()) throw new LeaseLostError('it had ended before the put');

    const isFull = this.keys.size >= MAX_KEYS;
    if (isFull && !this.keys.has(toBinary(key))) throw invalid('a lease has at most 1,024 keys');
  }

  /** Rejects the modes in which two clients could hold the same key. */
  private async checkMode(deadline: Deadline): Promise<void> {
    await this.requests.mode(deadline);
    if (!this.requests.session.isWeak) return;

    // The next call asks again, because the keyspace may be created again in another mode.
    this.requests.session.mode = wire.v1.Mode.MODE_UNSPECIFIED;
    throw new InvalidError('NOT_IN_MODE', 'leases and locks need the mode sync, raft or paxos; nothing was applied');
  }

  /** @internal Puts, renewals and the release take turns, so that each has the current versions. */
  protected inTurn<T>(work: () => Promise<T>): Promise<T> {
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

    // The client waits for a release when it closes.
    if (this.lost) this.requests.core.leases.delete(this);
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

  /** @internal Returns whether the mutation was applied to all keys. A key with another version ends the lease. */
  protected async writeAll(mutation: Mutation, deadline: Deadline): Promise<boolean> {
    const writes = [...this.keys.values()].map((leased) => ({ ...leased, ...mutation }));
    if (writes.length === 0) return true;

    const response = await this.requests.batch(writes, deadline).catch(() => undefined);
    if (!response) return false;

    const changed = writes.find((_, index) => response.items[index]?.outcome?.conditionFailed);
    if (changed) this.observeChange(`the key ${showKey(changed.key)} has expired or was changed`);
    return response.items.every((item) => item.outcome);
  }

  /** @internal */
  protected observeChange(reason: string): void {
    this.ending.abort(new LeaseLostError(reason));
    this.wasChanged = true;
  }
}

/** A lock that this client holds. It renews itself until it is released or lost. */
export class Lock<V = Buffer> extends Lease<V> {
  /** The name of the lock. */
  key!: Buffer;
  /** The fencing token, which grows with each holder. */
  token = 0n;
  /** The number of attempts that failed before this client got the lock. */
  failedAttempts = 0;
  private isReleased = false;

  /** @deprecated A lock has no keys. Use {@link Keyspace.put}, or a lease. */
  override put(): never {
    throw new TypeError('a lock has no keys, because its release would delete them; call put of the keyspace');
  }

  /** Returns the fields for `JSON.stringify`. The token is a decimal string. */
  toJSON(): object {
    return { key: this.key, token: `${this.token}`, lost: this.lost };
  }

  /** @internal Returns whether this client now holds the lock. */
  acquire(key: Buffer, claim: { holder: string; value: Uint8Array }, options: CallOptions): Promise<boolean> {
    this.key = key;
    const action = { acquire: { ...claim, ttlMs: this.ttlMs } };
    const write = async () => {
      this.token = await this.requests.writeLock(key, action, this.requests.core.deadline(), options);
      return this.token > 0n;
    };
    return this.inTurn(async () => (await this.renewAfter(write)) && !this.lost);
  }

  /** @internal */
  protected override async writeAll(mutation: Mutation, deadline: Deadline): Promise<boolean> {
    const isApplied = await super.writeAll(mutation, deadline);
    if (!this.token || this.isReleased) return isApplied;

    this.isReleased = !mutation.renew;
    const token = wire.toLong(this.token);
    const action = mutation.renew ? { renew: { token, ...mutation.renew } } : { release: { token } };
    const version = await this.requests.writeLock(this.key, action, deadline).catch(() => undefined);
    if (version === 0n) this.observeChange(`the lock ${showKey(this.key)} has expired or was released`);
    return isApplied && Boolean(version);
  }
}

/** Returns a function that tries once to take the lock. Its result is undefined if another client may hold it. */
function attempter<V>({ requests, codec }: Handle<V>, key: Buffer, options: LockOptions<V>) {
  const value = options.value === undefined ? Buffer.alloc(0) : encodeValue(codec, options.value);
  const holder = options.holder ?? `${hostname()}:${process.pid}`;
  let next = new Lock(requests, codec, options);

  return async (deadline: Deadline): Promise<Lock<V> | undefined> => {
    const lock = next;
    next = new Lock(requests, codec, options);
    next.failedAttempts = lock.failedAttempts + 1;

    let isAcquired = false;
    try {
      // The write ignores the deadline, because only its response tells whether there is a lock to release.
      isAcquired = await deadline.race(lock.acquire(key, { holder, value }, { onReceipt: options.onReceipt }));
      return isAcquired ? lock : undefined;
    } finally {
      if (!isAcquired) void lock.release();
    }
  };
}

/** @internal Makes one attempt. Without a time limit above 0, it ends with its write, which has that of the client. */
export function tryOnce<V>(keyspace: Handle<V>, key: Buffer, options: LockOptions<V>): Promise<Lock<V> | undefined> {
  return attempter(keyspace, key, options)(new Deadline(options.timeoutMs || Infinity, options.signal));
}

/** @internal Waits in the queue of the lock, and takes it. After a failed attempt, the client queues again. */
export async function acquire<V>(keyspace: Handle<V>, key: Buffer, options: LockOptions<V>): Promise<Lock<V>> {
  const { timeoutMs = Infinity, signal } = options;
  const deadline = new Deadline(timeoutMs, signal);
  const attempt = attempter(keyspace, key, options);
  const request = { keyspace: keyspace.requests.keyspace, name: key };
  // An attempt that has begun gets time to finish, so that the last one does not find the lock held by its predecessor.
  const attemptDeadline = () =>
    new Deadline(timeoutMs === 0 ? Infinity : Math.max(deadline.leftMs, ATTEMPT_MS), signal);

  let firstFailure: Error | undefined;
  for (let failures = 1; !deadline.isOver; failures++) {
    const retries = new Retries(deadline);
    retries.expectsTimeout = true;
    let hasTurn = false;
    try {
      // A message means that it is this client's turn. The stream stays open during the write, which keeps the turn.
      for await (const _ of keyspace.requests.core.stream(wire.rpc.awaitLock, request, retries)) {
        hasTurn = true;
        const lock = await attempt(attemptDeadline());
        if (lock) return lock;
        break;
      }
    } catch (error) {
      // After an unknown outcome, the lock expires by itself.
      const mayRetry = error instanceof UnavailableError || error instanceof UnknownOutcomeError;
      if (!mayRetry) throw error;
      if (hasTurn || retries.hasFailedEarly) firstFailure ??= error;
    }
    await deadline.sleep(backoffMs(failures));
  }

  if (signal?.aborted) throw deadline.error();
  const lock = timeoutMs < ATTEMPT_MS && !firstFailure ? await attempt(attemptDeadline()) : undefined;
  if (lock) return lock;

  const cause = firstFailure ? ` (${reasonOf(firstFailure)})` : await describeHolder(keyspace.requests, key, signal);
  const message = `the lock ${showKey(key)} was not acquired in time${cause}; retry later`;
  throw new UnavailableError('LOCK_TIMEOUT', message, { cause: firstFailure });
}

async function describeHolder(requests: Requests, key: Buffer, signal?: AbortSignal): Promise<string> {
  const held = await requests.getLock(key, new Deadline(HOLDER_TIMEOUT_MS, signal)).catch(() => undefined);
  return held ? ` (it is held by ${held.holder}, for ${wire.numberOf(held.ageMs)} ms now)` : '';
}

// Leases and locks. A lease is a set of keys with a time to live that the client renews. A lock is a lease of one key.

import type { CallOptions } from './core.js';
import { backoffMs, Deadline, now } from './deadline.js';
import { ConditionFailedError, invalid, InvalidError, LeaseLostError } from './errors.js';
import { UnavailableError, UnknownOutcomeError } from './errors.js';
import type { Keyspace, Written } from './keyspace.js';
import { type Bytes, type Condition, conditionToWire, modeOf, rpc, toBinary, toBuffer, toBytes } from './wire.js';

const DEFAULT_TTL_MS = 10_000;
const MIN_TTL_MS = 5_000;
/** One batch renews all keys. */
const MAX_KEYS = 1024;
/** The share of the time to live after which a lease counts as lost. The rest allows for clock drift. */
const VALID_SHARE = 0.9;

export interface LeaseOptions extends CallOptions {
  /** Time to live in milliseconds, at least 5,000. Default: 10,000. The client renews after a third of it. */
  ttlMs?: number;
}

export interface LockOptions extends LeaseOptions {
  /** The value of the lock's key, for example the name of the holder. Default: empty. */
  value?: Bytes;
}

interface LeasedKey {
  key: Buffer;
  version: bigint;
  /** The time before the client sent the key's last successful write or renewal. */
  sentAt: number;
}

/** Keys that expire when this client stops renewing them. A lease keeps the process alive until it ends. */
export class Lease implements AsyncDisposable {
  private readonly ending = new AbortController();
  /** Aborted when the lease is lost or released. After a loss, its reason is a `LeaseLostError`. */
  readonly signal: AbortSignal = this.ending.signal;
  private readonly keys = new Map<string, LeasedKey>();
  private readonly ttlMs: number;
  private renewing?: Promise<void>;
  /** Whether the release found that a key had expired or was changed. */
  private wasChanged = false;

  /** @internal */
  constructor(
    readonly keyspace: Keyspace,
    options: LeaseOptions,
  ) {
    this.ttlMs = options.ttlMs ?? DEFAULT_TTL_MS;
    if (!(this.ttlMs >= MIN_TTL_MS)) throw invalid(`ttlMs of a lease is ${this.ttlMs}; use at least ${MIN_TTL_MS}`);
  }

  /** @internal Rejects the modes without renewals. An `async` keyspace would accept the first put. */
  static async checkMode({ name, requests }: Keyspace, deadline: Deadline): Promise<void> {
    const mode = modeOf((await requests.info.get(deadline, now())).options.mode);
    if (mode !== 'async' && mode !== 'leaderless') return;
    const message = `'${name}' has the mode ${mode}; nothing was applied; leases and locks need sync, raft or paxos`;
    throw new InvalidError('NOT_IN_MODE', message);
  }

  /** Whether another client may hold the keys. A process can pause after this check, so fence important writes. */
  get lost(): boolean {
    if (this.ageMs() >= VALID_SHARE * this.ttlMs) this.ending.abort(new LeaseLostError('it was not renewed in time'));
    return this.wasChanged || this.signal.reason instanceof LeaseLostError;
  }

  /** Sets a key, and renews it from then on. Throws a `LeaseLostError` if the lease has ended. */
  async put(key: Bytes, value: Bytes, options?: CallOptions & { if?: Condition }): Promise<Written> {
    this.checkActive();
    const name = toBinary(key);
    const previous = this.keys.get(name);
    if (!previous && this.keys.size >= MAX_KEYS) throw invalid('a lease has at most 1,024 keys; start another lease');
    // A renewal of the previous version would fail during the put.
    this.keys.delete(name);
    let leased = previous;
    try {
      const sentAt = now();
      const written = await this.keyspace.put(key, value, { ...options, ttlMs: this.ttlMs });
      leased = { key: toBuffer(key), version: written.version, sentAt };
      // A late response leaves too little of the time to live.
      if (now() - sentAt > this.ttlMs / 3) await this.renew([leased], this.ttlMs / 4);
      if (now() - leased.sentAt > this.ttlMs / 3) this.ending.abort(new LeaseLostError('a put took too long'));
      return written;
    } finally {
      if (leased) await this.add(name, leased);
    }
  }

  /** Stops renewing, and deletes the keys that are unchanged. Keys expire by themselves if the delete fails. */
  async release(): Promise<void> {
    if (!this.lost) this.ending.abort();
    const { requests } = this.keyspace;
    const writes = [...this.keys.values()].map(({ key, version }) => ({
      key,
      condition: conditionToWire({ version }),
      delete: {},
    }));
    this.keys.clear();
    if (writes.length === 0) return;
    const response = await requests.batch(writes, requests.core.deadline()).catch(() => {});
    if (response?.items.some((item) => item.outcome?.conditionFailed)) this.wasChanged = true;
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.release();
  }

  private checkActive(): void {
    if (!this.lost && !this.signal.aborted) return;
    throw this.signal.reason instanceof LeaseLostError ? this.signal.reason : new LeaseLostError('it was released');
  }

  private async add(name: string, leased: LeasedKey): Promise<void> {
    if (leased.version > (this.keys.get(name)?.version ?? 0n)) this.keys.set(name, leased);
    if (this.lost || this.signal.aborted) await this.release();
    this.checkActive();
    this.renewing ??= this.renewUntilEnd();
  }

  private ageMs(): number {
    return now() - Math.min(...[...this.keys.values()].map(({ sentAt }) => sentAt), now());
  }

  private async renewUntilEnd(): Promise<void> {
    const { leases } = this.keyspace.requests.core;
    const validMs = () => VALID_SHARE * this.ttlMs - this.ageMs();
    leases.add(this);
    for (;;) {
      // The pause of 100 ms follows a failed renewal.
      await new Deadline(validMs(), this.signal).sleep(Math.max(this.ttlMs / 3 - this.ageMs(), 100));
      if (this.lost || this.signal.aborted) return void leases.delete(this);
      const changed = await this.renew([...this.keys.values()], Math.min(this.ttlMs / 4, validMs()));
      const missing = changed.find((leased) => this.keys.get(toBinary(leased.key)) === leased);
      if (missing) this.ending.abort(new LeaseLostError(`the key '${missing.key}' has expired or was changed`));
    }
  }

  /** Tries once to renew keys. Returns the keys that no longer have their version. */
  private async renew(keys: LeasedKey[], timeoutMs: number): Promise<LeasedKey[]> {
    if (keys.length === 0) return [];
    const sentAt = now();
    const writes = keys.map(({ key, version }) => ({
      key,
      condition: conditionToWire({ version }),
      renew: { ttlMs: this.ttlMs },
    }));
    const response = await this.keyspace.requests.batch(writes, new Deadline(timeoutMs, this.signal)).catch(() => {});
    // A response after the end of the lease does not revive it.
    if (!response || this.lost) return [];
    keys.forEach((leased, index) => response.items[index]?.outcome?.applied && (leased.sentAt = sentAt));
    return keys.filter((_, index) => response.items[index]?.outcome?.conditionFailed);
  }
}

/** A lock that this client holds. It renews itself until it is released or lost. */
export class Lock implements AsyncDisposable {
  readonly keyspace: Keyspace;
  /** Aborted when the lock is lost or released. After a loss, its reason is a `LeaseLostError`. */
  readonly signal: AbortSignal;

  /** `token` is the fencing token, which grows with each holder. `failedAttempts` counts the puts that did not win. */
  private constructor(
    private readonly lease: Lease,
    readonly key: Buffer,
    readonly token: bigint,
    readonly failedAttempts: number,
  ) {
    this.keyspace = lease.keyspace;
    this.signal = lease.signal;
  }

  /** @internal */
  static async acquire(keyspace: Keyspace, key: Bytes, options: LockOptions): Promise<Lock> {
    const deadline = new Deadline(options.timeoutMs ?? Infinity, options.signal);
    const request = () => ({ keyspace: keyspace.name, key: toBytes(key) });
    for (let failures = 0; !deadline.isOver; await deadline.sleep(backoffMs(++failures))) {
      const lease = new Lease(keyspace, options);
      try {
        // A message means that it is this client's turn. The stream stays open during the put, which keeps the turn.
        for await (const _ of keyspace.requests.core.stream(rpc.awaitLock, request, () => deadline, 'events')) {
          const lock = await Lock.attempt(lease, key, options, deadline, failures);
          if (lock) return lock;
          break;
        }
      } catch (error) {
        // A put with an unknown outcome expires by itself.
        if (!(error instanceof UnavailableError || error instanceof UnknownOutcomeError)) throw error;
      }
    }
    if (options.signal?.aborted) throw deadline.error();
    throw new UnavailableError('LOCK_TIMEOUT', `the lock '${toBuffer(key)}' was not acquired in time; retry later`);
  }

  /** @internal */
  static async tryAcquire(keyspace: Keyspace, key: Bytes, options: LockOptions, deadline: Deadline) {
    const lease = new Lease(keyspace, options);
    await Lease.checkMode(keyspace, deadline);
    return Lock.attempt(lease, key, options, deadline, 0);
  }

  private static async attempt(lease: Lease, key: Bytes, options: LockOptions, deadline: Deadline, failures: number) {
    try {
      const put = lease.put(key, options.value ?? '', { if: 'absent', onReceipt: options.onReceipt });
      return new Lock(lease, toBuffer(key), (await deadline.race(put)).version, failures);
    } catch (error) {
      // If the put is still in flight, the released lease deletes the key when the put returns.
      await lease.release();
      if (error instanceof ConditionFailedError || error instanceof LeaseLostError) return undefined;
      throw error;
    }
  }

  /** Whether another client may hold the lock. A process can pause after this check, so fence important writes. */
  get lost(): boolean {
    return this.lease.lost;
  }

  /** Releases the lock, unless another client holds it by now. The lock expires by itself if the delete fails. */
  release(): Promise<void> {
    return this.lease.release();
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.release();
  }
}

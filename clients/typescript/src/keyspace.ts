// The calls on the keys of one keyspace.

import type { CallOptions } from './core.js';
import { backoffMs } from './deadline.js';
import * as errors from './errors.js';
import { acquire, Lease, type LeaseOptions, Lock, type LockOptions, tryAcquire } from './lease.js';
import type { ReadOptions, Requests } from './requests.js';
import { Watch, type WatchOptions } from './watch.js';
import * as wire from './wire.js';
import type { Bytes, Condition, KeyRange, Receipt, v1, Value, Written } from './wire.js';
import { bufferOf, numberOf, toBytes, toUnsigned, valueOf } from './wire.js';

/** A value with the receipt of its read. */
export interface Entry extends Value {
  receipt: Receipt;
}

/** A value with its key. */
export interface Row extends Value {
  key: Buffer;
}

/** All values of a key, oldest first. Only a leaderless key can have more than one. */
export interface Siblings {
  values: Value[];
  /** A leaderless write with this causal context replaces exactly these values. */
  context: Buffer;
  receipt: Receipt;
}

export interface DeleteOptions extends CallOptions {
  /** Throws a `ConditionFailedError` instead of writing, unless this holds. Not in leaderless keyspaces. */
  if?: Condition;
  /** Leaderless: replaces only the values that this context covers. Default: those that the client has read. */
  context?: Uint8Array;
  /** Leaderless: replaces nothing, so that a put adds a sibling. */
  blind?: boolean;
}

export interface WriteOptions extends CallOptions {
  /** Time to live in milliseconds. Default: the value never expires. */
  ttlMs?: number;
}

export type PutOptions = DeleteOptions & WriteOptions;

export interface IncrementOptions {
  /** Time to live in milliseconds, if the increment creates the key. */
  ttlMs?: number;
  /** Throws a `ConditionFailedError` instead of writing if the result would be lower. */
  atLeast?: number | bigint;
}

/** Returns the new value of a key, or undefined to delete it. */
export type Merge = (values: Buffer[]) => Bytes | undefined | Promise<Bytes | undefined>;

export interface ScanOptions extends KeyRange, ReadOptions {
  /** Maximum number of keys. */
  limit?: number;
  reverse?: boolean;
  /** Returns empty values. */
  keysOnly?: boolean;
}

/** Progress of a range delete. `skipped` counts keys that stay, because they were written during the call. */
export interface Deleted {
  deleted: number;
  skipped: number;
}

export interface DeleteRangeOptions extends KeyRange, CallOptions {
  /** Allows a range without bounds, which deletes every key. */
  all?: boolean;
  /** Receives the totals after each page. */
  onProgress?: (progress: Deleted) => void;
}

/** Returns the fields that puts and deletes share. */
function writeFields(key: Bytes, options: DeleteOptions) {
  const context = options.context ?? (options.blind ? Buffer.alloc(0) : undefined);
  return {
    key: toBytes(key),
    condition: options.if === undefined ? undefined : wire.conditionToWire(options.if),
    context,
  };
}

function putToWire(value: Bytes, options: WriteOptions) {
  return { value: toBytes(value), ttlMs: toUnsigned(options.ttlMs) };
}

/** Returns the only value of a key. */
function onlyValue(key: Bytes, values: v1.Value[]): Value | undefined {
  if (values.length < 2) return values[0] && valueOf(values[0]);
  const advice = 'read them with `siblings`, or merge them with `update`';
  throw new errors.ConflictError(
    'CONFLICT',
    `the key '${wire.toBuffer(key)}' has ${values.length} siblings; ${advice}`,
  );
}

/**
 * A handle of a keyspace. Its methods can run concurrently. Do not modify a key or value until its call has ended.
 * Every call can throw a `FulcrumError`, and every write an `UnknownOutcomeError`.
 */
export class Keyspace {
  readonly name: string;
  /** @internal */
  readonly requests: Requests;

  /** @internal */
  constructor(requests: Requests) {
    this.name = requests.keyspace;
    this.requests = requests;
  }

  /**
   * Returns the value of a key, or undefined if it has none. Throws a `ConflictError` if the key has siblings.
   * @example const entry = await shop.get('order/1', { level: { boundedMs: 500 } });
   */
  async get(key: Bytes, options: ReadOptions = {}): Promise<Entry | undefined> {
    const { values, receipt } = await this.requests.get(key, this.deadline(options), options);
    const found = onlyValue(key, values);
    return found && { value: found.value, version: found.version, expiresAtMs: found.expiresAtMs, receipt };
  }

  /** Returns all values of a key. */
  async siblings(key: Bytes, options: ReadOptions = {}): Promise<Siblings> {
    const { values, context, receipt } = await this.requests.get(key, this.deadline(options), options);
    return { values: values.map(valueOf), context: bufferOf(context), receipt };
  }

  /**
   * Sets the value of a key.
   * @example await shop.put('order/1', 'tea', { if: 'absent', ttlMs: 60_000 });
   */
  async put(key: Bytes, value: Bytes, options: PutOptions = {}): Promise<Written> {
    const write = Object.assign(writeFields(key, options), { put: putToWire(value, options) });
    return (await this.requests.write(write, this.deadline(options), options)).written;
  }

  /** Deletes a key. A key without a value is no error. */
  async delete(key: Bytes, options: DeleteOptions = {}): Promise<Written> {
    const write = Object.assign(writeFields(key, options), { delete: {} });
    return (await this.requests.write(write, this.deadline(options), options)).written;
  }

  /**
   * Adds to a counter and returns its new value. A counter is a signed 64-bit integer in decimal, and starts at 0.
   * @example const allowed = (await limits.increment(user, 1, { ttlMs: 60_000 })) <= 100;
   */
  async increment(key: Bytes, by: number | bigint = 1, options: IncrementOptions & CallOptions = {}): Promise<bigint> {
    const write = { key: toBytes(key), increment: wire.incrementToWire(by, options.ttlMs, options.atLeast) };
    const { outcome } = await this.requests.write(write, this.deadline(options), options);
    return wire.bigintOf(outcome.incremented!.value);
  }

  /**
   * Replaces the values of a key with the result of `merge`, or deletes them if it is undefined. No concurrent update
   * is lost: a leaderless keyspace keeps it as a sibling, and in other keyspaces `merge` runs again.
   * @example await carts.update('alice', (values) => [...values, 'tea'].join(','));
   */
  async update(key: Bytes, merge: Merge, options: WriteOptions = {}): Promise<Written> {
    const deadline = this.deadline(options);
    for (let failures = 1; ; failures++) {
      const { values, context, receipt } = await this.siblings(key, { ...options, timeoutMs: deadline.leftMs });
      const merged = await merge(values.map(({ value }) => value));

      // The write must replace only the values that `merge` has seen.
      const unchanged: Condition = values[0] ? { version: values[0].version } : 'absent';
      const replacing = receipt.mode === 'leaderless' ? { context } : { if: unchanged };
      const writeOptions = { ...options, ...replacing, timeoutMs: deadline.leftMs };

      try {
        return await (merged === undefined ? this.delete(key, writeOptions) : this.put(key, merged, writeOptions));
      } catch (error) {
        if (!(error instanceof errors.ConditionFailedError)) throw error;
      }
      await deadline.sleep(backoffMs(failures));
    }
  }

  /** Reads up to 1,024 keys in one request. The values are in the order of the keys, and are not a snapshot. */
  async getMany(keys: readonly Bytes[], options: ReadOptions = {}): Promise<(Value | undefined)[]> {
    const items = await this.requests.getMany(keys, this.deadline(options), options);
    return items.map((values, index) => onlyValue(keys[index]!, values));
  }

  /**
   * Sets up to 1,024 keys, with up to 8 MiB, in one request. It is not atomic: a `BatchError` names the failed writes.
   * @example await shop.putMany(Object.entries({ 'stock/tea': '10', 'stock/milk': '4' }));
   */
  async putMany(entries: Iterable<readonly [Bytes, Bytes]>, options: WriteOptions = {}): Promise<void> {
    const writes = [...entries].map(([key, value]) => ({ key: toBytes(key), put: putToWire(value, options) }));
    await this.requests.writeMany(writes, this.deadline(options), options);
  }

  /** Deletes up to 1,024 keys in one request. See `putMany`. */
  async deleteMany(keys: readonly Bytes[], options: CallOptions = {}): Promise<void> {
    const writes = keys.map((key) => ({ key: toBytes(key), delete: {} }));
    await this.requests.writeMany(writes, this.deadline(options), options);
  }

  /**
   * Yields the keys of a range in order, with one row per sibling. A scan is not a snapshot. It continues at another
   * router after a failure. `timeoutMs` applies to each page.
   * @example for await (const { key, value } of shop.scan({ prefix: 'order/', reverse: true, limit: 20 })) show(value);
   */
  async *scan(options: ScanOptions = {}): AsyncGenerator<Row, void> {
    for await (const { rows } of this.pages(options, { countOnly: false })) {
      for (const { key, value, siblings } of rows) {
        this.requests.session.takeContext(key);
        for (const each of value ? [value] : siblings) yield { key: bufferOf(key), ...valueOf(each) };
      }
    }
  }

  /** Counts the keys of a range. See `scan`. */
  async count(options: KeyRange & ReadOptions = {}): Promise<number> {
    let count = 0;
    for await (const page of this.pages(options, { countOnly: true })) count += numberOf(page.count);
    return count;
  }

  /**
   * Deletes the keys of a range page by page, not atomically. `timeoutMs` applies to each page. The counts lack a page
   * whose response was lost. After an `UnknownOutcomeError`, some keys may remain: repeat the call.
   */
  async deleteRange(options: DeleteRangeOptions): Promise<Deleted> {
    const session = this.requests.session.token();
    const request = { keyspace: this.name, ...wire.rangeToWire(options), all: options.all, session };
    const total = { deleted: 0, skipped: 0 };

    try {
      for await (const page of this.requests.pages(wire.rpc.deleteRange, request, options)) {
        total.deleted += numberOf(page.deleted);
        total.skipped += numberOf(page.skipped);
        options.onProgress?.({ ...total });
      }
      return total;
    } catch (cause) {
      if (!(cause instanceof errors.FulcrumError)) throw cause;
      if (total.deleted === 0 && cause instanceof errors.InvalidError) throw cause;

      const message = `the range delete stopped after at least ${total.deleted} keys (${cause.code}); repeat it`;
      throw new errors.UnknownOutcomeError(message, { cause });
    }
  }

  /** Deletes the keys that have a prefix. See `deleteRange`. */
  deletePrefix(prefix: Bytes, options: Omit<DeleteRangeOptions, keyof KeyRange | 'all'> = {}): Promise<Deleted> {
    return this.deleteRange({ ...options, prefix });
  }

  /**
   * Follows the changes of a key, a prefix or the keyspace. Not in leaderless keyspaces.
   * @example for await (const event of config.watch({ prefix: 'app/', includeCurrent: true })) apply(event);
   */
  watch(options: WatchOptions = {}): Watch {
    if (options.key !== undefined && options.prefix !== undefined) throw wire.invalid('watch either a key or a prefix');
    return new Watch(this.requests, options);
  }

  /** Starts a lease, whose keys live until the client releases it or stops. Not in `async` and leaderless keyspaces. */
  lease(options: LeaseOptions = {}): Lease {
    return new Lease(this.requests, options);
  }

  /**
   * Waits in the queue of a lock and acquires it. The caller must release it. Without `timeoutMs`, the wait has no
   * limit. With it, the call can throw an `UnavailableError` with the code `LOCK_TIMEOUT`.
   */
  lock(key: Bytes, options: LockOptions = {}): Promise<Lock> {
    return acquire(this.requests, key, options);
  }

  /** Acquires a lock if it is free, ahead of its queue. Returns undefined otherwise. */
  async tryLock(key: Bytes, options: LockOptions = {}): Promise<Lock | undefined> {
    return tryAcquire(new Lock(this.requests, options), key, options, this.deadline(options));
  }

  /**
   * Runs `work` under a lock, and releases the lock. Throws a `LeaseLostError` if the lock was lost before the end.
   * @example await shop.withLock('billing', (lock) => sendInvoices(lock.token, lock.signal));
   */
  async withLock<T>(key: Bytes, work: (lock: Lock) => T | Promise<T>, options: LockOptions = {}): Promise<T> {
    const lock = await this.lock(key, options);

    let result: T;
    try {
      result = await work(lock);
    } finally {
      await lock.release();
    }

    if (lock.lost) throw new errors.LeaseLostError(`the lock '${lock.key}' ended before its work`);
    return result;
  }

  private async *pages(options: ScanOptions, { countOnly }: { countOnly: boolean }): AsyncGenerator<v1.ScanPage> {
    const { reverse, keysOnly, limit } = options;
    const request = {
      keyspace: this.name,
      reverse,
      keysOnly,
      countOnly,
      limit: toUnsigned(limit),
      options: this.requests.readOptions(options),
      ...wire.rangeToWire(options),
    };
    if (limit === 0) return;

    for await (const page of this.requests.pages(wire.rpc.scan, request, options)) {
      yield page;
      if (!limit) continue;

      // A resumed scan asks only for the remaining rows.
      request.limit -= numberOf(page.count);
      if (request.limit === 0) return;
    }
  }

  private deadline(options: CallOptions) {
    return this.requests.core.deadline(options);
  }
}

// The calls on the keys of one keyspace.

import * as check from './arguments.js';
import { checkOptions, NO_OPTIONS } from './arguments.js';
import { type CallOptions, Retries } from './core.js';
import { backoffMs, Deadline, now } from './deadline.js';
import * as errors from './errors.js';
import { copyKey, type Key, showKey, toBinary } from './keys.js';
import { LEASE, Lease, type LeaseOptions, LOCK, type Lock, type LockOptions, tryOnce } from './lease.js';
import { Mirror, type MirrorOptions } from './mirror.js';
import { acquireUnlessNested, runUnder } from './nested-locks.js';
import * as option from './options.js';
import type { Deleted, DeleteOptions, DeleteRangeOptions, IncrementOptions, KeyRange } from './options.js';
import type { BatchOptions, ExpiryOptions, PutOptions, ReadOptions, ScanOptions, WriteOptions } from './options.js';
import { type Coverage, covering } from './read-set.js';
import { ReadSnapshot } from './read-snapshot.js';
import { type Found, QUORUM_READ, type Requests, type Write } from './requests.js';
import { rewriteInTransaction } from './rewrite.js';
import { spanOf } from './scanned.js';
import { checkOutsideTransaction, enclosing, noteKeys, noteRange } from './scope.js';
import {
  checkCodec,
  type Codec,
  decodeValue,
  encodeValue,
  Entry,
  HeldLock,
  type Input,
  NO_VALUES,
  Row,
  type Written,
} from './values.js';
import { follow, Watch, type WatchOptions } from './watch.js';
import * as wire from './wire.js';
import { bufferOf, numberOf, type Receipt, type v1 } from './wire.js';

/** An observer of a lock fails after this time without a response. Routers respond within 10 s. */
const OBSERVE_TIMEOUT_MS = 60_000;

/** All values of a key, oldest first. Only a leaderless key can have more than one. */
export interface Siblings<V = Buffer> {
  values: Row<V>[];
  /** A leaderless write with this causal context replaces exactly these values. */
  context: Buffer;
  receipt: Receipt;
}

/** A counter after an increment. */
export interface Counter {
  value: bigint;
  /** Milliseconds since the Unix epoch. 0 means never. */
  expiresAtMs: number;
}

/** The function of `update` returns this to delete the key. */
// A program can load the package twice, as an ES module and as CommonJS.
export const DELETE_KEY: unique symbol = Symbol.for('fulcrum.DELETE_KEY');

/** Receives all values of a key. Returns its new value, or {@link DELETE_KEY}. */
export type Merge<V = Buffer> = (values: V[]) => Input<V> | typeof DELETE_KEY | Promise<Input<V> | typeof DELETE_KEY>;

/** An update continues as a transaction after this many lost attempts of compare-and-set. */
const COMPARE_AND_SET_ATTEMPTS = 2;

const entries = check.is(
  'an array or a Map of [key, value] pairs, such as Object.entries(values)',
  (value) => typeof value === 'object' && typeof value?.[Symbol.iterator] === 'function',
);
const pair = check.is('a pair [key, value]', (value) => Array.isArray(value) && value.length === 2);

/** Returns the only value of a key. */
function onlyValue(key: Buffer, values: v1.Value[]): v1.Value | undefined {
  if (values.length < 2) return values[0];
  const advice = 'read them with `siblings`, or merge them with `update`';
  throw new errors.ConflictError('CONFLICT', `the key ${showKey(key)} has ${values.length} siblings; ${advice}`);
}

/** The expiry of the value that lives longest. 0 means never. */
function lastExpiry(values: v1.Value[]): number {
  const times = values.map(({ expiresAtMs }) => numberOf(expiresAtMs));
  return times.includes(0) ? 0 : Math.max(0, ...times);
}

/**
 * A handle of a keyspace, whose values have the type `V`. Its methods can run concurrently. A call copies its keys,
 * values and options, so the caller can reuse them at once.
 *
 * Beside the errors that its own description names, each call can throw these:
 * - `TypeError` or `RangeError` for a wrong argument, and the error of the codec's `encode`. Nothing was sent.
 * - {@link InvalidError} if the cluster rejects the request, for example with the code `UNKNOWN_KEYSPACE`.
 * - {@link InvalidError} for a write inside a transaction's function. See {@link outsideTransaction}.
 * - {@link UnavailableError} if the cluster cannot serve it in time, and {@link AbortError} after its `signal`.
 */
export class Keyspace<V = Buffer> {
  readonly name: string;
  readonly codec: Codec<V>;
  /** @internal */
  readonly requests: Requests;

  /** @internal */
  constructor(requests: Requests, codec: Codec<V>) {
    this.name = requests.keyspace;
    this.codec = codec;
    this.requests = requests;
  }

  /**
   * Returns a handle with another codec, and the same session.
   * @throws `TypeError` if the argument is no codec.
   */
  withCodec<W>(codec: Codec<W>): Keyspace<W> {
    checkCodec(codec, 'a codec');
    return new Keyspace(this.requests, codec);
  }

  /**
   * Returns a handle with a session of its own, whose reads default to the level `session`. They see everything that
   * the token's session has written or read, in any process. Without a token, a new session starts.
   * @throws {@link InvalidError} if the text is no session token.
   * @example const cart = await carts.withSession(cookies.fulcrum).get(user);
   */
  withSession(token?: string | null): Keyspace<V> {
    check.string(token ?? '', 'a session token');
    return new Keyspace(this.requests.withSession(token ?? ''), this.codec);
  }

  /** Returns the state of this handle's session for {@link withSession}. The text fits a cookie. It throws nothing. */
  sessionToken(): string {
    return this.requests.session.export();
  }

  /**
   * Returns the entry of a key, or undefined if it has no value.
   * @throws {@link ConflictError} if the key has siblings, and {@link DecodeError} if the codec rejects its value.
   * @example const entry = await shop.get(['order', 1], { level: { boundedMs: 500 } });
   */
  async get(key: Key, options: ReadOptions = NO_OPTIONS): Promise<Entry<V> | undefined> {
    options = checkOptions('get', options, option.READ);
    const encoded = copyKey(key);
    noteKeys(this.name, [encoded]);
    const { values, receipt } = await this.requests.get(encoded, this.deadline(options), options);
    const found = onlyValue(encoded, values);
    return found && new Entry(this.codec, encoded, found, receipt);
  }

  /**
   * Returns all values of a key.
   * @throws {@link DecodeError} if the codec rejects one.
   */
  async siblings(key: Key, options: ReadOptions = NO_OPTIONS): Promise<Siblings<V>> {
    options = checkOptions('siblings', options, option.READ);
    const encoded = copyKey(key);
    noteKeys(this.name, [encoded]);
    const { values, context, receipt } = await this.requests.get(encoded, this.deadline(options), options);
    return { values: values.map((value) => new Row(this.codec, encoded, value)), context: bufferOf(context), receipt };
  }

  /**
   * Sets the value of a key. Without `ttlMs` or `keepExpiry`, the value never expires, even if the key had an expiry.
   * @throws {@link ConditionFailedError} if `if` does not hold, and {@link UnknownOutcomeError} without a response.
   * @example await shop.put(['order', 1], order, { if: 'absent', ttlMs: 60_000 });
   */
  async put(key: Key, value: Input<V>, options: PutOptions<V> = NO_OPTIONS): Promise<Written> {
    options = checkOptions('put', options, option.PUT);
    checkOutsideTransaction();
    const write = Object.assign(this.writeFields(key, options), { put: this.putToWire(value, options) });
    return (await this.requests.write(write, this.deadline(options), options)).written;
  }

  /**
   * Deletes a key. A key without a value is no error.
   * @throws {@link ConditionFailedError} if `if` does not hold, and {@link UnknownOutcomeError} without a response.
   */
  async delete(key: Key, options: DeleteOptions<V> = NO_OPTIONS): Promise<Written> {
    options = checkOptions('delete', options, option.DELETE);
    checkOutsideTransaction();
    const write = Object.assign(this.writeFields(key, options), { delete: {} });
    return (await this.requests.write(write, this.deadline(options), options)).written;
  }

  /**
   * Adds to a counter and returns its new value. A counter is a signed 64-bit integer in decimal, and starts at 0.
   * @throws {@link ConditionFailedError} beyond a bound, and {@link UnknownOutcomeError} without a response.
   * @throws {@link InvalidError} with the code `NOT_INCREMENTED` if the value is no counter, or would overflow.
   * @example const allowed = (await limits.increment(user, 1, { ttlMs: 60_000 })) <= 100;
   */
  async increment(
    key: Key,
    by: number | bigint = 1,
    options: IncrementOptions & CallOptions = NO_OPTIONS,
  ): Promise<bigint> {
    return (await this.incrementWithExpiry(key, by, options)).value;
  }

  /**
   * Like {@link increment}, but also returns the counter's expiry.
   * @throws The errors of {@link increment}. A {@link ConditionFailedError} has the expiry too.
   * @example const { value, expiresAtMs } = await limits.incrementWithExpiry(user, 1, { atMost: 100, ttlMs: 60_000 });
   */
  async incrementWithExpiry(
    key: Key,
    by: number | bigint = 1,
    options: IncrementOptions & CallOptions = NO_OPTIONS,
  ): Promise<Counter> {
    check.integer(by, 'the amount in increment(key, by, options)');
    options = checkOptions('increment', options, option.INCREMENT);
    checkOutsideTransaction();
    const write = { key: copyKey(key), increment: option.incrementToWire(by, options) };
    const { outcome } = await this.requests.write(write, this.deadline(options), options);
    const { value, expiresAtMs } = outcome.incremented!;
    return { value: wire.bigintOf(value), expiresAtMs: numberOf(expiresAtMs) };
  }

  /**
   * Stores a value under the prefix and one more integer part, which the group chooses. The result has that key. A
   * reader that has seen an appended key never finds a new one before it.
   * @throws {@link InvalidError} if the prefix lacks a whole partition key, or the keyspace is leaderless.
   * @throws {@link UnknownOutcomeError} without a response.
   * @example const { key } = await chat.append(['posts', partition(room)], 'hello');
   */
  async append(
    prefix: Key,
    value: Input<V>,
    options: option.AppendOptions & CallOptions = NO_OPTIONS,
  ): Promise<Written> {
    options = checkOptions('append', options, option.WRITE);
    checkOutsideTransaction();
    const write = option.appendToWire(this.codec, prefix, value, options);
    return (await this.requests.write(write, this.deadline(options), options)).written;
  }

  /**
   * Appends any number of values in order, and returns their keys. It is not atomic.
   * @throws {@link BatchError} with the errors of {@link append}. The call sends no further request after a failure.
   */
  async appendMany(
    prefix: Key,
    values: readonly Input<V>[],
    options: option.AppendOptions & CallOptions = NO_OPTIONS,
  ): Promise<Buffer[]> {
    check.is('an array', Array.isArray)(values, 'the values of appendMany');
    options = checkOptions('appendMany', options, option.WRITE);
    checkOutsideTransaction();
    const encoded = copyKey(prefix);
    const writes = [...values].map((value) => option.appendToWire(this.codec, encoded, value, options));
    return this.requests.appendMany(writes, this.deadline(options), options);
  }

  /**
   * Yields the stored rows of a feed, and then each new one, without end. It omits deletes, and changes of earlier
   * rows.
   * @throws {@link InvalidError} if `after` lies outside the prefix, or at a key that is longer than those of its appends.
   * @throws The errors of a {@link Watch} from the loop, except for `COMPACTED`.
   * @example for await (const { key, value } of chat.follow(['posts', partition(room)], { after })) show(key, value);
   */
  follow(prefix: Key, options: option.FollowOptions = NO_OPTIONS): AsyncGenerator<Row<V>, void> {
    const { after, ...limits } = checkOptions('follow', options, option.FOLLOW);
    const range = option.rangeToWire({ prefix: copyKey(prefix), after });
    return follow(this.requests, this.codec, { prefix: range.prefix, ...limits }, copyKey(after ?? ''));
  }

  /**
   * Replaces the values of a key with the result of `merge`, or deletes them if it is {@link DELETE_KEY}. The key keeps
   * its expiry, unless `ttlMs` is set. No concurrent update is lost: a leaderless keyspace keeps it as a sibling, and
   * in other keyspaces `merge` runs again. After two conflicts, the call continues as a transaction if the mode has
   * them, so other writers cannot starve it.
   * @throws `TypeError` if `merge` returns undefined. Nothing was written.
   * @throws {@link DecodeError}, {@link UnknownOutcomeError} without a response, or the error of `merge`.
   * @example await carts.update('alice', (values) => [...values.flat(), 'tea']);
   */
  async update(key: Key, merge: Merge<V>, options: WriteOptions = NO_OPTIONS): Promise<Written> {
    check.callback(merge, 'the second argument of update');
    options = checkOptions('update', options, option.WRITE);
    checkOutsideTransaction();
    const encoded = copyKey(key);
    const deadline = this.deadline(options);
    const begunAt = now();

    const change = async (values: v1.Value[]): Promise<Write> => {
      const merged = await merge(values.map(({ value }) => decodeValue(this.codec, encoded, value)));
      if (merged === undefined) {
        const advice = 'return the new value, or DELETE_KEY to delete the key';
        throw new TypeError(`the function of update returned undefined; nothing was written; ${advice}`);
      }

      const expiry = { ttlMs: options.ttlMs, keepExpiry: !options.ttlMs };
      const mutation = merged === DELETE_KEY ? { delete: {} } : { put: this.putToWire(merged, expiry) };
      return { key: encoded, ...mutation };
    };

    for (let failures = 1; ; failures++) {
      let found = await this.requests.get(encoded, deadline, options);
      if (found.receipt.mode === 'leaderless' && found.receipt.achieved !== 'session') {
        found = await this.requests.get(encoded, deadline, { ...options, ...QUORUM_READ });
      }
      let written = await this.replace(found, await change(found.values), deadline, options);
      if (!written && found.receipt.mode !== 'async' && failures >= COMPARE_AND_SET_ATTEMPTS) {
        written = await rewriteInTransaction(this.requests, encoded, change, { begunAt, deadline, options });
      }
      if (written) return written;
      await deadline.sleep(backoffMs(failures));
    }
  }

  /**
   * Makes the value of a key live for at least `ttlMs` more milliseconds, and returns whether it has one. It never
   * shortens an expiry, and leaves a value without expiry alone. An extension gives the value a new version.
   * @throws {@link ConflictError} if the key has siblings, and {@link UnknownOutcomeError} without a response.
   * @example const isLoggedIn = await sessions.touch(id, 30 * 60_000);
   */
  async touch(key: Key, ttlMs: number, options: CallOptions = NO_OPTIONS): Promise<boolean> {
    check.duration(ttlMs, 'the time to live in touch(key, ttlMs)');
    options = checkOptions('touch', options, check.CALL);
    checkOutsideTransaction();
    const encoded = copyKey(key);
    const deadline = this.deadline(options);

    for (let failures = 1; ; failures++) {
      const id = await this.requests.core.clientId(deadline);
      const found = await this.requests.getNewest(encoded, deadline, options);
      const current = onlyValue(encoded, found.values);
      if (!current) return false;

      // Expiries use the cluster's time, which can differ from this machine's clock.
      const expiresAtMs = numberOf(current.expiresAtMs);
      if (expiresAtMs === 0 || expiresAtMs >= id.clusterTimeMs + ttlMs) return true;

      const put = { value: current.value, ttlMs: option.ttlToWire(ttlMs) };
      if (await this.replace(found, { key: encoded, put }, deadline, options)) return true;
      await deadline.sleep(backoffMs(failures));
    }
  }

  /**
   * Reads any number of keys. The rows are in their order. At `linearizable`, they show no part of a transaction.
   * @throws {@link InvalidError} with `NOT_WHOLE` if the read cannot ensure that.
   * @throws {@link ConflictError} if a key has siblings, and {@link DecodeError} if the codec rejects a value.
   */
  async getMany(keys: readonly Key[], options: BatchOptions = NO_OPTIONS): Promise<(Row<V> | undefined)[]> {
    check.list(keys, 'the keys of getMany');
    options = checkOptions('getMany', options, option.BATCH);
    const encoded = [...keys].map(copyKey);
    noteKeys(this.name, encoded);

    const items = await this.requests.getMany(encoded, this.deadline(options), options);
    return encoded.map((key, index) => {
      const found = onlyValue(key, items[index]!);
      return found && new Row(this.codec, key, found);
    });
  }

  /**
   * Sets any number of keys, in as many requests as they need. It is not atomic. Without `ttlMs` or `keepExpiry`, the
   * values never expire.
   * @throws {@link BatchError} if some writes fail or their conditions do not hold.
   * @throws {@link UnknownOutcomeError} without a response.
   * @example await stock.putMany(Object.entries({ tea: 10, milk: 4 }), { conditions: [['tea', 'absent']] });
   */
  async putMany(
    pairs: Iterable<readonly [Key, Input<V>]>,
    options: option.PutManyOptions<V> = NO_OPTIONS,
  ): Promise<void> {
    entries(pairs, 'the first argument of putMany');
    options = checkOptions('putMany', options, option.PUT_MANY);
    checkOutsideTransaction();
    const writes = [...pairs].map((each) => {
      pair(each, 'each item of putMany');
      return { key: copyKey(each[0]), put: this.putToWire(each[1], options) };
    });
    if (options.conditions !== undefined) this.attachConditions(writes, options.conditions);
    await this.requests.writeMany(writes, this.deadline(options), options);
  }

  /** A misspelled key must not leave a write unconditional. */
  private attachConditions(writes: Write[], conditions: Iterable<readonly [Key, option.Condition<V>]>): void {
    entries(conditions, 'conditions');
    const byKey = new Map(writes.map((write) => [toBinary(write.key), write]));
    if (byKey.size < writes.length)
      throw wire.invalid('a batch with conditions has a key twice; nothing was sent; list each key once');

    for (const each of conditions) {
      pair(each, 'each item of conditions');
      const key = copyKey(each[0]);
      const write = byKey.get(toBinary(key));
      if (!write || write.condition) {
        const advice = 'nothing was sent; give each key of the batch at most one condition';
        throw wire.invalid(`the batch has no write of ${showKey(key)} for a condition; ${advice}`);
      }
      write.condition = option.conditionToWire(this.codec, each[1]);
    }
  }

  /**
   * Deletes any number of keys. It is not atomic.
   * @throws {@link BatchError} if some deletes fail, and {@link UnknownOutcomeError} without a response.
   */
  async deleteMany(keys: readonly Key[], options: CallOptions = NO_OPTIONS): Promise<void> {
    check.list(keys, 'the keys of deleteMany');
    options = checkOptions('deleteMany', options, check.CALL);
    checkOutsideTransaction();
    const writes = [...keys].map((key) => ({ key: copyKey(key), delete: {} }));
    await this.requests.writeMany(writes, this.deadline(options), options);
  }

  /**
   * Yields the keys of a range without their values.
   * @throws {@link InvalidError} with `NOT_WHOLE` from the loop, as for a scan with values.
   */
  scan(options: ScanOptions & { keysOnly: true }): AsyncGenerator<Row<undefined>, void>;
  /**
   * Yields the keys of a range in order, with one row per sibling. It continues at another router after a failure.
   * `timeoutMs` applies to each page. At `linearizable`, it shows no part of a transaction.
   * @throws {@link InvalidError} with `NOT_WHOLE` from the loop, if the scan cannot ensure that.
   * @throws {@link DecodeError} from the loop, if the codec rejects a value.
   * @example for await (const { parts, value } of shop.scan({ prefix: ['order'], limit: 20 })) show(parts, value);
   */
  scan(options?: ScanOptions): AsyncGenerator<Row<V>, void>;
  scan(options: ScanOptions = NO_OPTIONS): AsyncGenerator<Row<V | undefined>, void> {
    options = checkOptions('scan', options, option.SCAN);
    // The generator reads its arguments only in the loop.
    const copy = { ...options, ...option.rangeToWire(options), after: null };
    const rows = this.rows<V | undefined>(options.keysOnly ? NO_VALUES : this.codec, copy);
    if (enclosing().length === 0) return rows;

    const coverage: Coverage = { span: ['', ''] };
    noteRange(this.name, coverage);
    return covering(rows, spanOf(copy), copy, coverage);
  }

  /**
   * Counts the keys that a scan would yield.
   * @throws {@link InvalidError} with `NOT_WHOLE`, as for a scan.
   */
  async count(options: option.ReadRange & BatchOptions = NO_OPTIONS): Promise<number> {
    options = checkOptions('count', options, option.COUNT);
    noteRange(this.name, { span: spanOf(option.rangeToWire(options)) });
    let count = 0;
    for await (const page of this.pages(options, { countOnly: true })) count += numberOf(page.count);
    return count;
  }

  /**
   * Deletes the keys of a range page by page, not atomically. `timeoutMs` applies to each page. The counts lack a page
   * whose response was lost. Except in leaderless keyspaces, it spares what is written after its first page. A repeated
   * call does not.
   * @throws {@link InvalidError} if a bound is empty, undefined or outside the prefix, or without a bound or `all`.
   * @throws {@link UnknownOutcomeError} if some keys may remain. Repeat the call then.
   */
  async deleteRange(options: DeleteRangeOptions): Promise<Deleted> {
    if (check.isObject(options)) option.checkBounds(options);
    options = checkOptions('deleteRange', options, option.DELETE_RANGE);
    checkOutsideTransaction();
    const session = this.requests.session.token();
    const range = option.rangeToWire(options);
    const request: v1.IDeleteRangeRequest = { keyspace: this.name, ...range, all: options.all, session };
    const total = { deleted: 0, skipped: 0 };
    const noteWrite = () => this.requests.core.noteRangeWrite(this.name, spanOf(range));

    try {
      for await (const page of this.requests.pages(wire.rpc.deleteRange, request, options)) {
        noteWrite();
        total.deleted += numberOf(page.deleted);
        total.skipped += numberOf(page.skipped);
        options.onProgress?.({ ...total });
      }
      return total;
    } catch (cause) {
      if (errors.mayBeApplied(cause)) noteWrite();
      if (!(cause instanceof errors.FulcrumError)) throw cause;
      // A page that counts 0 keys can be the retry of one whose response was lost.
      if (!request.resumeToken && cause instanceof errors.InvalidError) throw cause;

      const reason = errors.reasonOf(cause);
      const message = `the range delete stopped after at least ${total.deleted} keys (${reason}); repeat it`;
      throw new errors.UnknownOutcomeError(message, { cause });
    }
  }

  /**
   * Deletes the keys that have a prefix.
   * @throws The errors of {@link deleteRange}.
   */
  async deletePrefix(
    prefix: Key,
    options: Omit<DeleteRangeOptions, keyof KeyRange | 'all'> = NO_OPTIONS,
  ): Promise<Deleted> {
    checkOptions('deletePrefix', options, option.DELETE_PREFIX);
    return this.deleteRange({ ...options, prefix });
  }

  /**
   * Follows the changes of a key, a prefix or the keyspace. Not in leaderless keyspaces.
   * @throws {@link InvalidError} if `resumeToken` is no token. {@link Watch} names the errors of the loop.
   * @example for await (const event of config.watch({ prefix: ['app'], includeCurrent: true })) apply(event);
   */
  watch<Progress extends boolean = false>(options: WatchOptions<Progress> = NO_OPTIONS): Watch<V, Progress> {
    return new Watch(this.requests, this.codec, options);
  }

  /**
   * Loads a prefix into memory, and keeps it up to date. Not in leaderless keyspaces. `timeoutMs` applies to each part
   * of the load, and `signal` cancels only the load.
   * @throws {@link InvalidError} if an age is outside its limits, or if the prefix has more than `maxBytes`.
   * @example const flags = await shop.mirror({ prefix: ['flag'], maxStaleMs: 2000, ifUnreachableMs: 300_000 });
   */
  mirror(options: MirrorOptions): Promise<Mirror<V>> {
    return Mirror.open(this, options);
  }

  /**
   * Starts a lease, whose keys live until the client releases it or stops. Not in `async` and leaderless keyspaces.
   * @throws {@link InvalidError} if `ttlMs` is outside its limits.
   */
  lease(options: LeaseOptions = NO_OPTIONS): Lease<V> {
    checkOptions('lease', options, LEASE);
    return new Lease(this.requests, this.codec, options);
  }

  /**
   * Waits in the queue of a lock and acquires it. The caller must release it. Without `timeoutMs`, the wait has no
   * limit. With 0, the call makes one attempt. A call that fails or is cancelled does not keep the lock.
   * `key` names the lock, which never touches the record with that key.
   * @throws {@link UnavailableError} with the code `LOCK_TIMEOUT` after `timeoutMs`.
   * @throws {@link InvalidError} with the code `NOT_IN_MODE` in `async` and leaderless keyspaces.
   */
  async lock(key: Key, options: LockOptions<V> = NO_OPTIONS): Promise<Lock<V>> {
    options = checkOptions('lock', options, LOCK);
    return acquireUnlessNested(this, copyKey(key), options);
  }

  /**
   * Acquires a lock if it is free, ahead of its queue. Returns undefined otherwise.
   * @throws {@link InvalidError} with the code `NOT_IN_MODE` in `async` and leaderless keyspaces.
   * @throws {@link UnknownOutcomeError} without a response. The lock then expires by itself.
   */
  async tryLock(key: Key, options: LockOptions<V> = NO_OPTIONS): Promise<Lock<V> | undefined> {
    options = checkOptions('tryLock', options, LOCK);
    return tryOnce(this, copyKey(key), options);
  }

  /**
   * Runs `work` under a lock, and releases the lock.
   * @throws {@link LeaseLostError} if the lock was lost before the end, the errors of {@link lock}, or that of `work`.
   * @example await shop.withLock('billing', (lock) => sendInvoices(lock.token, lock.signal));
   */
  async withLock<T>(
    key: Key,
    work: (lock: Lock<V>) => T | Promise<T>,
    options: LockOptions<V> = NO_OPTIONS,
  ): Promise<T> {
    check.callback(work, 'the second argument of withLock(key, work, options)');
    const lock = await this.lock(key, options);

    let result: T;
    try {
      result = await runUnder(lock, work);
    } finally {
      await lock.release();
    }

    if (lock.lost) throw new errors.LeaseLostError(`the lock ${showKey(lock.key)} ended before its work`);
    return result;
  }

  /**
   * Reads a lock, for example to find the leader of an election. Returns undefined if it is free.
   * @throws {@link InvalidError} with the code `NOT_IN_MODE` in `async` and leaderless keyspaces.
   */
  async heldLock(key: Key, options: CallOptions = NO_OPTIONS): Promise<HeldLock<V> | undefined> {
    checkOptions('heldLock', options, check.CALL);
    const held = await this.requests.getLock(copyKey(key), this.requests.core.deadline(options));
    return held && new HeldLock(this.codec, held);
  }

  /**
   * Yields the result of {@link heldLock} now, and after each change of the holder. A slow reader skips holders.
   * @throws The errors of {@link heldLock}, and {@link UnavailableError} after 60 s without a response.
   */
  observeLock(key: Key, options: Pick<CallOptions, 'signal'> = NO_OPTIONS): AsyncGenerator<HeldLock<V> | undefined> {
    checkOptions('observeLock', options, { signal: check.signal });
    const { requests, codec } = this;
    const name = copyKey(key);
    return (async function* () {
      for (let known: bigint | undefined; ;) {
        const held = await requests.getLock(name, new Deadline(OBSERVE_TIMEOUT_MS, options.signal), known);
        const token = wire.bigintOf(held?.token ?? 0);
        if (token !== known) yield held && new HeldLock(codec, held);
        known = token;
      }
    })();
  }

  /**
   * Lists the locks that are held, ordered by name. `timeoutMs` applies to each page of 1,000 locks.
   * @throws The errors of {@link heldLock}.
   */
  async locks(options: CallOptions = NO_OPTIONS): Promise<HeldLock<V>[]> {
    checkOptions('locks', options, check.CALL);
    const { core } = this.requests;
    const request: v1.IListLocksRequest = { keyspace: this.name };
    const locks = [];
    do {
      const page = await core.unary(wire.rpc.listLocks, request, new Retries(core.deadline(options)));
      locks.push(...page.locks.map((held) => new HeldLock(this.codec, held)));
      request.resumeToken = page.resumeToken;
    } while (request.resumeToken.length > 0);
    return locks.sort((left, right) => left.key.compare(right.key));
  }

  /** Returns the fields that puts and deletes share. */
  private writeFields(key: Key, options: DeleteOptions<V>) {
    if (options.blind && options.context) throw new TypeError('set either blind or context');
    return {
      key: copyKey(key),
      condition: options.if === undefined ? undefined : option.conditionToWire(this.codec, options.if),
      context: options.context || options.blind ? Buffer.from(options.context ?? []) : undefined,
    };
  }

  private putToWire(value: Input<V>, options: ExpiryOptions) {
    const { ttlMs, keepExpiry } = option.expiryToWire(options);
    return { value: encodeValue(this.codec, value), ttlMs, keepExpiry };
  }

  /** Replaces only the values that a read has found. Returns undefined if the key has changed since. */
  private async replace({ values, context, receipt }: Found, write: Write, deadline: Deadline, options: CallOptions) {
    const unchanged = values[0] ? { version: values[0].version } : { absent: {} };
    const replacing = receipt.mode === 'leaderless' ? { context } : { condition: unchanged };
    if (receipt.mode === 'leaderless' && write.put?.keepExpiry) {
      write.put = { value: write.put.value, expiresAtMs: lastExpiry(values) };
    }

    try {
      return (await this.requests.write({ ...write, ...replacing }, deadline, options)).written;
    } catch (error) {
      if (error instanceof errors.ConditionFailedError) return undefined;
      throw error;
    }
  }

  private async *rows<W>(codec: Codec<W>, options: ScanOptions): AsyncGenerator<Row<W>, void> {
    const snapshot = new ReadSnapshot(this.requests.core);
    for await (const { rows } of this.pages(options, { countOnly: false }, snapshot)) {
      for (const { key, value, siblings } of rows) {
        snapshot.keep();
        this.requests.session.takeContext(key);
        for (const each of value ? [value] : siblings) yield new Row(codec, bufferOf(key), each);
      }
    }
  }

  private pages(
    options: ScanOptions,
    { countOnly }: { countOnly: boolean },
    snapshot = new ReadSnapshot(this.requests.core),
  ): AsyncIterable<v1.ScanPage> | [] {
    const { reverse, keysOnly, limit } = options;
    const request = {
      keyspace: this.name,
      reverse,
      keysOnly,
      countOnly,
      limit: limit ?? 0,
      options: this.requests.readOptions(options),
      ...option.rangeToWire(options),
    };
    return limit === 0 ? [] : this.requests.scan(request, options, snapshot);
  }

  private deadline(options: CallOptions) {
    return this.requests.core.deadline(options);
  }
}

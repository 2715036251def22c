// Transactions. The client buffers the writes, and the commit checks that no read has changed.

import * as check from './arguments.js';
import { checkOptions, NO_OPTIONS } from './arguments.js';
import { Attempt, beforeLookUp, canRestart, isStarving } from './attempt.js';
import { AwaitedReads } from './awaited-reads.js';
import type { CallOptions, Core } from './core.js';
import { backoffMs } from './deadline.js';
import { type InvalidError, reasonOf, TransactionAbortedError } from './errors.js';
import { History } from './history.js';
import { copyKey, type Key, showKey, toBinary } from './keys.js';
import type { Keyspace } from './keyspace.js';
import { Lock } from './lease.js';
import * as option from './options.js';
import { ReadSet } from './read-set.js';
import { Reader } from './reader.js';
import type { Requests } from './requests.js';
import { contains, fromBinary, RangeScan, ScannedRows, type Span, spanThrough } from './scanned.js';
import { enclosing, noteKeys, noteRange, type OuterCall, runInScope } from './scope.js';
import {
  combineSteps,
  dependsOnStored,
  hasBound,
  isDeleted,
  isIncrement,
  type KeyState,
  overlay,
  type Step,
} from './steps.js';
import { encodeValue, type Input, Row } from './values.js';
import * as wire from './wire.js';
import { v1 } from './wire.js';

const KEYS_MAX = 1024;

type Work<T> = (t: Transaction) => T | Promise<T>;

export interface RangeOptions extends option.ReadRange {
  /** Maximum number of rows. */
  limit?: number;
  reverse?: boolean;
}

const RANGE = { ...check.READ_RANGE, limit: check.count, reverse: check.flag };

/** The function can change the bytes of a row. That must affect neither its later reads nor the commit. */
function copiedRow<V>({ codec }: Keyspace<V>, key: Buffer, stored: v1.Value): Row<V> {
  return new Row(codec, Buffer.from(key), new v1.Value({ ...stored, value: Buffer.from(stored.value) }));
}

/**
 * The handle that the function of a transaction receives. Reads see the transaction's own writes. Each method throws a
 * `TypeError` or `RangeError` for a wrong argument, and an {@link InvalidError} after the function has returned. Let
 * the errors of reads leave the function, so that {@link Client.transact} can run it again.
 */
export class Transaction {
  /** The written keys, in the order of their first writes. */
  private readonly written = new Set<KeyState>();
  private readonly appends: v1.CommitRequest.IKeyWrite[] = [];
  private readonly scanned = new Map<string, ScannedRows>();
  private readonly conditions: v1.CommitRequest.IKeyCondition[] = [];
  private readonly fences: v1.CommitRequest.IFence[] = [];
  private readonly plainReads = new ReadSet();
  /** The keys that the function has read through this handle, and those with a condition. */
  private readonly checkedKeys = new ReadSet();

  private writeCount = 0;
  /** Inner calls that are running, or have failed after a write. A commit would apply a part of them. */
  private incompleteCalls = 0;
  private readonly reads = new AwaitedReads();
  private deletesRange = false;
  private hasEnded = false;

  /** @internal */
  constructor(
    private readonly attempt: Attempt,
    private readonly call: OuterCall,
  ) {}

  /**
   * Returns the row of a key, or undefined if it has no value. The commit checks that the key is unchanged.
   * @throws {@link DecodeError} if the codec rejects the value, and the errors of {@link Client.transact}.
   */
  get<V>(keyspace: Keyspace<V>, key: Key): Promise<Row<V> | undefined> {
    return this.reads.track(this.readKeys(keyspace, [key]).then(([row]) => row));
  }

  /**
   * Reads several keys in one request.
   * @throws The errors of {@link get}.
   */
  getMany<V>(keyspace: Keyspace<V>, keys: readonly Key[]): Promise<(Row<V> | undefined)[]> {
    return this.reads.track(this.readKeys(keyspace, keys));
  }

  private async readKeys<V>(keyspace: Keyspace<V>, keys: readonly Key[]): Promise<(Row<V> | undefined)[]> {
    const name = this.use(keyspace);
    check.list(keys, 'the keys of getMany');
    const states = [...keys].map((key) => this.state(keyspace, key));

    const stored = states.filter(dependsOnStored);
    for (const { key } of stored) this.checkedKeys.addKey(name, key);
    noteKeys(
      name,
      stored.map(({ key }) => key),
      this.plainReads,
    );
    await this.attempt.observe(stored);
    return states.map((state) => {
      const value = overlay(state, state.observed?.value);
      return value && copiedRow(keyspace, state.key, value);
    });
  }

  /**
   * Returns the rows of a range. The commit checks that no key of the range was written, created or deleted. If `limit`
   * ends the read, the check ends at the last row. A prefix with a whole partition key needs only one group.
   * @throws The errors of {@link get}. This call or the commit throws an {@link InvalidError} above 16 ranges or 10,000
   * rows in all. Keys that an earlier scan has covered count towards no limit.
   * @example const open = await t.scan(shop, { prefix: ['open', partition(customer)], limit: 3 });
   */
  scan<V>(keyspace: Keyspace<V>, options: RangeOptions = NO_OPTIONS): Promise<Row<V>[]> {
    return this.reads.track(this.readRange(keyspace, options));
  }

  private async readRange<V>(keyspace: Keyspace<V>, options: RangeOptions): Promise<Row<V>[]> {
    const name = this.use(keyspace);
    checkOptions('scan of a transaction', options, RANGE);
    const { limit = Infinity, reverse } = options;
    const scan = new RangeScan(this.scannedRows(name), { keyspace: name, ...option.rangeToWire(options), reverse });
    if (limit === 0) return [];

    for (;;) {
      const rows: Row<V>[] = [];
      const states = this.knownKeys(name, scan.known);
      for (const state of reverse ? states.reverse() : states) {
        const value = rows.length < limit && overlay(state, scan.scanned.rows.get(toBinary(state.key)));
        if (value) rows.push(copiedRow(keyspace, state.key, value));
      }
      if (!scan.unread || rows.length === limit) {
        this.cover(name, rows.length === limit ? spanThrough(scan.span, rows.at(-1)!.key, reverse) : scan.span);
        return rows;
      }

      // Each buffered delete can remove a row of the response.
      const part = scan.unread;
      const needed = limit - rows.length + this.knownKeys(name, part).filter(isDeleted).length;
      scan.add(part, needed, await this.attempt.readPart(scan, part, needed));
    }
  }

  /**
   * Deletes the keys of a range at the commit, and returns their number. It reads the keys like {@link scan}, so the
   * range is then empty.
   * @throws The errors of {@link scan}. An {@link InvalidError} without a prefix or bound, for an empty one, and above
   * the transaction's limit of 1,024 keys.
   */
  deleteRange<V>(keyspace: Keyspace<V>, range: option.KeyRange): Promise<number> {
    this.deletesRange = true;
    return this.reads.track(this.deleteRows(keyspace, range));
  }

  private async deleteRows<V>(keyspace: Keyspace<V>, range: option.KeyRange): Promise<number> {
    const name = this.use(keyspace);
    checkOptions('deleteRange of a transaction', range, check.RANGE);
    const bounds = Object.values<Key | undefined>({ ...range });
    if (bounds.length === 0 || bounds.some((bound) => copyKey(bound ?? '').length === 0)) {
      throw wire.invalid('the range has no prefix or bound, or an empty one; nothing was deleted; limit the range');
    }

    // Only the bound of an increment needs a value. Each delete must hide its row before another scan can see it.
    const keysOnly = ![...this.written].some(hasBound);
    const scan = new RangeScan(this.scannedRows(name), { keyspace: name, ...option.rangeToWire(range), keysOnly });
    this.cover(name, scan.span);
    for (let deleted = 0; ;) {
      const remaining = this.knownKeys(name, scan.span).filter((state) => !isDeleted(state));
      for (const { key } of remaining) this.write(keyspace, key, {});
      deleted += remaining.length;

      if (this.written.size > KEYS_MAX) {
        const reason = `the transaction deletes a range and has more than ${KEYS_MAX} keys; nothing was applied`;
        this.attempt.failure ??= wire.invalid(
          `${reason}; narrow the range, or use the plain range delete, which is not atomic`,
        );
        throw this.attempt.failure;
      }
      const part = scan.unread;
      if (!part) return deleted;
      scan.add(part, KEYS_MAX + 1, await this.attempt.readPart(scan, part, KEYS_MAX + 1));
      // The attempt has failed for a forgotten `await`. A rejection without a handler would also end the process.
      if (this.hasEnded) return deleted;

      const put = this.knownKeys(name, scan.span).find((state) => state.steps.length > 0 && !isDeleted(state));
      if (put) {
        const reason = `the transaction wrote ${showKey(put.key)} during a range delete that covers it`;
        throw (this.attempt.failure ??= wire.invalid(`${reason}; nothing was applied; await the range delete first`));
      }
    }
  }

  /**
   * Sets the value of a key at the commit. Without `ttlMs` or `keepExpiry`, the value never expires, even if the key had
   * an expiry. `keepExpiry` follows the transaction's earlier writes. For a condition, use `require`.
   * @throws The error of the codec's `encode`.
   */
  put<V>(keyspace: Keyspace<V>, key: Key, value: Input<NoInfer<V>>, options: option.ExpiryOptions = NO_OPTIONS): void {
    this.use(keyspace);
    checkOptions('put of a transaction', options, option.EXPIRY);
    const encoded = Buffer.from(encodeValue<V>(keyspace.codec, value));
    this.write(keyspace, key, { value: encoded, ...option.expiryToWire(options) });
  }

  /**
   * Deletes a key at the commit. For a condition, use `require`.
   * @throws Only the errors of every method.
   */
  delete<V>(keyspace: Keyspace<V>, key: Key): void {
    if (arguments.length > 2) throw new TypeError('delete of a transaction has one key and no options; see `require`');
    this.write(keyspace, key, {});
  }

  /**
   * Adds to a counter at the commit. It needs no read, so concurrent increments do not invalidate each other.
   * @throws Only the errors of every method. The commit checks `atLeast` and `atMost`.
   * @example t.increment(shop, ['stock', 'tea'], -1, { atLeast: 0 });
   */
  increment<V>(
    keyspace: Keyspace<V>,
    key: Key,
    by: number | bigint = 1,
    options: option.IncrementOptions = NO_OPTIONS,
  ): void {
    this.use(keyspace);
    check.integer(by, 'the amount in increment(keyspace, key, by, options)');
    checkOptions('increment of a transaction', options, option.BUFFERED_INCREMENT);
    const { ttlMs, atLeast, atMost } = options;
    this.write(keyspace, key, { by: BigInt(by), ttlMs: option.ttlToWire(ttlMs), atLeast, atMost });
  }

  /**
   * Appends a value at the commit, like {@link Keyspace.append}. The transaction's own reads do not see it. All appends
   * of a transaction need the same keyspace and partition key.
   * @throws The error of the codec's `encode`. The commit checks the prefix.
   */
  append<V>(
    keyspace: Keyspace<V>,
    prefix: Key,
    value: Input<NoInfer<V>>,
    options: option.AppendOptions = NO_OPTIONS,
  ): void {
    const name = this.use(keyspace);
    checkOptions('append of a transaction', options, { ttlMs: check.duration });
    this.appends.push({ keyspace: name, write: option.appendToWire<V>(keyspace.codec, prefix, value, options) });
    this.writeCount++;
  }

  /**
   * The keys of the appends, in order. They exist after the commit, so let the function return `t`.
   * @throws {@link InvalidError} if the transaction has appends, and is not known to have committed.
   * @example
   * const { appendedKeys } = await db.transact((t) => {
   *   t.append(chat, ['posts', partition(room)], 'hello');
   *   return t;
   * });
   */
  get appendedKeys(): Buffer[] {
    const keys = this.attempt.appendedKeys;
    if (keys.length === this.appends.length) return keys;
    throw wire.invalid('appends have no keys before their commit; read appendedKeys after transact has returned `t`');
  }

  /**
   * Commits only if the condition holds before the transaction's writes.
   * @throws Only the errors of every method. The commit checks the condition.
   */
  require<V>(keyspace: Keyspace<V>, key: Key, must: option.Condition<NoInfer<V>>): void {
    const name = this.use(keyspace);
    const condition = option.conditionToWire<V>(keyspace.codec, must);
    const encoded = copyKey(key);
    this.conditions.push({ keyspace: name, key: encoded, condition });
    this.checkedKeys.addKey(name, encoded);
  }

  /**
   * Commits only while the lock is held. The commit then precedes every action of the next holder.
   * @throws Only the errors of every method. The commit checks the lock.
   */
  fence<V>(lock: Lock<V>): void {
    if (!(lock instanceof Lock)) throw check.wrongType('the argument of fence', 'an acquired lock', lock);
    this.fences.push({ keyspace: this.use(lock), name: lock.key, token: wire.toLong(lock.token) });
  }

  /** @internal */
  get isReadOnly(): boolean {
    return this.writeCount + this.conditions.length + this.fences.length === 0;
  }

  /**
   * Runs `work` as a part of this transaction, so that a function can take either a {@link Client} or `t`. Its result
   * means no commit. Concurrent calls run one at a time, because two that read and write one key would lose an update.
   * @throws The error of `work`. If `work` has written, nothing commits, even if the caller catches the error.
   * @example const charge = (db: Client | Transaction) => db.transact((t) => t.increment(accounts, 'alice', -1));
   */
  async transact<T>(work: (t: Transaction) => T | Promise<T>): Promise<T> {
    check.callback(work, 'the first argument of transact');
    if (arguments.length > 1) throw new TypeError('transact of a transaction has no options; the outer call has them');
    this.checkRunning();

    this.incompleteCalls++;
    const run = async () => {
      const writesBefore = this.writeCount;
      const result = await this.enter(work).catch((error) => {
        if (this.writeCount === writesBefore) this.incompleteCalls--;
        throw error;
      });
      this.incompleteCalls--;
      return result;
    };

    const outer = enclosing().find(({ plainReads }) => plainReads === this.plainReads);
    const call = outer?.lastInnerCall?.then(run) ?? run();
    if (outer) outer.lastInnerCall = call.catch(() => {});
    return call;
  }

  /** @internal Runs the function and commits. */
  async run<T>(work: Work<T>): Promise<T> {
    let result: T;
    let writes: v1.CommitRequest.IKeyWrite[];
    try {
      result = await this.enter(work).finally(() => (this.hasEnded = true));
      if (this.incompleteCalls > 0) {
        throw wire.invalid('an inner transaction is still running, or failed after a write; await it without a catch');
      }
      if (this.writeCount > 0 || this.deletesRange) this.reads.checkAwaited();
      this.attempt.failure ??= this.findLostUpdate();

      // The client checks the bounds and expiries of increments that a put or delete has replaced.
      await this.attempt.observe(
        [...this.written].filter((state) => dependsOnStored(state) && !state.steps.every(isIncrement)),
      );
      writes = [...this.written].map((state) => ({ keyspace: state.keyspace, write: combineSteps(state) }));
      // The first write names the home group, which must be that of the appends.
      writes = [...this.appends, ...writes];
    } catch (error) {
      // Reads from different moments can have caused the error. It counts only if they were consistent.
      const failure = await this.attempt.commit([], []).catch((failure) => failure);
      throw canRestart(failure) ? failure : error;
    }

    await this.attempt.commit(writes, this.conditions, this.fences);
    return result;
  }

  private async enter<T>(work: Work<T>): Promise<T> {
    return runInScope({ core: this.attempt.core, call: this.call, plainReads: this.plainReads }, () => work(this));
  }

  /** Returns an error if a write can rest on a read that the commit does not check. */
  private findLostUpdate(): InvalidError | undefined {
    for (const state of this.written) {
      const { keyspace, key } = state;
      if (!this.plainReads.has(keyspace, key) || this.checkedKeys.has(keyspace, key) || hasBound(state)) continue;

      const reason = `the transaction writes ${showKey(key)} in '${keyspace}', which its function has read outside it`;
      const advice = 'read it with t.get(keyspace, key) or t.scan, or use outsideTransaction(() => ...)';
      return wire.invalid(`${reason}, so a concurrent update could be lost; nothing was applied; ${advice}`);
    }
    return undefined;
  }

  private cover(keyspace: string, span: Span): void {
    this.checkedKeys.addRange(keyspace, { span });
    noteRange(keyspace, { span }, this.plainReads);
  }

  private checkRunning(): void {
    if (this.hasEnded) throw wire.invalid('the function of the transaction has returned; await every call inside it');
  }

  /** Adds a keyspace to those whose sessions receive the receipts, and returns its name. */
  private use(handle: { requests: Requests }): string {
    const requests = handle?.requests;
    if (!requests) throw check.wrongType('the first argument', 'a keyspace handle, as in t.get(keyspace, key)', handle);
    if (requests.core !== this.attempt.core)
      throw new TypeError('the handle must belong to the client of the transaction');
    this.checkRunning();
    this.attempt.keyspaces.add(requests);
    return requests.keyspace;
  }

  private state(handle: { requests: Requests }, key: Key): KeyState {
    return this.attempt.state(this.use(handle), copyKey(key));
  }

  private write(keyspace: { requests: Requests }, key: Key, step: Step): void {
    const state = this.state(keyspace, key);
    const needsEarlier = isIncrement(step) || step.keepExpiry || hasBound(state);
    state.steps = needsEarlier ? [...state.steps, step] : [step];
    this.written.add(state);
    this.writeCount++;
  }

  private scannedRows(keyspace: string): ScannedRows {
    if (!this.scanned.has(keyspace)) this.scanned.set(keyspace, new ScannedRows());
    return this.scanned.get(keyspace)!;
  }

  /** The keys of a range that a scan has found, or that the transaction has written, in ascending order. */
  private knownKeys(keyspace: string, span: Span): KeyState[] {
    const written = [...this.written].filter((state) => state.keyspace === keyspace).map(({ key }) => toBinary(key));
    const keys = [...new Set([...this.scannedRows(keyspace).rows.keys(), ...written])];
    const stateOf = (key: string) =>
      this.attempt.keys.get(`${keyspace}\0${key}`) ?? { keyspace, key: fromBinary(key), steps: [] };
    return keys
      .filter((key) => contains(span, key))
      .sort()
      .map(stateOf);
  }
}

/** Runs attempts of `work` until one commits. */
export async function transact<T>(core: Core, work: Work<T>, options: CallOptions) {
  if (enclosing().some((scope) => scope.core === core)) {
    const reason = "a transaction's function, or a callback that it has started, begins another transaction";
    const advice = 'join with t.transact(...), or commit separately with outsideTransaction(() => ...)';
    throw wire.invalid(`${reason}; nothing was applied; ${advice}`);
  }

  const call = { hasReturned: false };
  try {
    return await runAttempts(core, work, options, call);
  } finally {
    call.hasReturned = true;
  }
}

async function runAttempts<T>(core: Core, work: Work<T>, options: CallOptions, call: OuterCall): Promise<T> {
  const history = new History();
  const lookUp = core.deadline(options);
  const deadline = beforeLookUp(lookUp);

  let aborted: { reader: Reader; isReadOnly: boolean } | undefined;
  let firstAttempt: v1.ITransactionId | undefined;
  for (let count = 1; ; count++) {
    history.transactionAttempt = count;
    const id = (await core.clientId(deadline)).beginTransaction();
    const takesLocks = isStarving(count - 1, history.begunAt);
    const reader = new Reader(core, { id, firstAttempt }, deadline, takesLocks, history);
    const transaction = new Transaction(new Attempt(core, reader, { deadline, lookUp, options }), call);
    if (aborted && (takesLocks || aborted.isReadOnly)) await reader.prefetch(aborted.reader, aborted.isReadOnly);

    try {
      return await transaction.run(work).finally(() => reader.release());
    } catch (cause) {
      if (!canRestart(cause)) throw cause;

      // Older transactions win conflicts, so every attempt keeps the age of the first one.
      firstAttempt ??= id;
      aborted = { reader, isReadOnly: transaction.isReadOnly };

      await deadline.sleep(backoffMs(count));
      if (deadline.signal?.aborted) throw deadline.error();
      if (!deadline.isOver) continue;

      const reason = `gave up after ${count} attempts (${reasonOf(cause as Error)})`;
      const message = `${reason}; the transaction was not applied; retry with a longer timeout`;
      throw new TransactionAbortedError('ABORTED', message, { cause });
    }
  }
}

// One attempt of a transaction: its reads, and the writes that it buffers until the commit.

import type { Core } from './core.js';
import type { Deadline } from './deadline.js';
import { ConditionFailedError, invalid, InvalidError } from './errors.js';
import type { IncrementOptions, Keyspace, Row } from './keyspace.js';
import type { Lock } from './lease.js';
import {
  bufferOf,
  type Bytes,
  type Condition,
  conditionToWire,
  type KeyRange,
  rangeToWire,
  toBinary,
  toBuffer,
  toLong,
  toUnsigned,
  v1,
  type Value,
  valueOf,
} from './wire.js';

const RANGE_MAX_ROWS = 1024;

export interface RangeOptions extends KeyRange {
  /** It must contain a whole partition key, such as `order/{1001}/`. */
  prefix: Bytes;
  /** Maximum number of rows, at most 1,024. Without it, a range with more rows is an error. */
  limit?: number;
  reverse?: boolean;
}

interface Increment {
  by: bigint;
  ttlMs: number;
  atLeast: bigint | undefined;
}

/** What a transaction knows about one key. */
interface KeyState {
  keyspace: string;
  key: Buffer;
  observed?: v1.Observed;
  /** The increments before the first put or delete. They apply to the stored value. */
  increments: Increment[];
  /** The key's new state, after a put or delete. A delete has no value. */
  replacement?: { value?: Buffer; ttlMs?: number };
}

/** Adds increments to a value, like a group does. With `checksBounds`, a result below a bound is an error. */
function incremented(
  { keyspace, key }: KeyState,
  value: Uint8Array | undefined,
  all: Increment[],
  checksBounds: boolean,
) {
  const text = value ? `${bufferOf(value)}` : '0';
  const fail = (why: string) => new InvalidError('NOT_INCREMENTED', `'${key}' ${why}; the transaction was not applied`);
  if (!/^-?\d{1,19}$/.test(text)) throw fail('is not a counter');
  let counter = BigInt(text);
  for (const { by, atLeast } of all) {
    counter += by;
    if (BigInt.asIntN(64, counter) !== counter) throw fail('would overflow');
    if (checksBounds && counter < (atLeast ?? counter)) throw new ConditionFailedError(keyspace, key);
  }
  return Buffer.from(`${counter}`);
}

/** Combines two increments. The bound holds exactly if both of theirs hold. */
function combined(first: Increment, second: Increment): Increment {
  const carried = first.atLeast === undefined ? undefined : first.atLeast + second.by;
  const atLeast = carried === undefined || carried < (second.atLeast ?? carried) ? second.atLeast : carried;
  return { by: first.by + second.by, ttlMs: first.ttlMs, atLeast };
}

/** The value that the transaction sees. A value that it has written has no version and no expiry yet. */
function overlay(state: KeyState, found: v1.Value | undefined): Value | undefined {
  const stored = found ? valueOf(found) : undefined;
  if (!state.replacement && state.increments.length === 0) return stored;
  const value = state.replacement
    ? state.replacement.value
    : incremented(state, stored?.value, state.increments, false);
  return value && { value, version: 0n, expiresAtMs: 0 };
}

function contains({ prefix, start = '', end = '' }: RangeOptions, key: Buffer): boolean {
  const name = toBinary(key);
  return name.startsWith(toBinary(prefix)) && name >= toBinary(start) && (end.length === 0 || name < toBinary(end));
}

/** The handle that the function of a transaction receives. Reads see the transaction's own writes. */
export class Transaction {
  /** @internal */
  readonly keyspaces = new Set<Keyspace>();
  /** @internal The first error of a call. The function may have ignored it, but the attempt must not commit. */
  failure?: unknown;
  /** @internal */
  isFinished = false;
  private readonly keys = new Map<string, KeyState>();
  /** The written keys, in the order of their first writes. */
  private readonly written = new Set<KeyState>();
  private readonly ranges: v1.CommitRequest.ICheckedRange[] = [];
  private readonly conditions: v1.CommitRequest.IKeyCondition[] = [];

  /** @internal */
  constructor(
    private readonly core: Core,
    private readonly id: v1.ITransactionId,
    private readonly deadline: Deadline,
  ) {}

  /** Returns the value of a key. The commit checks that the key is unchanged. */
  async get(keyspace: Keyspace, key: Bytes): Promise<Value | undefined> {
    return (await this.getMany(keyspace, [key]))[0];
  }

  /** Reads several keys in one request. */
  async getMany(keyspace: Keyspace, keys: readonly Bytes[]): Promise<(Value | undefined)[]> {
    const states = keys.map((key) => this.state(keyspace, key));
    await this.observe(states.filter((state) => !state.replacement));
    return states.map((state) => overlay(state, state.observed?.value));
  }

  /**
   * Returns the rows of a range within one partition key. The commit checks that no key of the range was written,
   * created or deleted. If `limit` ends the read, the check ends at the last row.
   * @example const open = await t.scan(shop, { prefix: `open/{${customer}}/`, limit: 3 });
   */
  async scan(keyspace: Keyspace, options: RangeOptions): Promise<Row[]> {
    const { limit = Infinity, reverse } = options;
    this.use(keyspace);
    if (limit === 0) return [];
    const inRange = [...this.written].filter(
      (state) => state.keyspace === keyspace.name && contains(options, state.key),
    );
    // Copies, because a write during the read would invalidate the number of rows to request.
    const own = inRange.map((state) => ({ ...state }));
    const needed = limit + own.filter(({ replacement }) => replacement && !replacement.value).length;
    const range = {
      keyspace: keyspace.name,
      ...rangeToWire(options),
      reverse,
      limit: needed > RANGE_MAX_ROWS ? 0 : toUnsigned(needed),
    };
    const stored = (await this.read({ ranges: [range] })).ranges[0]!;
    this.ranges.push({ keyspace: keyspace.name, check: stored.check });
    const found = new Map(stored.rows.map(({ key, value }) => [toBinary(key), value]));
    const rows = new Map<string, Value | undefined>([...found].map(([name, value]) => [name, valueOf(value)]));
    for (const state of own) rows.set(toBinary(state.key), overlay(state, found.get(toBinary(state.key))));
    // If the limit ended the read, at least `limit` rows lie before any buffered write beyond the checked range.
    const visible = [...rows].flatMap(([name, value]) =>
      value ? [{ key: Buffer.from(name, 'latin1'), ...value }] : [],
    );
    return visible.sort((a, b) => (reverse ? -1 : 1) * a.key.compare(b.key)).slice(0, limit);
  }

  /** Sets the value of a key at the commit. `ttlMs` is its time to live in milliseconds. */
  put(keyspace: Keyspace, key: Bytes, value: Bytes, options?: { ttlMs?: number }): void {
    const replacement = { value: toBuffer(value), ttlMs: toUnsigned(options?.ttlMs) };
    this.write(keyspace, key).replacement = replacement;
  }

  /** Deletes a key at the commit. */
  delete(keyspace: Keyspace, key: Bytes): void {
    this.write(keyspace, key).replacement = {};
  }

  /**
   * Adds to a counter at the commit. It needs no read, so concurrent increments do not invalidate each other.
   * @example t.increment(shop, 'stock/tea', -1, { atLeast: 0 });
   */
  increment(keyspace: Keyspace, key: Bytes, by: number | bigint = 1, options?: IncrementOptions): void {
    const atLeast = options?.atLeast === undefined ? undefined : BigInt(options.atLeast);
    const increment = { by: BigInt(by), ttlMs: toUnsigned(options?.ttlMs), atLeast };
    const state = this.write(keyspace, key);
    if (!state.replacement) return void (state.increments = [...state.increments, increment]);
    const { value, ttlMs } = state.replacement;
    state.replacement = { value: incremented(state, value, [increment], true), ttlMs: value ? ttlMs : increment.ttlMs };
  }

  /** Commits only if the condition holds before the transaction's writes. Otherwise `transact` throws. */
  require(keyspace: Keyspace, key: Bytes, condition: Condition): void {
    this.use(keyspace);
    this.conditions.push({ keyspace: keyspace.name, key: toBuffer(key), condition: conditionToWire(condition) });
  }

  /** Commits only while the lock is held. The commit then precedes every action of the next holder. */
  fence(lock: Lock): void {
    this.require(lock.keyspace, lock.key, { version: lock.token });
  }

  /** @internal The request that checks the reads and changes nothing. */
  validation() {
    const reads = [...this.keys.values()].flatMap(({ keyspace, key, observed }) =>
      observed ? [{ keyspace, key, version: observed.version, exists: Boolean(observed.value) }] : [],
    );
    return { id: this.id, reads, ranges: [...this.ranges] };
  }

  /** @internal */
  async commitRequest() {
    // A commit has one write per key. The client therefore checks the bounds of increments that a write has replaced.
    const isBounded = (state: KeyState) => state.increments.some(({ atLeast }) => atLeast !== undefined);
    const replaced = [...this.written].filter((state) => state.replacement && isBounded(state));
    await this.observe(replaced);
    for (const state of replaced) incremented(state, state.observed?.value?.value, state.increments, true);
    const writes = [...this.written].map(({ keyspace, key, replacement, increments }) => {
      if (replacement) return { keyspace, write: replacement.value ? { key, put: replacement } : { key, delete: {} } };
      const { by, ttlMs, atLeast } = increments.reduce(combined);
      const increment = { by: toLong(by), ttlMs, atLeast: atLeast === undefined ? null : toLong(atLeast) };
      return { keyspace, write: { key, increment } };
    });
    return { ...this.validation(), conditions: this.conditions, writes };
  }

  private use(keyspace: Keyspace): void {
    if (this.isFinished) throw invalid('the function of the transaction has returned; await every call inside it');
    this.keyspaces.add(keyspace);
  }

  private state(keyspace: Keyspace, key: Bytes): KeyState {
    this.use(keyspace);
    const name = `${keyspace.name}\0${toBinary(key)}`;
    if (!this.keys.has(name)) this.keys.set(name, { keyspace: keyspace.name, key: toBuffer(key), increments: [] });
    return this.keys.get(name)!;
  }

  private write(keyspace: Keyspace, key: Bytes): KeyState {
    const state = this.state(keyspace, key);
    this.written.add(state);
    return state;
  }

  /** Reads the keys that were not read yet. Of two concurrent reads of a key, the first response counts. */
  private async observe(states: KeyState[]): Promise<void> {
    const keys = [...new Set(states.filter((state) => !state.observed))];
    if (keys.length === 0) return;
    const { observed } = await this.read({ keys });
    keys.forEach((state, index) => (state.observed ??= observed[index]));
  }

  private async read(request: v1.ITransactionReadRequest): Promise<v1.TransactionReadResponse> {
    const [call, { deadline }] = [{ read: { id: this.id, ...request } }, this];
    try {
      const response = (await this.core.call((router) => router.transactions.send(call, deadline), deadline)).read!;
      this.observeReceipts(response.receipts);
      return response;
    } catch (error) {
      this.failure ??= error;
      throw error;
    }
  }

  /** @internal A receipt does not name its keyspace. Routers ignore the positions of other keyspaces' groups. */
  observeReceipts(receipts: v1.Receipt[]): void {
    for (const { requests } of this.keyspaces) for (const receipt of receipts) requests.session.observe(receipt);
  }
}

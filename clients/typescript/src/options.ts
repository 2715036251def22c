// The options of the calls on keys, their checks, and their conversion to the wire.

import * as check from './arguments.js';
import type { CallOptions } from './core.js';
import { copyKey, type Key, showKey } from './keys.js';
import { type Codec, encodeValue, type Input, KeyVersion } from './values.js';
import type { WatchOptions } from './watch.js';
import { invalid, type Level, toLong, type v1 } from './wire.js';

/** Options of reads. */
export interface ReadOptions extends CallOptions {
  /** Default: the level of the keyspace. */
  level?: Level;
  /** Weaker levels for when `level` cannot arrive in time, best first. The receipt names the achieved one. */
  accept?: Level[];
  /** With `accept`: the read gets the strongest level that can arrive in this time. Default: the timeout. */
  withinMs?: number;
}

/** Options of `getMany`, `scan` and `count`. */
export interface BatchOptions extends ReadOptions {
  /** Accepts parts of transactions. The read then needs no snapshot, and never fails with `NOT_WHOLE`. */
  allowTorn?: boolean;
}

/**
 * What must hold for a key: it has no value, it has any value, or it has this version or this value. A version can be a
 * decimal string, as in JSON. Values are compared by their encoded bytes.
 */
export type Condition<V = Buffer> = 'absent' | 'exists' | { version: bigint | string } | { value: Input<V> };

export interface DeleteOptions<V = Buffer> extends CallOptions {
  /** Throws a `ConditionFailedError` instead of writing, unless this holds. Not in leaderless keyspaces. */
  if?: Condition<V>;
  /**
   * Leaderless: replaces only the values that this context covers. By default, a put replaces those that the client has
   * read, and a delete reads the key first.
   */
  context?: Uint8Array;
  /** Leaderless: replaces nothing, so that a put adds a sibling. */
  blind?: boolean;
}

/** Options of `update`. */
export interface WriteOptions extends CallOptions {
  /** Time to live in milliseconds. Default: the key keeps its expiry. */
  ttlMs?: number;
}

/** Without these options, the value of a put never expires, even if the key had an expiry. Set at most one. */
export interface ExpiryOptions {
  /** Time to live in milliseconds. */
  ttlMs?: number;
  /**
   * Takes over the expiry of the value that the put replaces. If the key has no value, the new one never expires, which
   * the condition `'exists'` prevents. In a leaderless keyspace, use `update` instead.
   */
  keepExpiry?: boolean;
}

export interface PutOptions<V = Buffer> extends DeleteOptions<V>, ExpiryOptions {}

export interface PutManyOptions<V = Buffer> extends ExpiryOptions, CallOptions {
  /** Gives some or all keys a condition of their own. One that does not hold fails only its write. */
  conditions?: Iterable<readonly [Key, Condition<V>]>;
}

export interface IncrementOptions {
  /** Time to live in milliseconds, if the increment creates the key. */
  ttlMs?: number;
  /** Throws a `ConditionFailedError` instead of writing if the result would be lower. */
  atLeast?: number | bigint;
  /** Throws a `ConditionFailedError` instead of writing if the result would be higher. */
  atMost?: number | bigint;
}

export interface AppendOptions {
  /** Time to live in milliseconds. Default: the value never expires. */
  ttlMs?: number;
}

export interface FollowOptions extends Pick<WatchOptions, 'timeoutMs' | 'signal'> {
  /** Starts after this key. Null is the start of the feed. */
  after?: Key | null;
}

/**
 * The keys that have the prefix, from `start` up to but not including `end`. Each field narrows the range. The bounds
 * are whole keys, and a call rejects one outside the prefix.
 */
export interface KeyRange {
  prefix?: Key;
  start?: Key;
  end?: Key;
}

/** A range that a read can continue. */
export interface ReadRange extends KeyRange {
  /** Continues after this key, in the direction of the scan. It never widens the range. Null is the first page. */
  after?: Key | null;
}

export interface ScanOptions extends ReadRange, BatchOptions {
  /** Maximum number of keys. */
  limit?: number;
  reverse?: boolean;
  /** Reads no values. The `value` of each row is undefined. */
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

const { CALL, converted, duration, flag, RANGE, READ_RANGE } = check;
const context = check.is('the context that `siblings` returned', ArrayBuffer.isView);
const accept = check.is("an array of levels, such as ['eventual']", Array.isArray);

export const READ = { level: converted, accept, withinMs: duration, ...CALL };
export const BATCH = { allowTorn: flag, ...READ };
export const WRITE = { ttlMs: duration, ...CALL };
export const DELETE = { if: converted, context, blind: flag, ...CALL };
export const EXPIRY = { ttlMs: duration, keepExpiry: flag };
export const PUT = { ...EXPIRY, ...DELETE };
export const PUT_MANY = { ...EXPIRY, conditions: converted, ...CALL };
export const BUFFERED_INCREMENT = { ttlMs: duration, atLeast: check.integer, atMost: check.integer };
export const INCREMENT = { ...BUFFERED_INCREMENT, ...CALL };
export const FOLLOW = { after: converted, timeoutMs: check.timeout, signal: check.signal };
export const COUNT = { ...READ_RANGE, ...BATCH };
export const SCAN = { ...READ_RANGE, limit: check.count, reverse: flag, keysOnly: flag, ...BATCH };
export const DELETE_PREFIX = { onProgress: check.callback, ...CALL };
export const DELETE_RANGE = { ...RANGE, all: flag, ...DELETE_PREFIX };

/** 0 means no time to live. */
export const ttlToWire = (ttlMs = 0): number => Math.ceil(ttlMs);

export function expiryToWire({ ttlMs, keepExpiry }: ExpiryOptions) {
  if (keepExpiry && ttlMs) throw invalid('keepExpiry contradicts ttlMs; nothing was written; set only one of them');
  return { ttlMs: ttlToWire(ttlMs), keepExpiry };
}

export function levelToWire(level: Level): v1.IConsistency {
  if (level === 'linearizable' || level === 'session' || level === 'eventual') return { [level]: {} };
  if (!check.isObject(level) || `${Object.keys(level)}` !== 'boundedMs') {
    throw new TypeError("a level must be 'linearizable', 'session', 'eventual' or { boundedMs }");
  }

  check.count(level.boundedMs, 'boundedMs');
  return { boundedMs: level.boundedMs };
}

export function conditionToWire<V>(codec: Codec<V>, condition: Condition<V>): v1.ICondition {
  if (condition === 'absent' || condition === 'exists') return { [condition]: {} };
  if (condition instanceof KeyVersion) return { version: toLong(condition.version) };
  if (!check.isObject(condition) || !['version', 'value'].includes(`${Object.keys(condition)}`)) {
    throw new TypeError("a condition must be 'absent', 'exists', { version } or { value }");
  }
  if ('value' in condition) return { value: encodeValue(codec, condition.value) };

  const isDecimal = typeof condition.version === 'string' && /^\d+$/.test(condition.version);
  const version = isDecimal ? BigInt(condition.version) : condition.version;
  check.integer(version, 'a version');
  return { version: toLong(version as bigint) };
}

export function incrementToWire(
  by: number | bigint,
  { ttlMs, atLeast, atMost }: IncrementOptions,
): v1.Write.IIncrement {
  const boundToWire = (bound?: number | bigint) => (bound === undefined ? null : toLong(bound));
  return { by: toLong(by), ttlMs: ttlToWire(ttlMs), atLeast: boundToWire(atLeast), atMost: boundToWire(atMost) };
}

export function appendToWire<V>(codec: Codec<V>, prefix: Key, value: Input<V>, { ttlMs }: AppendOptions) {
  return { key: copyKey(prefix), append: { value: encodeValue(codec, value), ttlMs: ttlToWire(ttlMs) } };
}

const lower = (a: Buffer, b: Buffer) => (a.compare(b) < 0 ? a : b);
const higher = (a: Buffer, b: Buffer) => (a.compare(b) > 0 ? a : b);

/** The bounds of the result leave out the keys up to `after`. */
export function rangeToWire({ prefix = '', start = '', end = '', after, reverse }: ReadRange & { reverse?: boolean }) {
  const range = { prefix: copyKey(prefix), start: copyKey(start), end: copyKey(end) };
  const last = copyKey(after ?? '');
  if (last.length === 0) return range;
  if (last.indexOf(range.prefix) !== 0) {
    const outside = `after is ${showKey(last)}, which lies outside the prefix ${showKey(range.prefix)}`;
    throw invalid(`${outside}; nothing was read; pass the whole key of the last row`);
  }

  // A key beyond the range leaves it empty.
  const upToEnd = (bound: Buffer) => (range.end.length === 0 ? bound : lower(bound, range.end));
  if (reverse) return { ...range, end: upToEnd(higher(last, range.start)) };
  return { ...range, start: higher(upToEnd(Buffer.concat([last, Buffer.of(0)])), range.start) };
}

/** An empty or undefined bound limits nothing. A missing variable would thus widen a range delete. */
export function checkBounds(range: KeyRange): void {
  for (const name of ['prefix', 'start', 'end'] as const) {
    if (name in range && copyKey(range[name] ?? '').length === 0) {
      const advice = 'omit a bound that is not meant, and delete all keys with deleteRange({ all: true })';
      throw invalid(`the ${name} of a range delete is empty or undefined; nothing was deleted; ${advice}`);
    }
  }
}

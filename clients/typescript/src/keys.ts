// Keys, and the encoding of tuple keys that all packages share. clients/README.md describes it.

/// <reference lib="esnext.temporal" preserve="true" />

import { isUtf8 } from 'node:buffer';
import { isDate, isUint8Array } from 'node:util/types';
import { integer, wrongType } from './arguments.js';

/** Bytes. A string stands for its UTF-8 encoding. */
export type Bytes = string | Uint8Array;

/**
 * A part of a tuple. A `number` or `bigint` is a signed 64-bit integer, which is decoded as a `bigint` only if a
 * `number` cannot hold it. A time is rounded down to a microsecond. It is decoded as an instant, because a `Date` has
 * only milliseconds.
 */
export type KeyPart = Bytes | number | bigint | Float | boolean | Uuid | Date | Temporal.Instant;

/** A float in a tuple. */
export interface Float {
  readonly float: number;
}

/** A UUID in a tuple. It is decoded in lower case. */
export interface Uuid {
  readonly uuid: string;
}

/** The partition key of a tuple. */
export interface Partition {
  readonly partition: KeyPart;
}

/** A key of several parts. Tuples sort part by part, and a tuple is a prefix of exactly the tuples that extend it. */
export type Tuple = readonly (KeyPart | Partition)[];

/** A key, a prefix or a bound. */
export type Key = Bytes | Tuple;

/**
 * Marks one part of a tuple as its partition key. All keys with the same partition key are in one shard group.
 * @example await shop.put(['order', partition(customer), 7], order);
 */
export const partition = (part: KeyPart): Partition => ({ partition: part });

/**
 * Marks a number in a tuple as a float. All floats sort after all integers, so scores of 10 and 9.5 both need the mark.
 * @example await board.put(['rank', float(score), player], '');
 */
export const float = (value: number): Float => ({ float: value });

/**
 * Marks a string in a tuple as a UUID.
 * @example await users.put(['user', uuid(crypto.randomUUID())], user);
 */
export const uuid = (value: string): Uuid => ({ uuid: value });

// The functions below use strings with one character per byte.
const [BYTES, TEXT, INTEGER, FLOAT, BOOLEAN, UUID, TIME] = ['\x02', '\x03', '\x04', '\x05', '\x06', '\x07', '\x08'];
const INTEGER_OFFSET = 2n ** 63n;
const [SIGN, ALL_BITS] = [2n ** 63n, 2n ** 64n - 1n];
const UUID_TEXT = /^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$/i;
const ESCAPES: Record<string, string> = {
  '\0': '\x01\x01',
  '\x01': '\x01\x02',
  '{': '|\x01',
  '|': '|\x02',
  '}': '|\x03',
};
const UNESCAPES = Object.fromEntries(Object.entries(ESCAPES).map(([plain, escaped]) => [escaped, plain]));
const ENCODED_PART =
  /(\{?)(?:([\x02\x03])((?:[^\0\x01{|}]|\x01[\x01\x02]|\|[\x01-\x03])*)\0|([\x04\x05\x08][0-9a-f]{16}|\x060[01]|\x07[0-9a-f]{32}))(\}?)/y;
/** An escape, or a byte beyond ASCII. */
const NEEDS_DECODING = /[\x01|\x80-\xff]/;

const has = (part: unknown, field: string) => typeof part === 'object' && part !== null && field in part;
const isPartition = (part: unknown): part is Partition => has(part, 'partition');
const isFloat = (part: unknown): part is Float => has(part, 'float');
const isUuid = (part: unknown): part is Uuid => has(part, 'uuid');
const isInstant = (part: unknown): part is Temporal.Instant => has(part, 'epochNanoseconds');
/** Whether microseconds since 1970 lie within the years 1 to 9999. The time types of all packages can hold these. */
const isInTimeRange = (micros: bigint) => micros >= -62_135_596_800_000_000n && micros < 253_402_300_800_000_000n;
const toDigits = (bits: bigint) => bits.toString(16).padStart(16, '0');
const escape = (bytes: Buffer) => bytes.toString('latin1').replace(/[\0\x01{|}]/g, (byte) => ESCAPES[byte]!);

/** Returns a `Buffer` on the same memory. */
export const asBuffer = (bytes: Uint8Array): Buffer =>
  Buffer.isBuffer(bytes) ? bytes : Buffer.from(bytes.buffer, bytes.byteOffset, bytes.length);

/** UTF-8 has no encoding for half of a surrogate pair. Different strings would become the same bytes. */
export function encodeText(text: string, name = 'a key'): Buffer {
  if (!text.isWellFormed()) throw new RangeError(`${name} has half of a surrogate pair; use valid text, or bytes`);
  return Buffer.from(text);
}

function encodePart(part: KeyPart): string {
  if (typeof part === 'string') return `${TEXT}${escape(encodeText(part))}\0`;
  if (isUint8Array(part)) return `${BYTES}${escape(asBuffer(part))}\0`;
  if (typeof part === 'number' || typeof part === 'bigint') {
    integer(part, 'a number in a key without float()');
    return INTEGER + toDigits(BigInt(part) + INTEGER_OFFSET);
  }

  if (typeof part === 'boolean') return BOOLEAN + (part ? '01' : '00');
  if (isFloat(part)) return FLOAT + toDigits(orderedBits(part.float));
  if (isDate(part) || isInstant(part)) return TIME + toDigits(microsOf(part) + INTEGER_OFFSET);
  if (!isUuid(part)) {
    const kinds = 'a string, bytes, an integer, float(), a boolean, uuid(), a Date or a Temporal.Instant';
    throw wrongType('a part of a key', kinds, part);
  }
  if (typeof part.uuid !== 'string' || !UUID_TEXT.test(part.uuid)) {
    throw new TypeError('a UUID in a key must be a string in the form 0194b6a0-5c00-7000-8000-00000000002a');
  }
  return UUID + part.uuid.toLowerCase().replaceAll('-', '');
}

/** The bits of a negative float grow with its magnitude, so all of them are flipped. -0 counts as 0. */
function orderedBits(value: number): bigint {
  if (typeof value !== 'number' || Number.isNaN(value)) throw wrongType('a float in a key', 'a number', value);
  return new BigUint64Array(Float64Array.of(value || 0).buffer)[0]! ^ (value < 0 ? ALL_BITS : SIGN);
}

function microsOf(time: Date | Temporal.Instant): bigint {
  if (isDate(time) && Number.isNaN(time.getTime())) throw new RangeError('a Date in a key is invalid');
  const nanos = isDate(time) ? BigInt(time.getTime()) * 1_000_000n : time.epochNanoseconds;
  // The division rounds towards 0.
  const micros = (nanos < 0n ? nanos - 999n : nanos) / 1000n;
  if (!isInTimeRange(micros)) throw new RangeError('a time in a key must lie within the years 1 to 9999 of UTC');
  return micros;
}

/**
 * Returns the bytes of a key.
 * @throws `TypeError` or `RangeError` if the argument is no key, or has a part such as null, NaN or an unmarked float.
 */
export function encodeKey(key: Key): Buffer {
  if (typeof key === 'string') return encodeText(key);
  if (isUint8Array(key)) return asBuffer(key);
  if (!Array.isArray(key)) throw wrongType('a key', "a string, bytes or a tuple such as ['order', 7]", key);
  if (key.filter(isPartition).length > 1) throw new TypeError('a key has at most one partition key');

  let encoded = '';
  for (const part of key) encoded += isPartition(part) ? `{${encodePart(part.partition)}}` : encodePart(part);
  return Buffer.from(encoded, 'latin1');
}

function decodeInteger(digits: string): number | bigint {
  const value = (parseInt(digits.slice(0, 8), 16) - 2 ** 31) * 2 ** 32 + parseInt(digits.slice(8), 16);
  return Number.isSafeInteger(value) ? value : BigInt(`0x${digits}`) - INTEGER_OFFSET;
}

function decodeDigits(type: string, digits: string): KeyPart | undefined {
  if (type === INTEGER) return decodeInteger(digits);
  if (type === BOOLEAN) return digits === '01';
  if (type === UUID) return uuid(digits.replace(/(.{8})(.{4})(.{4})(.{4})/, '$1-$2-$3-$4-'));

  const ordered = BigInt(`0x${digits}`);
  if (type === TIME) {
    const micros = ordered - INTEGER_OFFSET;
    return isInTimeRange(micros) ? new Temporal.Instant(micros * 1000n) : undefined;
  }
  const value = new Float64Array(BigUint64Array.of(ordered ^ (ordered & SIGN ? SIGN : ALL_BITS)).buffer)[0]!;
  // -0 would encode as another key.
  return Number.isNaN(value) || Object.is(value, -0) ? undefined : float(value);
}

function decodePart(type: string | undefined, escaped: string, tagged: string | undefined): KeyPart | undefined {
  if (tagged) return decodeDigits(tagged[0]!, tagged.slice(1));
  if (type === TEXT && !NEEDS_DECODING.test(escaped)) return escaped;

  const plain = escaped.replace(/[\x01|]./g, (pair) => UNESCAPES[pair]!);
  const bytes = Buffer.from(plain, 'latin1');
  if (type === BYTES) return bytes;
  return isUtf8(bytes) ? bytes.toString() : undefined;
}

/** Returns the parts of a tuple key, or undefined if the key is no tuple. It throws nothing. */
export function decodeKey(key: Uint8Array): Tuple | undefined {
  const encoded = toBinary(key);
  const parts: (KeyPart | Partition)[] = [];
  let partitions = 0;

  // `matchAll` would copy the expression for each key.
  ENCODED_PART.lastIndex = 0;
  do {
    const found = ENCODED_PART.exec(encoded);
    if (!found) return undefined;
    const [, open, type, escaped = '', tagged, close] = found;
    const part = decodePart(type, escaped, tagged);
    if (part === undefined || Boolean(open) !== Boolean(close)) return undefined;
    if (open) partitions++;
    parts.push(open ? partition(part) : part);
  } while (ENCODED_PART.lastIndex < encoded.length);
  return partitions <= 1 ? parts : undefined;
}

function showPart(part: KeyPart | Partition): string {
  if (isPartition(part)) return `{${showPart(part.partition)}}`;
  if (isUint8Array(part)) return `0x${asBuffer(part).toString('hex')}`;
  if (typeof part === 'boolean') return `"${part}"::bool`;
  if (isFloat(part)) return `"${part.float}"::float`;
  if (isUuid(part)) return `"${part.uuid}"::uuid`;
  if (isInstant(part)) return `"${part}"::time`;
  return typeof part === 'string' ? JSON.stringify(part) : `${part}`;
}

/** Shows a key in a message. A tuple looks as in the output of the command `fulcrum`. */
export function showKey(key: Buffer): string {
  const parts = decodeKey(key);
  return parts ? `(${parts.map(showPart).join(', ')})` : `'${key}'`;
}

/** Returns a copy of the bytes of a key, because the caller can reuse its buffer while a call waits. */
export const copyKey = (key: Key): Buffer =>
  typeof key !== 'string' && isUint8Array(key) ? Buffer.from(key) : encodeKey(key);

/** Returns a string with one character per byte. Such strings are keys of maps, and sort like their bytes. */
export const toBinary = (key: Uint8Array): string => asBuffer(key).toString('latin1');

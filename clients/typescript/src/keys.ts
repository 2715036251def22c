// Keys, and the encoding of tuple keys that all packages share. clients/README.md describes it.

import { isUtf8 } from 'node:buffer';
import { isUint8Array } from 'node:util/types';
import { integer, wrongType } from './arguments.js';

/** Bytes. A string stands for its UTF-8 encoding. */
export type Bytes = string | Uint8Array;

/** Text, bytes or a signed 64-bit integer. A decoded integer is a `bigint` only if a `number` cannot hold it. */
export type KeyPart = Bytes | number | bigint;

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

// The functions below use strings with one character per byte.
const [BYTES, TEXT, INTEGER] = ['\x02', '\x03', '\x04'];
const INTEGER_OFFSET = 2n ** 63n;
const ESCAPES: Record<string, string> = {
  '\0': '\x01\x01',
  '\x01': '\x01\x02',
  '{': '|\x01',
  '|': '|\x02',
  '}': '|\x03',
};
const UNESCAPES = Object.fromEntries(Object.entries(ESCAPES).map(([plain, escaped]) => [escaped, plain]));
const ENCODED_PART = /(\{?)(?:([\x02\x03])((?:[^\0\x01{|}]|\x01[\x01\x02]|\|[\x01-\x03])*)\0|\x04([0-9a-f]{16}))(\}?)/y;
/** An escape, or a byte beyond ASCII. */
const NEEDS_DECODING = /[\x01|\x80-\xff]/;

const isPartition = (part: unknown): part is Partition =>
  typeof part === 'object' && part !== null && 'partition' in part;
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
  if (typeof part !== 'number' && typeof part !== 'bigint') {
    throw wrongType('a part of a key', 'a string, an integer or bytes', part);
  }

  integer(part, 'a number in a key');
  return `${INTEGER}${(BigInt(part) + INTEGER_OFFSET).toString(16).padStart(16, '0')}`;
}

/**
 * Returns the bytes of a key.
 * @throws `TypeError` or `RangeError` if the argument is no key, or has a part such as a float, a boolean or null.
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

function decodePart(type: string | undefined, escaped: string, digits: string | undefined): KeyPart | undefined {
  if (digits) return decodeInteger(digits);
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
    const [, open, type, escaped = '', digits, close] = found;
    const part = decodePart(type, escaped, digits);
    if (part === undefined || Boolean(open) !== Boolean(close)) return undefined;
    if (open) partitions++;
    parts.push(open ? partition(part) : part);
  } while (ENCODED_PART.lastIndex < encoded.length);
  return partitions <= 1 ? parts : undefined;
}

function showPart(part: KeyPart | Partition): string {
  if (isPartition(part)) return `{${showPart(part.partition)}}`;
  if (isUint8Array(part)) return `0x${asBuffer(part).toString('hex')}`;
  return typeof part === 'string' ? JSON.stringify(part) : `${part}`;
}

/** Shows a key in a message. A tuple looks as in the output of the command `fulcrum`. */
export function showKey(key: Buffer): string {
  const parts = decodeKey(key);
  return parts ? `(${parts.map(showPart).join(', ')})` : `'${key}'`;
}

/** Returns a copy of the bytes of a key, because the caller can reuse its buffer while a call waits. */
export const copyKey = (key: Key): Buffer => (isUint8Array(key) ? Buffer.from(key) : encodeKey(key));

/** Returns a string with one character per byte. Such strings are keys of maps, and sort like their bytes. */
export const toBinary = (key: Uint8Array): string => asBuffer(key).toString('latin1');

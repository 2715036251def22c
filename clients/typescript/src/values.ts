// Codecs, and the results that contain keys and values.

import { isUtf8 } from 'node:buffer';
import { isUint8Array } from 'node:util/types';
import { callback, is, wrongType } from './arguments.js';
import { DecodeError } from './errors.js';
import { parse, stringify } from './json.js';
import { asBuffer, type Bytes, decodeKey, type Tuple } from './keys.js';
import { bigintOf, bufferOf, numberOf, type Receipt, toBytes, type v1 } from './wire.js';

/** Converts the values of a keyspace handle. Both functions are synchronous, and throw if they reject a value. */
export interface Codec<V> {
  encode(value: V): Bytes;
  decode(bytes: Buffer): V;
}

/** @internal The codec of a scan that reads no values. */
export const NO_VALUES: Codec<undefined> = { encode: () => '', decode: () => undefined };

/** A value from a response, or from a mirror. */
export type StoredValue = Pick<v1.Value, 'value' | 'expiresAtMs' | 'writtenAtMs'> & {
  version: v1.Value['version'] | bigint;
};

/** What a write accepts. The codec `bytes` also accepts strings. */
export type Input<V> = V | ([V] extends [Buffer] ? Bytes : never);

/** The default codec. It writes strings and bytes, and reads a `Buffer`. */
export const bytes: Codec<Buffer> = { encode: toBytes, decode: (stored) => stored };

/** Strings in UTF-8. */
export const text: Codec<string> = {
  encode(value) {
    if (typeof value !== 'string') throw wrongType('a value of the codec text', 'a string', value);
    return value;
  },
  decode(stored) {
    if (!isUtf8(stored)) throw new TypeError('it is not UTF-8');
    return stored.toString();
  },
};

/**
 * Returns a codec for JSON. `validate` receives each parsed value, and can be the `parse` of a schema.
 *
 * An integer beyond `Number.MAX_SAFE_INTEGER` reads as a `bigint`. Decoding rejects any other number that would change.
 * Encoding accepts plain objects, arrays, strings, finite numbers, bigints, booleans, null, and objects with `toJSON`.
 * It rejects all other values at any depth, such as `undefined`, `NaN` or a `Map`.
 * @throws `TypeError` if `validate` is not a function.
 * @example const orders = db.keyspace('shop', { codec: json<Order>() });
 */
export function json<V = unknown>(validate: (parsed: unknown) => V = (parsed) => parsed as V): Codec<V> {
  callback(validate, 'the argument of json');
  return { encode: stringify, decode: (stored) => validate(parse(text.decode(stored))) };
}

export const checkCodec = is(
  'text, json() or an object { encode, decode }',
  (codec) => typeof codec?.encode === 'function' && typeof codec.decode === 'function',
);

/** Returns bytes of their own, because the caller or the codec can reuse its buffer while a call waits. */
export function encodeValue<V>(codec: Codec<V>, value: Input<V>): Uint8Array {
  const encoded = codec.encode(value as V);
  if (typeof encoded === 'string') return toBytes(encoded);
  if (isUint8Array(encoded)) return Buffer.from(encoded);
  throw wrongType("the result of the codec's encode", 'a string or bytes', encoded);
}

export function decodeValue<V>(codec: Codec<V>, key: Buffer, stored: Uint8Array): V {
  try {
    return codec.decode(asBuffer(bufferOf(stored)));
  } catch (cause) {
    throw new DecodeError(key, cause);
  }
}

/** JSON has no 64-bit integers. */
const toJsonPart = (part: unknown) => (typeof part === 'bigint' ? `${part}` : part);

/** A key at one of its versions. In JSON, the version is a decimal string, which conditions accept. */
export class KeyVersion {
  /** @internal */
  constructor(key: Buffer, version: bigint) {
    this.key = key;
    this.version = version;
  }

  declare readonly key: Buffer;
  /** Increases with every write of the key. 0 in leaderless keyspaces. */
  declare readonly version: bigint;

  /** The parts of the key, or undefined if it is no tuple. */
  get parts(): Tuple | undefined {
    return decodeKey(this.key);
  }

  /** Returns the fields for `JSON.stringify`. */
  toJSON(): object {
    const parts = this.parts?.map((part) =>
      typeof part === 'object' && 'partition' in part ? { partition: toJsonPart(part.partition) } : toJsonPart(part),
    );
    return { ...this, parts, version: `${this.version}` };
  }
}

/** A key with its value. */
export class Row<V = Buffer> extends KeyVersion {
  declare readonly value: V;
  /** Milliseconds since the Unix epoch. 0 means never. */
  declare readonly expiresAtMs: number;
  /** When a leaderless replica accepted the write, in milliseconds since the Unix epoch. 0 in other keyspaces. */
  declare readonly writtenAtMs: number;

  /** @internal */
  constructor(codec: Codec<V>, key: Buffer, stored: StoredValue) {
    super(key, bigintOf(stored.version));
    this.value = decodeValue(codec, key, stored.value);
    this.expiresAtMs = numberOf(stored.expiresAtMs);
    this.writtenAtMs = numberOf(stored.writtenAtMs);
  }
}

/** A key with its value, and the receipt of its read. */
export class Entry<V = Buffer> extends Row<V> {
  declare readonly receipt: Receipt;

  /** @internal */
  constructor(codec: Codec<V>, key: Buffer, stored: StoredValue, receipt: Receipt) {
    super(codec, key, stored);
    this.receipt = receipt;
  }
}

/** A lock that a client holds. */
export class HeldLock<V = Buffer> {
  /** The name of the lock. */
  readonly key: Buffer;
  /** Names the client, by default as `HOST:PID`. */
  readonly holder: string;
  /** The fencing token. */
  readonly token: bigint;
  /** Milliseconds since the client has acquired the lock. */
  readonly ageMs: number;
  readonly #decode: () => V | undefined;

  /** @internal */
  constructor(codec: Codec<V>, { name, holder, token, ageMs, value }: v1.HeldLock) {
    this.key = bufferOf(name);
    this.holder = holder;
    this.token = bigintOf(token);
    this.ageMs = numberOf(ageMs);
    this.#decode = () => (value.length === 0 ? undefined : decodeValue(codec, this.key, value));
  }

  /**
   * The value, or undefined if it has no bytes.
   * @throws {@link DecodeError} if the codec rejects it.
   */
  get value(): V | undefined {
    return this.#decode();
  }

  /** Returns the fields for `JSON.stringify`. The token is a decimal string. */
  toJSON(): object {
    return { ...this, token: `${this.token}`, value: this.value };
  }
}

/** The result of a put, delete or append. */
export class Written extends KeyVersion {
  /** Whether the key had a value before. Always false in leaderless keyspaces. */
  declare readonly existed: boolean;
  /** Leaderless: the causal context for the next write of the key. */
  declare readonly context?: Buffer;
  /** Leaderless: the number of values that the key now has on the replica that accepted the write. */
  declare readonly siblings?: number;
  declare readonly receipt: Receipt;

  /** @internal */
  constructor(key: Buffer, { applied, appended, stored }: v1.WriteOutcome, receipt: Receipt) {
    super(key, bigintOf((applied ?? appended)?.version ?? 0));
    this.existed = applied?.existed ?? false;
    if (stored) Object.assign(this, { context: bufferOf(stored.context), siblings: stored.siblings });
    this.receipt = receipt;
  }
}

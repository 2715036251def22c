/**
 * A storage adapter for Keyv 5 and 6, and thus for cache-manager, NestJS and other libraries that use Keyv.
 * @module fulcrum-client/keyv
 */

import { EventEmitter } from 'node:events';
import { encodeKey, type Tuple } from './keys.js';
import type { Keyspace } from './keyspace.js';
import { BATCH_MAX_KEYS } from './requests.js';
import { outsideTransaction } from './scope.js';
import { text } from './values.js';
import { hasCode } from './wire.js';

const KEY_MAX_BYTES = 4096;
/** Keyv 6 joins a namespace and a key with this text. */
const SEPARATOR = '::';
/** The prefix of the joined names of Keyv 6. */
const JOINED = ['keyv', ''];

/** Splits a joined name at its first separator. */
function split(name: string): { namespace: string; key: string } {
  const at = name.indexOf(SEPARATOR);
  if (at <= 0) return { namespace: '', key: name };
  return { namespace: name.slice(0, at), key: name.slice(at + SEPARATOR.length) };
}

/** Keyv 6 needs these methods. Keyv 5 must not find them, because it expects other results and errors from them. */
function methodsForKeyv6(store: KeyvFulcrum) {
  const has = async (key: string) => (await store.get(key)) !== undefined;
  const report = (error: unknown) => {
    store.emit('error', error);
    return false;
  };
  return {
    has,
    hasMany: (keys: string[]) => Promise.all(keys.map(has)),
    setMany: (entries: { key: string; value: string; expires?: number }[]) =>
      Promise.all(entries.map(({ key, value, expires }) => store.set(key, value, expires).catch(report))),
    deleteMany: (keys: string[]) => Promise.all(keys.map((key) => store.delete(key).catch(report))),
  };
}

/**
 * Each namespace needs its own store, and with Keyv 6 each Keyv does. The keyspace must not be leaderless. The methods
 * throw the errors of the calls of {@link fulcrum-client!Keyspace | Keyspace}.
 *
 * An item of Keyv 5 has the tuple key `['keyv', namespace, key]`. One of Keyv 6 has `['keyv', '', 'namespace::key']`,
 * or `['keyv', '', key]` without a namespace. If that name would split into another namespace, the item has the key
 * `['keyv6', namespace, key]`. Each item thus belongs to one namespace.
 * @example const cache = new Keyv({ store: new KeyvFulcrum(db.keyspace('cache')) });
 */
export class KeyvFulcrum extends EventEmitter {
  /** Keyv 5 offers `iterator()` only for the dialects of its own adapters. */
  readonly opts = { dialect: 'etcd' };
  private readonly items: Keyspace<string>;
  private assigned?: { namespace: string | undefined };
  private capabilityReads = 0;

  constructor(keyspace: Keyspace<any>) {
    super();
    this.items = keyspace.withCodec(text);

    // Each Keyv 6 reads the capabilities, and then listens for errors. A second one could adopt the first's namespace.
    this.on('newListener', (event) => {
      if (event !== 'error' || this.capabilityReads < 2 || this.listenerCount('error') === 0) return;
      throw new TypeError('this store already serves another Keyv; create another KeyvFulcrum');
    });
  }

  /** Only Keyv 6 reads this. It then tells the store its namespace, and passes expiries as points in time. */
  get capabilities(): { expires: true } {
    this.capabilityReads++;
    Object.assign(this, methodsForKeyv6(this));
    return { expires: true };
  }

  /**
   * Keyv sets the namespace, and does not name it in `clear()`. A store can therefore serve only one.
   * @throws `TypeError` if a second Keyv sets another namespace.
   */
  get namespace(): string | undefined {
    return this.assigned?.namespace;
  }

  set namespace(namespace: string | undefined) {
    // Each Keyv listens for errors before it sets its namespace. A single Keyv may change its namespace.
    if (this.assigned && namespace !== this.namespace && this.listenerCount('error') > 1) {
      const advice = `create another KeyvFulcrum for '${namespace}'`;
      throw new TypeError(`this store already serves the namespace '${this.namespace}' of another Keyv; ${advice}`);
    }
    this.assigned = { namespace };
  }

  async get<Value>(key: string): Promise<Value | undefined> {
    const encoded = encodeKey(this.tupleOf(key));
    // `set` rejects such a key. An error here would also fail the other keys of `getMany`.
    if (encoded.length > KEY_MAX_BYTES) return undefined;
    return (await this.items.get(encoded))?.value as Value | undefined;
  }

  /** Concurrent gets share their messages, and have no limit on the number of keys. */
  getMany<Value>(keys: string[]): Promise<(Value | undefined)[]> {
    return Promise.all(keys.map((key) => this.get<Value>(key)));
  }

  /**
   * A value above 1 MiB fails. After any failure, the store tries to delete the outdated value.
   * @param expiry A time to live from Keyv 5, and a point in time from Keyv 6. Both are in milliseconds.
   */
  async set(key: string, value: string, expiry?: number): Promise<boolean> {
    const ttlMs = this.ttlOf(expiry);
    if (ttlMs !== undefined && ttlMs <= 0) return this.delete(key).then(() => true);
    try {
      await outsideTransaction(() => this.items.put(this.tupleOf(key), value, { ttlMs }));
      return true;
    } catch (error) {
      await this.delete(key).catch(() => {});
      throw error;
    }
  }

  /** Returns whether the key had a value. */
  async delete(key: string): Promise<boolean> {
    try {
      await outsideTransaction(() => this.items.delete(this.tupleOf(key), { if: 'exists' }));
      return true;
    } catch (error) {
      if (hasCode(error, 'CONDITION_FAILED')) return false;
      throw error;
    }
  }

  /** Deletes the items of this namespace. */
  clear(): Promise<void> {
    return outsideTransaction(async () => {
      await this.items.deletePrefix(this.prefix);
      if (!this.isKeyv6) return;

      const keys = [];
      for await (const { key, parts } of this.items.scan({ ...this.joinedRange, keysOnly: true, allowTorn: true })) {
        if (this.ownKey(parts![2] as string) !== undefined) keys.push(key);
        if (keys.length === BATCH_MAX_KEYS) await this.items.deleteMany(keys.splice(0));
      }
      await this.items.deleteMany(keys);
    });
  }

  async *iterator<Value>(): AsyncGenerator<[string, Awaited<Value>], void> {
    for await (const { parts, value } of this.items.scan({ prefix: this.prefix, allowTorn: true })) {
      yield [parts![2] as string, value as Awaited<Value>];
    }
    if (!this.isKeyv6) return;

    for await (const { parts, value } of this.items.scan({ ...this.joinedRange, allowTorn: true })) {
      const key = this.ownKey(parts![2] as string);
      if (key !== undefined) yield [key, value as Awaited<Value>];
    }
  }

  private get isKeyv6(): boolean {
    return this.capabilityReads > 0;
  }

  /** The prefix of the items that have no joined name. */
  private get prefix(): string[] {
    return [this.isKeyv6 ? 'keyv6' : 'keyv', this.namespace ?? ''];
  }

  /** A range with all joined names of this namespace. */
  private get joinedRange(): { prefix: Tuple; start?: Tuple; end?: Tuple } {
    if (!this.namespace) return { prefix: JOINED };
    // The semicolon follows the colon.
    return { prefix: JOINED, start: [...JOINED, `${this.namespace}::`], end: [...JOINED, `${this.namespace}:;`] };
  }

  /** Returns the key in a joined name, unless the name belongs to another namespace. */
  private ownKey(name: string): string | undefined {
    const { namespace, key } = split(name);
    return namespace === (this.namespace ?? '') ? key : undefined;
  }

  private tupleOf(key: string): Tuple {
    const name = this.namespace ? this.namespace + SEPARATOR + key : key;
    return this.isKeyv6 && this.ownKey(name) === key ? [...JOINED, name] : [...this.prefix, key];
  }

  private ttlOf(expiry: number | undefined): number | undefined {
    if (this.isKeyv6) return expiry === undefined ? undefined : expiry - Date.now();
    return expiry && expiry < Infinity ? expiry : undefined;
  }
}

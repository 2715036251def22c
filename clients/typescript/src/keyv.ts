/**
 * A storage adapter for Keyv 5, and thus for cache-manager, NestJS and other libraries that use Keyv.
 * @module fulcrum-client/keyv
 */

import { EventEmitter } from 'node:events';
import { encodeKey } from './keys.js';
import type { Keyspace } from './keyspace.js';
import { text } from './values.js';
import { hasCode } from './wire.js';

const KEY_MAX_BYTES = 4096;

/**
 * Stores each item under the tuple key `['keyv', namespace, key]`. The keyspace must not be leaderless. Each namespace
 * needs its own store. The methods throw the errors of the calls of {@link fulcrum-client!Keyspace | Keyspace}.
 * @example const cache = new Keyv({ store: new KeyvFulcrum(db.keyspace('cache')) });
 */
export class KeyvFulcrum extends EventEmitter {
  /** Keyv offers `iterator()` only for the dialects of its own adapters. */
  readonly opts = { dialect: 'etcd' };
  private readonly items: Keyspace<string>;
  private assigned?: { namespace: string | undefined };

  constructor(keyspace: Keyspace<any>) {
    super();
    this.items = keyspace.withCodec(text);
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
    const encoded = encodeKey([...this.prefix, key]);
    // `set` rejects such a key. An error here would also fail the other keys of `getMany`.
    if (encoded.length > KEY_MAX_BYTES) return undefined;
    return (await this.items.get(encoded))?.value as Value | undefined;
  }

  /** Concurrent gets share their messages, and have no limit on the number of keys. */
  getMany<Value>(keys: string[]): Promise<(Value | undefined)[]> {
    return Promise.all(keys.map((key) => this.get<Value>(key)));
  }

  /** A value above 1 MiB fails. After any failure, the store tries to delete the outdated value. */
  async set(key: string, value: string, ttlMs?: number): Promise<void> {
    if (ttlMs && ttlMs < 0) return void (await this.delete(key));
    try {
      await this.items.put([...this.prefix, key], value, { ttlMs: ttlMs && ttlMs < Infinity ? ttlMs : undefined });
    } catch (error) {
      await this.delete(key).catch(() => {});
      throw error;
    }
  }

  /** Returns whether the key had a value. */
  async delete(key: string): Promise<boolean> {
    try {
      await this.items.delete([...this.prefix, key], { if: 'exists' });
      return true;
    } catch (error) {
      if (hasCode(error, 'CONDITION_FAILED')) return false;
      throw error;
    }
  }

  /** Deletes the items of this namespace. */
  async clear(): Promise<void> {
    await this.items.deletePrefix(this.prefix);
  }

  async *iterator<Value>(): AsyncGenerator<[string, Awaited<Value>], void> {
    for await (const { parts, value } of this.items.scan({ prefix: this.prefix })) {
      yield [parts![2] as string, value as Awaited<Value>];
    }
  }

  private get prefix(): string[] {
    return ['keyv', this.namespace ?? ''];
  }
}

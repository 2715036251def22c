// Runs the conformance suite that Keyv publishes for storage adapters, and tests the store with Keyv 5 and 6.

import keyvTestSuite, { keyvIteratorTests } from '@keyv/test-suite';
import { connect } from 'fulcrum-client';
import { KeyvFulcrum } from 'fulcrum-client/keyv';
import { startDevCluster } from 'fulcrum-client/testing';
import Keyv from 'keyv';
import Keyv6 from 'keyv6';
import * as test from 'vitest';

const cluster = await startDevCluster({ args: ['--nodes', '1'] });
const db = connect(cluster.router, { timeoutMs: 30_000 });
const keyspace = await db.createKeyspace('cache', { groups: 1, replicationFactor: 1, fsync: 'never' });
test.afterAll(() => db.close().then(() => cluster.stop()));

// Some tests of the suite read a value within its time to live of 100 ms, which a busy machine can miss.
const retrying = { ...test, it: (name, body) => test.it(name, { retry: 20 }, body) };
const store = () => new KeyvFulcrum(keyspace);
keyvTestSuite(retrying, Keyv, store);

// One test of iterators gives the same store to two namespaces, which the store rejects.
class KeyvWithOwnStore extends Keyv {
  constructor(options) {
    super({ ...options, store: store() });
  }
}
keyvIteratorTests(retrying, KeyvWithOwnStore, store);

test.it('a store rejects a second namespace, and keeps serving the first', async () => {
  const shared = store();
  const pages = new Keyv({ store: shared, namespace: 'pages' });
  await pages.set('home', 'html');
  for (const namespace of ['sessions', undefined]) {
    test.expect(() => new Keyv({ store: shared, namespace })).toThrow(/another KeyvFulcrum/);
  }
  test.expect(await new Keyv({ store: shared, namespace: 'pages' }).get('home')).toBe('html');
});

test.it('a single Keyv can change its namespace', async () => {
  const cache = new Keyv({ store: store() });
  cache.namespace = 'renamed';
  await cache.set('home', 'html');
  test.expect(await new Keyv({ store: store(), namespace: 'renamed' }).get('home')).toBe('html');
});

test.it('a failed set leaves no outdated value', async () => {
  const cache = store();
  await cache.set('page', 'outdated');
  await test.expect(cache.set('page', 'x'.repeat(2_000_000))).rejects.toThrow();
  test.expect(await cache.get('page')).toBeUndefined();
});

test.it('a key that is too long is a miss', async () => {
  const cache = new Keyv({ store: store() });
  await cache.set('short', 1);
  test.expect(await cache.getMany(['k'.repeat(5000), 'short'])).toEqual([undefined, 1]);
});

const open = (Class, namespace) => new Class({ store: store(), namespace });

async function keysOf(cache) {
  const keys = [];
  for await (const [key] of cache.iterator()) keys.push(key);
  return keys.sort();
}

test.it('with Keyv 6, each namespace has, lists and clears only its own items', async () => {
  // Several pairs of these namespaces and keys have the same joined name.
  const namespaces = [undefined, 'a', 'a:', 'a::b', 'ab', '::'];
  const keys = ['::c', ':c', 'a::b::c', 'a::c', 'b::c', 'c'];
  const caches = namespaces.map((namespace) => open(Keyv6, namespace));
  await caches[0].clear();
  for (const [index, cache] of caches.entries()) await cache.setMany(keys.map((key) => ({ key, value: index })));

  for (const [index, cache] of caches.entries()) {
    test.expect(await cache.getMany(keys)).toEqual(keys.map(() => index));
    test.expect(await keysOf(cache)).toEqual(keys);
    await cache.clear();
    test.expect(await cache.hasMany(keys)).toEqual(keys.map(() => false));
  }
});

test.it('with Keyv 6, a store rejects a second Keyv', () => {
  for (const [first, second] of [['pages'], [undefined, 'sessions'], ['pages', 'sessions']]) {
    const cache = new Keyv6({ store: store(), namespace: first });
    test.expect(() => new Keyv6({ store: cache.store, namespace: second })).toThrow(/another KeyvFulcrum/);
    test.expect(cache.namespace).toBe(first);
  }
});

test.it('with Keyv 6, a batch has a result for each key', async () => {
  const cache = new Keyv6({ store: store(), namespace: 'batches', checkExpired: false });
  const errors = [];
  cache.on('error', (error) => errors.push(error.code));
  const entries = Object.entries({ a: 1, b: 'x'.repeat(2_000_000) }).map(([key, value]) => ({ key, value }));
  test.expect([await cache.setMany(entries), errors]).toEqual([[true, false], ['INVALID']]);
  test.expect(await cache.hasMany(['a', 'b'])).toEqual([true, false]);
  test.expect(await cache.deleteMany(['a', 'b'])).toEqual([true, false]);
});

for (const [version, Class] of Object.entries({ 5: Keyv, 6: Keyv6 })) {
  test.it(`with Keyv ${version}, the records get the time to live`, async () => {
    const cache = open(Class, `expiring${version}`);
    await cache.set('one', 'expiring', 3_600_000);
    await cache.setMany([{ key: 'many', value: 'expiring', ttl: 3_600_000 }]);

    const hoursLeft = [];
    for await (const { parts, expiresAtMs } of keyspace.scan()) {
      if (parts.join().includes(cache.namespace)) hoursLeft.push(Math.round((expiresAtMs - Date.now()) / 3_600_000));
    }
    test.expect(hoursLeft).toEqual([1, 1]);
  });

  test.it(`with Keyv ${version}, a cache works inside a transaction`, async () => {
    const cache = open(Class, `inside${version}`);
    await db.transact(async () => {
      test.expect([await cache.set('a', 1), await cache.set('b', 2), await cache.delete('a')]).not.toContain(false);
      test.expect(await keysOf(cache)).toEqual(['b']);
      await cache.clear();
    });
    test.expect(await keysOf(cache)).toEqual([]);
  });
}

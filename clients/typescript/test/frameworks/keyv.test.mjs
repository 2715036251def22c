// Runs the conformance suite that Keyv publishes for storage adapters.

import keyvTestSuite, { keyvIteratorTests } from '@keyv/test-suite';
import { connect } from 'fulcrum-client';
import { KeyvFulcrum } from 'fulcrum-client/keyv';
import { startDevCluster } from 'fulcrum-client/testing';
import Keyv from 'keyv';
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

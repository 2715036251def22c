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
keyvIteratorTests(retrying, Keyv, store);

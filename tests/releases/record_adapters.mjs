// Prints the raw records that the installed npm package writes, and what they must read as.
// `record_adapters.sh` runs this script. `clients/typescript/test/frameworks/releases.test.mjs` reads its output.

import { Buffer } from 'node:buffer';
import { stdout } from 'node:process';
import { inspect } from 'node:util';
import { connect, json, partition } from 'fulcrum-client';
import { KeyvFulcrum } from 'fulcrum-client/keyv';
import { startDevCluster } from 'fulcrum-client/testing';
import Keyv5 from 'keyv5';
import Keyv6 from 'keyv6';

/** @typedef {import('fulcrum-client').Keyspace} Keyspace */

/**
 * @param {any} Keyv
 * @param {Keyspace} keyspace
 */
async function recordKeyv(Keyv, keyspace) {
  const expected = [];
  for (const options of [{}, { namespace: 'sessions' }]) {
    const cache = new Keyv({ store: new KeyvFulcrum(keyspace), ...options });
    const items = { 'user:7': { name: 'ü', options }, bytes: Buffer.from([0, 255]) };
    for (const [key, value] of Object.entries(items)) await cache.set(key, value);
    expected.push({ options, items: Object.entries(items).map(([key, value]) => [key, inspect(value)]) });
  }
  return expected;
}

/** @param {Keyspace} keyspace */
async function recordTyped(keyspace) {
  /** @type {[import('fulcrum-client').Tuple, unknown][]} */
  const items = [
    [['bytes', Buffer.from('\0\x01{|}')], [null, true, 'ü\n']],
    [['number', -(2n ** 63n)], { wide: 2n ** 70n, float: 0.1, zero: -0 }],
    [['order', partition('a{b}'), 7], { item: 'tea' }],
  ];
  await keyspace.withCodec(json()).putMany(items);
  return items.map((item) => inspect(item));
}

const cluster = await startDevCluster({ args: ['--nodes', '1'] });
const db = connect(cluster.router, { timeoutMs: 60_000 });

/** @param {string} name @param {(keyspace: Keyspace) => Promise<unknown>} write */
async function record(name, write) {
  const keyspace = await db.createKeyspace(name, { groups: 1, replicationFactor: 1 });
  const expected = await write(keyspace);
  const records = [];
  for await (const { key, value } of keyspace.scan()) records.push([key.toString('base64'), value.toString('base64')]);
  return { records, expected };
}

try {
  const sections = {
    keyv5: await record('keyv5', (keyspace) => recordKeyv(Keyv5, keyspace)),
    keyv6: await record('keyv6', (keyspace) => recordKeyv(Keyv6, keyspace)),
    typed: await record('typed', recordTyped),
  };
  stdout.write(JSON.stringify(sections, null, 1));
} finally {
  await cluster.stop();
}

// Reads the records that the packages of every release have written. See tests/releases/record_adapters.sh.

import { Buffer } from 'node:buffer';
import { existsSync, readdirSync, readFileSync } from 'node:fs';
import { URL } from 'node:url';
import { inspect } from 'node:util';
import { gunzipSync } from 'node:zlib';
import { connect, encodeKey, json } from 'fulcrum-client';
import { KeyvFulcrum } from 'fulcrum-client/keyv';
import { startDevCluster } from 'fulcrum-client/testing';
import Keyv5 from 'keyv';
import Keyv6 from 'keyv6';
import { afterAll, expect, it } from 'vitest';

const RELEASES = new URL('../../../../tests/releases/', import.meta.url);
const releases = readdirSync(RELEASES).filter((name) => existsSync(new URL(`${name}/adapters`, RELEASES)));

const cluster = await startDevCluster({ args: ['--nodes', '1'] });
const db = connect(cluster.router, { timeoutMs: 30_000 });
const keyspace = await db.createKeyspace('frozen', { groups: 1, replicationFactor: 1, fsync: 'never' });
afterAll(() => db.close().then(() => cluster.stop()));

/** Stores the raw records of a release, and returns what they must read as. */
async function load(release, section) {
  const file = new URL(`${release}/adapters/typescript.json.gz`, RELEASES);
  const { records, expected } = JSON.parse(gunzipSync(readFileSync(file)))[section];
  await keyspace.deleteRange({ all: true });
  await keyspace.putMany(records.map((record) => record.map((part) => Buffer.from(part, 'base64'))));
  expect(expected.length).toBeGreaterThan(0);
  return expected;
}

it('the first release has records', () => expect(releases).toContain('0.1.0'));

for (const release of releases) {
  for (const [section, Keyv] of Object.entries({ keyv5: Keyv5, keyv6: Keyv6 })) {
    it(`${section} reads and clears the items of ${release}`, async () => {
      for (const { options, items } of await load(release, section)) {
        const cache = new Keyv({ store: new KeyvFulcrum(keyspace), ...options });
        for (const [key, value] of items) expect(inspect(await cache.get(key))).toBe(value);
        await cache.clear();
      }
      expect(await keyspace.count()).toBe(0);
    });
  }

  it(`tuple keys and JSON read the records of ${release}`, async () => {
    const expected = await load(release, 'typed');
    const found = [];
    for await (const { key, parts, value } of keyspace.withCodec(json()).scan()) {
      expect(encodeKey(parts)).toEqual(key);
      found.push(inspect([parts, value]));
    }
    expect(found).toEqual(expected);
  });
}

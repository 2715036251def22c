// What the shared scenarios cannot express about feeds.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { BatchError, encodeKey, json, partition } from 'fulcrum-client';
import { BUSY, EXPIRED, REJECTED, scripted } from './scripted.js';
import { plain, proxied, range, until } from './support.js';

const failure = (code: string) => ({ error: { ...EXPIRED.error, code } });
const appended = (suffix: string) => ({ outcome: { appended: { suffix: Buffer.from(suffix) } }, receipt: {} });

describe('feeds', { concurrency: true }, () => {
  it('append once after lost responses, and return the stored keys', async (t) => {
    const { proxy, client, keyspace } = await proxied(t);
    const prefix = ['lost', partition('feed')];
    proxy.isMuted = true;
    const calls = Promise.all([
      keyspace.append(prefix, '0').then(({ key }) => key),
      keyspace.appendMany(prefix, ['1', '2']),
      client.transact((t) => (t.append(keyspace, prefix, '3'), t)).then((t) => t.appendedKeys),
    ]);
    await until(async () => (await plain.count({ prefix })) === 4);
    proxy.cut();

    const rows = await plain.getMany((await calls).flat());
    assert.deepEqual([rows.map((row) => `${row?.value}`), await plain.count({ prefix })], [['0', '1', '2', '3'], 4]);
  });

  it('show appends in a mirror of the same client', async () => {
    const prefix = ['mirrored', partition('feed')];
    await using mirror = await plain.mirror({ prefix, maxStaleMs: 60_000 });
    assert.equal(`${(await mirror.get((await plain.append(prefix, 'own')).key))?.value}`, 'own');
  });

  it('compute the keys of a commit from its lookup', async (t) => {
    const { db, keyspace } = await scripted(t, EXPIRED, { state: 1, parts: [{}, { firstAppended: 7 }] });
    const { appendedKeys } = await db.transact((t) => {
      t.put(keyspace, 'other', '');
      t.append(keyspace, ['a'], '');
      t.append(keyspace, ['b'], '');
      assert.throws(() => t.appendedKeys, /before their commit/);
      return t;
    });
    assert.deepEqual(appendedKeys, [encodeKey(['a', 7]), encodeKey(['b', 8])]);
  });

  it('repeat a refused batch in order, and stop at a failure', async (t) => {
    const refused = { batchWrite: { items: range(4).map(() => BUSY) } };
    const halves = [{ batchWrite: { items: [BUSY, BUSY] } }, { write: appended('1') }, REJECTED];
    const { keyspace, routers } = await scripted(t, refused, ...halves);
    const error = await keyspace.appendMany('feed/', ['a', 'b', 'c', 'd']).catch((error) => error);
    assert.ok(error instanceof BatchError && !error.nothingApplied);
    const codes = error.errors.map((each) => each?.code);
    assert.deepEqual([codes, routers.arrivals.length], [[undefined, 'UNAUTHENTICATED', 'CANCELLED', 'CANCELLED'], 4]);
  });

  it('are followed from the last key after COMPACTED, but not after HISTORY_LOST', async (t) => {
    const rows = (...keys: string[]) => ({
      position: {},
      current: keys.map((key) => ({ key: Buffer.from(key), value: { value: Buffer.from(key.slice(1)) } })),
    });
    const start = { start: {} };
    const { keyspace, routers } = await scripted(
      t,
      [start, rows('f2'), BUSY],
      [start, rows('f1 is no JSON', 'f2', 'f3'), failure('COMPACTED')],
      [start, rows('f4'), failure('HISTORY_LOST')],
    );
    const values: unknown[] = [];
    const following = async () => {
      for await (const { value } of keyspace.withCodec(json()).follow('f', { after: 'f1' })) values.push(value);
    };
    await assert.rejects(following, { code: 'HISTORY_LOST' });
    const starts = routers.watches.map(({ from, currentAfter }) => `${from ? 'token' : 'after '}${currentAfter}`);
    assert.deepEqual(values, [2, 3, 4]);
    assert.deepEqual(starts, ['after f1', 'token', 'after f3']);
    assert.throws(() => keyspace.follow('f', { after: 'g' }), /outside the prefix/);
  });
});

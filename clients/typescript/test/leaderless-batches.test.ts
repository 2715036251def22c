// Batches of writes in leaderless keyspaces.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { BatchError, connect, DELETE_KEY, text } from 'fulcrum-client';
import { v1 } from '#dist/wire.js';
import { BUSY, scripted, UNKNOWN } from './scripted.js';
import { cluster, db, PATIENT } from './support.js';

const receipt = { mode: v1.Mode.MODE_LEADERLESS, achieved: { session: {} } };
const GOT = { get: { value: {}, context: Buffer.from('known'), receipt } };
const STORED = { outcome: { stored: { context: Buffer.from('next'), siblings: 1 } } };
const WRITTEN = { write: { ...STORED, receipt } };

const read = (...items: object[]) => ({ batchGet: { items } });
const written = (...items: object[]) => ({ batchWrite: { items } });
const pairs = (keys: string) => [...keys].map((key) => [key, ''] as const);

describe('a leaderless batch', () => {
  it('reads only unknown contexts, and is one write', async (t) => {
    const all = written(STORED, STORED, STORED);
    const { keyspace, routers } = await scripted(t, GOT, read({}, {}), all, all);
    await keyspace.get('a');
    await keyspace.putMany(pairs('abcb'));
    await keyspace.putMany(pairs('abc'));
    assert.deepEqual([routers.arrivals.length, routers.batches[0]!.keys.join()], [4, 'b,c']);
  });

  it('sends a write alone after its read or its item has failed', async (t) => {
    const script = [GOT, written(BUSY), WRITTEN, read(BUSY), GOT, WRITTEN, read({}), written(UNKNOWN)];
    const { keyspace, routers } = await scripted(t, ...script);
    await keyspace.get('a');
    await keyspace.putMany(pairs('a'));
    await keyspace.putMany(pairs('b'));
    const error = await keyspace.putMany(pairs('c')).catch((error) => error);
    assert.ok(error instanceof BatchError);
    assert.deepEqual([error.errors[0]?.code, routers.arrivals.length], ['UNKNOWN', 8]);
  });

  it('asks again for the contexts of values that did not fit', async (t) => {
    const omitted = { error: { code: 'INVALID', action: v1.ErrorAction.ERROR_ACTION_FIX_REQUEST } };
    const script = [GOT, read({}, omitted, omitted), read({}, {}), written(STORED, STORED, STORED)];
    const { keyspace, routers } = await scripted(t, ...script);
    await keyspace.get('other');
    await keyspace.putMany(pairs('abc'));
    assert.deepEqual([routers.arrivals.length, routers.batches.map(({ keys }) => keys.join())], [4, ['a,b,c', 'b,c']]);
  });

  it('replaces only what the client has read', async (t) => {
    const mine = await db.createKeyspace('batch-contexts', { mode: 'leaderless', groups: 1, codec: text });
    const other = connect(cluster.router, PATIENT);
    t.after(() => other.close());
    const valuesOf = async (key: string) => (await mine.siblings(key)).values.map(({ value }) => value).sort();

    await mine.put('read', 'old');
    await other.keyspace(mine.name).putMany(Object.entries({ read: 'theirs', unread: 'theirs' }));
    await mine.putMany(Object.entries({ read: 'mine', unread: 'mine' }));
    assert.deepEqual([await valuesOf('read'), await valuesOf('unread')], [['mine', 'theirs'], ['mine']]);

    // One invalid write makes its group reject the others too.
    const error = await mine.putMany(Object.entries({ large: 'v'.repeat(2 ** 20 + 1), read: 'last' })).catch((e) => e);
    assert.deepEqual(
      [error.errors[0]?.code, error.errors[1], await valuesOf('read')],
      ['INVALID', undefined, ['last']],
    );
  });
});

it('a leaderless delete reads its context from a quorum, and accepts no weaker level', async (t) => {
  const stale = { get: { ...GOT.get, receipt: { ...receipt, achieved: { eventual: {} } } } };
  const script = [GOT, GOT, WRITTEN, GOT, read({}), written(STORED), stale, GOT, WRITTEN];
  const { keyspace, routers } = await scripted(t, ...script);
  await keyspace.get('a');
  await keyspace.delete('a');
  await keyspace.get('a');
  await keyspace.deleteMany(['a']);
  await keyspace.update('a', () => DELETE_KEY);

  for (const request of [routers.gets[1], routers.batches[0], routers.gets[4]]) {
    assert.deepEqual([Boolean(request!.options.consistency.session), request!.options.acceptable.length], [true, 0]);
  }
});

// Batches of writes in leaderless keyspaces.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { BatchError, connect, text } from 'fulcrum-client';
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

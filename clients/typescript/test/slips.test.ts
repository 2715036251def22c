// Slips that would otherwise delete or change data, or wait for ever.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { connect, partition, type Row, type Transaction } from 'fulcrum-client';
import { cluster, db, plain, range } from './support.js';

const stored = async (...keys: string[]) => (await plain.getMany(keys)).map((row) => row?.value.toString());

async function all<T>(rows: AsyncIterable<T>): Promise<T[]> {
  const found = [];
  for await (const row of rows) found.push(row);
  return found;
}

describe('a range', () => {
  it('rejects a bound outside its prefix, and shows the whole key', async () => {
    await plain.putMany(range(4).map((number) => [['bounded', number], '']));
    await assert.rejects(plain.deleteRange({ prefix: ['bounded'], end: [2] }), /such as `\("bounded", 2\)`/);
    await using snapshot = await db.snapshot([plain]);
    await assert.rejects(snapshot.count(plain, { prefix: ['bounded'], start: [2] }), /outside the prefix/);
    assert.equal(await snapshot.count(plain, { prefix: ['bounded'], after: ['bounded', 0] }), 3);
  });

  it('continues after a key in a transaction', async () => {
    const prefix = ['paged', partition('a')];
    await plain.putMany(range(4).map((number) => [[...prefix, number], `${number}`]));
    const rows = await db.transact((t) => t.scan(plain, { prefix, after: [...prefix, 2], reverse: true }));
    assert.equal(rows.map(({ value }) => value).join(), '1,0');
  });
});

describe('a watch', () => {
  it('rejects a session token', async () => {
    await plain.put('session-token', '');
    assert.throws(() => plain.watch({ resumeToken: plain.sessionToken() }), /not a watch token/);
  });
});

describe('a caller can reuse', () => {
  it('the buffers of keys and values', async () => {
    const key = Buffer.from('reuse/x');
    const value = Buffer.alloc(1);
    const next = (letter: string) => [key.fill(letter, 6), value.fill(letter)] as const;
    const lease = plain.lease();
    await Promise.all([plain.put(...next('a')), plain.putMany([next('b')]), lease.put(...next('c')), next('x')]);
    assert.deepEqual(await stored('reuse/a', 'reuse/b', 'reuse/c'), ['a', 'b', 'c']);

    await using snapshot = await db.snapshot([plain]);
    next('a');
    const reads = [
      plain.get(key),
      plain.getMany([key]),
      snapshot.getMany(plain, [key]),
      all(plain.scan({ prefix: key })),
    ];
    next('x');
    for (const rows of await Promise.all(reads)) assert.equal(`${([rows].flat()[0] as Row).key}`, 'reuse/a');

    const writes = [plain.delete(next('a')[0]), plain.deleteMany([next('b')[0]]), plain.increment(next('d')[0])];
    await Promise.all([...writes, next('c')]);
    assert.deepEqual(await stored('reuse/a', 'reuse/b', 'reuse/c', 'reuse/d'), [undefined, undefined, 'c', '1']);
    await lease.release();
  });

  it('an object of options', async () => {
    const options: { ttlMs?: number } = {};
    const update = plain.update('reuse-options', () => 'kept', options);
    options.ttlMs = 1;
    await update;
    assert.equal((await plain.get('reuse-options'))?.expiresAtMs, 0);
  });

  it('the rows of a transaction', async () => {
    await db.transact(async (t) => {
      t.put(plain, '{reuse}/row', 'kept');
      const rows = [await t.get(plain, '{reuse}/row'), ...(await t.scan(plain, { prefix: '{reuse}/' }))];
      for (const row of rows) [row!.key, row!.value].forEach((bytes) => bytes.fill('x'));
    });
    assert.deepEqual(await stored('{reuse}/row'), ['kept']);
  });
});

describe('a transaction', () => {
  it('commits nothing after a forgotten await', async () => {
    await plain.put('unawaited', 'kept');
    const slips: ((t: Transaction) => unknown)[] = [
      (t) => void t.get(plain, 'absent'),
      (t) => void t.getMany(plain, ['absent']).then(() => {}),
      (t) => [t.scan(plain, { prefix: '{absent}' }), t.get(plain, 'absent')][1],
    ];
    for (const slip of slips) {
      const call = db.transact(async (t) => {
        await slip(t);
        t.delete(plain, 'unawaited');
      });
      await assert.rejects(call, /was not awaited/);
    }
    const clear = db.transact((t) => void t.deleteRange(plain, { prefix: 'unawaited' }));
    await assert.rejects(clear, /was not awaited/);
    assert.deepEqual(await stored('unawaited'), ['kept']);
  });

  it('does not lose a put to a range delete that is still running', async () => {
    const call = db.transact((t) =>
      Promise.all([t.deleteRange(plain, { prefix: 'replaced/' }), t.put(plain, 'replaced/new', '')]),
    );
    await assert.rejects(call, /await the range delete first/);
  });
});

describe('the work of a lock', () => {
  it('fails if it waits for that lock', async (t) => {
    const impatient = connect(cluster.router, { timeoutMs: 1000 });
    t.after(() => impatient.close());
    const keys = impatient.keyspace('plain');
    await assert.rejects(
      keys.withLock('nested', () => keys.lock('nested')),
      /not reentrant/,
    );
  });

  it('can start a call that waits for its end', async () => {
    const [later] = await plain.withLock('successor', () => [plain.withLock('successor', () => 'taken')]);
    assert.equal(await later, 'taken');
  });
});

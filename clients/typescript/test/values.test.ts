// Codecs, expiries and sessions.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { connect, DecodeError, DELETE_KEY, json, type Keyspace, partition, type Receipt, text } from 'fulcrum-client';
import { cluster, db, PATIENT, plain } from './support.js';

const HOUR_MS = 3_600_000;
const orders = plain.withCodec(json<{ item: string }>());
const create = (name: string, mode: 'async' | 'leaderless') =>
  db.createKeyspace(name, { mode, groups: 1, codec: text });

describe('codecs', { concurrency: true }, () => {
  it('convert the values of every call, and keep their type', async () => {
    const prefix = ['typed', partition('a}')];
    const key = (n: number) => [...prefix, n];
    const watch = await orders.watch({ prefix }).start();
    await orders.put(key(10), { item: 'tea' });
    await orders.putMany([[key(9), { item: 'jam' }]]);
    await orders.update(key(10), ([old]) => ({ item: `green ${old?.item}` }));
    await orders.put(key(9), { item: 'rice' }, { if: { value: { item: 'jam' } } });
    // @ts-expect-error The type of the handle rejects other values.
    void (() => db.transact((t) => t.put(orders, 'key', 'text')));

    const inTransaction = await db.transact(async (t) => {
      t.put(orders, key(-1), (await t.get(orders, key(9)))!.value);
      return t.scan(orders, { prefix });
    });
    const scanned = [];
    for await (const row of orders.scan({ prefix })) scanned.push(row);
    for (const rows of [inTransaction, scanned, await orders.getMany([-1, 9, 10].map(key))]) {
      const summary = rows.map((row) => `${row?.parts?.[2]} ${row?.value.item}`);
      assert.deepEqual(summary, ['-1 rice', '9 rice', '10 green tea']);
    }
    for await (const event of watch) {
      assert.deepEqual(event.kind === 'put' && [event.parts, event.value.item], [key(10), 'tea']);
      break;
    }
  });

  it('name the key of a value that they reject, and a watch does not pass it', async () => {
    const key = ['broken', 7];
    const isNamed = (error: unknown) => error instanceof DecodeError && error.message.includes('("broken", 7)');
    const watch = await orders.watch({ key }).start();
    await plain.put(key, Buffer.from([0xff]));
    await assert.rejects(orders.get(key), isNamed);
    await assert.rejects(plain.withCodec(text).scan({ prefix: key }).next(), isNamed);
    assert.deepEqual((await orders.scan({ prefix: key, keysOnly: true }).next()).value?.parts, key);

    await assert.rejects(watch[Symbol.asyncIterator]().next(), isNamed);
    await assert.rejects(orders.watch({ key, resumeToken: watch.resumeToken })[Symbol.asyncIterator]().next(), isNamed);
  });

  it('give results that `JSON.stringify` accepts, with versions that conditions accept', async () => {
    const key = ['json', partition(2n ** 60n)];
    const watch = await orders.watch({ key }).start();
    const written = await orders.put(key, { item: 'tea' });
    const lock = await plain.lock('json-lock');
    const error = await orders.put(key, { item: '' }, { if: 'absent' }).catch((error) => error);
    const event = (await watch[Symbol.asyncIterator]().next()).value;
    await Promise.all([watch.close(), lock.release()]);

    const all = { written, lock, error, event, entry: await orders.get(key), siblings: await orders.siblings(key) };
    const parsed = JSON.parse(JSON.stringify(all));
    assert.deepEqual(parsed.entry.value, { item: 'tea' });
    assert.deepEqual(parsed.entry.parts, ['json', { partition: `${2n ** 60n}` }]);
    assert.deepEqual(
      [parsed.event.kind, parsed.error.code, parsed.lock.token],
      ['put', 'CONDITION_FAILED', `${lock.token}`],
    );
    await orders.delete(key, { if: { version: parsed.written.version } });
  });
});

describe('update', () => {
  it('wins against a write in each attempt, and shares no transaction with its function', async () => {
    const keys = plain.withCodec(text);
    await keys.put('starving', '0', { ttlMs: HOUR_MS });
    const before = (await keys.get('starving'))!;

    const rivals: Promise<unknown>[] = [];
    const merge = async () => {
      // Only a read lock delays the rival. It then finds no counter, and changes nothing.
      rivals.push(keys.increment('starving').catch(() => {}));
      await Promise.race([rivals.at(-1), sleep(300)]);
      await db.transact((t) => t.increment(keys, 'merges'));
      assert.equal((await keys.get('merges'))?.value, `${rivals.length}`);
      return 'merged';
    };
    const { version, existed, receipt } = await keys.update('starving', merge);
    await Promise.all(rivals);

    const after = (await keys.get('starving'))!;
    assert.deepEqual([after.value, after.version, after.expiresAtMs], ['merged', version, before.expiresAtMs]);
    assert.deepEqual([existed, receipt.group], [true, before.receipt.group]);
  });

  it('deletes a key only with the marker', async () => {
    await orders.put('marker', { item: 'tea' });
    // @ts-expect-error The function must return a value.
    const forgetful = orders.update('marker', ([order]) => void (order!.item = 'jam'));
    await assert.rejects(forgetful, /nothing was written.*DELETE_KEY/);
    assert.deepEqual((await orders.get('marker'))?.value, { item: 'tea' });

    await orders.update('marker', async ([order]) => (order?.item === 'tea' ? DELETE_KEY : { item: 'jam' }));
    assert.equal(await orders.get('marker'), undefined);
  });
});

describe('expiries', { concurrency: true }, () => {
  async function check(keyspace: Keyspace<string>) {
    const expiry = async (key = 'touched') => (await keyspace.get(key))!.expiresAtMs;
    assert.equal(await keyspace.touch('touched', HOUR_MS), false);
    await keyspace.put('forever', 'v');
    assert.deepEqual([await keyspace.touch('forever', 1000), await expiry('forever')], [true, 0]);

    await keyspace.put('touched', 'a', { ttlMs: HOUR_MS });
    const first = await expiry();
    await keyspace.update('touched', ([old]) => `${old}b`);
    assert.deepEqual([await keyspace.touch('touched', 1000), await expiry()], [true, first]);

    await keyspace.touch('touched', 3 * HOUR_MS);
    assert.ok((await expiry()) > first + HOUR_MS);
    assert.equal((await keyspace.get('touched'))?.value, 'ab');
    await keyspace.update('touched', () => 'c', { ttlMs: HOUR_MS / 2 });
    assert.ok((await expiry()) < first);
  }

  it('survive an update, and grow with `touch`', () => check(plain.withCodec(text)));
  it('do so in an async keyspace', async () => check(await create('touch-async', 'async')));

  it('do so in a leaderless keyspace, unless the key has siblings', async () => {
    const keyspace = await create('touch-leaderless', 'leaderless');
    await check(keyspace);
    await keyspace.put('touched', 'sibling', { blind: true });
    await assert.rejects(keyspace.touch('touched', HOUR_MS), { code: 'CONFLICT' });

    const other = connect(cluster.router, PATIENT).keyspace(keyspace.name).withSession(keyspace.sessionToken());
    assert.equal((await other.siblings('touched')).values.length, 2);
  });
});

describe('session tokens', () => {
  const tokenOf = (hex: string) => Buffer.from(hex, 'hex').toString('base64url');
  const varint = (n: number): string =>
    n < 128 ? Buffer.of(n).toString('hex') : (128 + (n % 128)).toString(16) + varint(Math.floor(n / 128));

  it('pass a session to another client', async () => {
    const writer = plain.withSession(null);
    assert.equal(writer.sessionToken(), '');
    const { receipt } = await writer.put('session', 'mine');

    const reader = connect(cluster.router, PATIENT)
      .keyspace('plain', { codec: text })
      .withSession(writer.sessionToken());
    assert.equal(reader.sessionToken(), writer.sessionToken());
    const entry = (await reader.get('session'))!;
    assert.deepEqual([entry.value, entry.receipt.asked], ['mine', 'session']);
    assert.ok(entry.receipt.index >= receipt.index);
  });

  it('send reads to the primary while the position of a group is unknown', async () => {
    const { receipt } = await plain.put('unknown-position', '');
    const entry = `08${varint(receipt.group)}1200`;
    const token = tokenOf(`080112${varint(entry.length / 2)}${entry}`);
    const session = plain.withSession(token);
    assert.equal(session.sessionToken(), token);

    const receipts: Receipt[] = [];
    await session.get('unknown-position', { onReceipt: (each) => receipts.push(each) });
    assert.equal(receipts[0]?.role, 'primary');
    assert.notEqual(session.sessionToken(), token);
  });

  it('reject other text, and a forged token affects only its handle', async () => {
    for (const bad of ['no token', 'undefined', 'AAAA', tokenOf('2001'), tokenOf(`08${'ff'.repeat(9)}01`)]) {
      assert.throws(() => plain.withSession(bad), { code: 'INVALID' }, bad);
    }

    const forged = plain.withSession(tokenOf('08ffffff7f'));
    const failing = assert.rejects(forged.get('forged'), { code: 'HISTORY_LOST' });
    assert.equal(await plain.get('forged', { level: 'session' }), undefined);
    await failing;
  });
});

// The history that requests carry. Scripted gRPC servers take the place of the routers.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { BatchError } from 'fulcrum-client';
import { numberOf, v1 } from '#dist/wire.js';
import {
  ABORTED,
  BUSY,
  COMMITTED,
  EXPIRED,
  GOT,
  LOST,
  READ,
  REJECTED,
  scripted,
  STOPPED,
  UNKNOWN,
  WRITTEN,
} from './scripted.js';

describe('the history of a call', () => {
  it('has the last response of any router', async (t) => {
    const { keyspace, routers } = await scripted(t, LOST, STOPPED, UNKNOWN, LOST, GOT, GOT);
    await keyspace.get('key');
    await keyspace.get('key');
    assert.equal(routers.states, 'none UNSPECIFIED UNSPECIFIED FAILED FAILED none');
    // The four pauses take more than 30 ms.
    assert.ok(numberOf(routers.histories[4]!.elapsedUs) > 30_000);
  });

  it('continues under a new client id', async (t) => {
    const { keyspace, routers } = await scripted(t, BUSY, EXPIRED, WRITTEN);
    await keyspace.put('key', '');
    assert.equal(routers.states, 'none FAILED ANSWERED');
  });

  it('omits the time of the application from a resumed scan', async (t) => {
    const page = { rows: [{ key: Buffer.from('key'), value: {} }], resumeToken: Buffer.from('1') };
    const { keyspace, routers } = await scripted(t, { scan: page }, page, BUSY, {});
    let askedAt = Infinity;
    for await (const _ of keyspace.scan()) {
      await sleep(100);
      askedAt = performance.now();
    }
    assert.ok(numberOf(routers.histories[3]!.elapsedUs) <= (performance.now() - askedAt) * 1000);
    assert.equal(routers.states, 'none ANSWERED ANSWERED FAILED');
  });

  it('covers the parts and the repeated items of a batch', async (t) => {
    const first = { batchGet: { items: [BUSY, BUSY, ...Array(1022).fill({})], receipts: [{}] } };
    const repeated = { batchGet: { items: [{}, {}] } };
    const { keyspace, routers } = await scripted(t, first, repeated, { batchGet: { items: [{}] } });
    await keyspace.getMany(Array.from({ length: 1025 }, (_, index) => `${index}`));
    assert.equal(routers.states, 'none FAILED ANSWERED');
  });

  it('does not recover after a final failure in a batch', async (t) => {
    const { keyspace, routers } = await scripted(t, { batchWrite: { items: [BUSY, UNKNOWN] } }, WRITTEN);
    await assert.rejects(keyspace.deleteMany(['1', '2']), BatchError);
    assert.equal(routers.states, 'none CONCURRENT');
  });

  it('covers all runs of a transaction', async (t) => {
    const { db, routers } = await scripted(t, READ, ABORTED, READ, COMMITTED);
    const names = ['a', 'b'];
    await db.transact(async (tx) => {
      await tx.get(db.keyspace(names.shift()!), 'key');
      tx.put(db.keyspace('c'), 'key', '');
    });
    assert.equal(routers.states, 'UNSPECIFIED ANSWERED FAILED ANSWERED');
    const attempts = routers.histories.map((history) => `${history!.keyspace}${history!.transactionAttempt}`);
    assert.deepEqual(attempts, ['a1', 'a1', 'a2', 'a2']);
  });

  it('accompanies only the automatic lookup, which leaves its state', async (t) => {
    const { STATE_ABORTED, STATE_COMMITTED, STATE_UNSPECIFIED } = v1.TransactionOutcomeResponse.State;
    const firstRun = [UNKNOWN, REJECTED, { state: STATE_ABORTED }];
    const secondRun = [EXPIRED, BUSY, { state: STATE_UNSPECIFIED }];
    const { db, keyspace, routers } = await scripted(t, ...firstRun, ...secondRun, { state: STATE_COMMITTED });
    const unknown = await db.transact(async (tx) => tx.put(keyspace, 'key', '')).catch((error) => error);
    assert.equal(await unknown.lookUp(), true);

    assert.equal(routers.states, 'UNSPECIFIED FAILED FAILED FAILED ANSWERED ANSWERED none');
    const retry = routers.histories[5]!;
    assert.deepEqual([retry.keyspace, retry.transactionAttempt], ['a', 2]);
    assert.ok(numberOf(retry.elapsedUs) > numberOf(routers.histories[4]!.elapsedUs));
  });

  it('gives its state to one of two concurrent reads', async (t) => {
    const { db, keyspace, routers } = await scripted(t, READ, BUSY, READ, COMMITTED);
    await db.transact((tx) => Promise.all([tx.get(keyspace, '1'), tx.get(keyspace, '2')]));
    assert.equal(routers.states, 'UNSPECIFIED CONCURRENT ANSWERED ANSWERED');
  });
});

// Batches of several requests show no part of a transaction.

import assert from 'node:assert/strict';
import { randomInt } from 'node:crypto';
import { describe, it } from 'node:test';
import type { Receipt, Row } from 'fulcrum-client';
import { v1 } from '#dist/wire.js';
import { BUSY, scripted } from './scripted.js';
import { db, plain, range } from './support.js';

const action = v1.ErrorAction.ERROR_ACTION_FIX_REQUEST;
const TOO_LARGE = { error: { code: 'INVALID', action } };

const values = (value: string, count: number) => range(count).map(() => ({ value: { value: Buffer.from(value) } }));
const answer = (items: object[], moment = '') => ({
  batchGet: { items, moment: Buffer.from(moment), receipts: [{ whole: true }] },
});
const sum = (rows: (Row | undefined)[]) => rows.reduce((total, row) => total + Number(`${row?.value ?? 0}`), 0);

describe('a whole batch', () => {
  const fillers = { '3,000 keys': Array(2980).fill('whole/absent'), '18 MiB': Array(18).fill('whole/large') };
  for (const [name, between] of Object.entries(fillers)) {
    it(`of ${name} has the right total beside transfers`, async () => {
      const givers = range(10).map((number) => `whole/${name}/giver/${number}`);
      const takers = range(10).map((number) => `whole/${name}/taker/${number}`);
      await plain.put('whole/large', Buffer.alloc(1 << 20));
      const moved = new Set<number>();
      let isOver = false;

      const transfers = async () => {
        while (!isOver) {
          await db.transact((t) => {
            t.increment(plain, givers[randomInt(10)]!, -1);
            t.increment(plain, takers[randomInt(10)]!, 1);
          });
        }
      };
      const reads = async () => {
        while (moved.size < 6 && !isOver) {
          const receipts: Receipt[] = [];
          const onReceipt = (receipt: Receipt) => receipts.push(receipt);
          const rows = await plain.getMany([...givers, ...between, ...takers], { onReceipt });
          const taken = sum(rows.slice(-10));
          assert.equal(sum(rows.slice(0, 10)) + taken, 0);
          assert.ok(receipts.every(({ whole }) => whole));
          moved.add(taken);
        }
      };
      await Promise.all([transfers(), reads()].map((task) => task.finally(() => (isOver = true))));
    });
  }

  it('keeps its moment, and starts again after a failed key', async (t) => {
    const { keyspace, routers } = await scripted(
      t,
      answer(values('old', 1024), 'first'),
      answer([BUSY]),
      answer([...values('new', 1023), TOO_LARGE], 'second'),
      answer(values('new', 1)),
      answer(values('new', 1)),
    );
    const rows = await keyspace.getMany(range(1025).map(String));
    assert.equal(rows.filter((row) => `${row?.value}` === 'new').length, 1025);
    assert.deepEqual(
      routers.batches.map(({ keys, hasMore, moment }) => `${keys.length} ${hasMore} ${moment}`),
      ['1024 true ', '1 false first', '1024 true ', '1 true second', '1 false second'],
    );
  });

  it('ends if it makes no progress', async (t) => {
    const { keyspace } = await scripted(t, answer([{}, TOO_LARGE], 'first'), answer([TOO_LARGE]));
    await assert.rejects(keyspace.getMany(['1', '2']), { code: 'INVALID' });
  });

  it('starts again once if it loses its moment, and then names the option of this package', async (t) => {
    const first = answer(values('', 1024), 'first');
    const lost = { error: { code: 'NOT_WHOLE', action, message: 'use `allow_torn`' } };
    const { keyspace, routers } = await scripted(t, first, lost, first, lost);
    await assert.rejects(keyspace.getMany(range(1025).map(String)), { code: 'NOT_WHOLE', message: 'use `allowTorn`' });
    assert.equal(routers.batches.map(({ moment }) => moment).join(), ',first,,first');
  });
});

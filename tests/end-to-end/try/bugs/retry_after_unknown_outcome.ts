// From orders.ts. The bug: the program places an order again after an unknown outcome.

import assert from 'node:assert/strict';
import { ConditionFailedError, connect, json, UnknownOutcomeError } from 'fulcrum-client';
import { exempt } from 'fulcrum-client/testing';

const db = connect();
const shop = await db.createKeyspace('shop', { groups: 2, codec: json<number>() });
await exempt(db, (setup) => setup.keyspace('shop').put(['sold', 'tea'], '10'));

async function place(order: number): Promise<void> {
  try {
    await db.transact((t) => {
      t.increment(shop, ['sold', 'tea'], 1);
      if (process.env['FIXED']) t.require(shop, ['order', order], 'absent');
      t.put(shop, ['order', order], 1);
    });
  } catch (error) {
    if (error instanceof UnknownOutcomeError) return place(order);
    if (!(error instanceof ConditionFailedError)) throw error;
  }
}

for (const order of [1001, 1002, 1003]) await place(order);
assert.equal((await shop.get(['sold', 'tea']))?.value, 13);

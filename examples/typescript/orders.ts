// Orders with stock and an index. A customer has at most 3 open orders, and the stock never drops below 0.

import { randomUUID } from 'node:crypto';
import { ConditionFailedError, connect, json, partition } from 'fulcrum-client';

const db = connect();
const orders = await db.createKeyspace('ts-shop', { groups: 2, existOk: true, codec: json<{ item: string }>() });
const stock = orders.withCodec(json<number>());

async function place(customer: string, item: string): Promise<string> {
  const prefix = ['open', partition(customer)];
  try {
    return await db.transact(async (t) => {
      // The commit fails, and the function runs again, if another order has entered this range.
      if ((await t.scan(orders, { prefix, limit: 3 })).length === 3) return 'too many open orders';
      t.increment(stock, ['stock', item], -1, { atLeast: 0 });
      t.put(orders, [...prefix, Date.now(), randomUUID()], { item });
      return 'placed';
    });
  } catch (error) {
    if (error instanceof ConditionFailedError) return 'sold out';
    throw error;
  }
}

await orders.deletePrefix(['open']);
await stock.put(['stock', 'tea'], 5);
for (const customer of ['alice', 'bob']) {
  const results = await Promise.all(Array.from({ length: 8 }, () => place(customer, 'tea')));
  console.log(`${customer}: ${results.filter((result) => result === 'placed').length} of 8 orders placed`);
}
for await (const { parts, value } of orders.scan({ prefix: ['open', partition('alice')], reverse: true, limit: 1 })) {
  console.log(`newest order: ${value.item} at ${parts?.[2]}`);
}

// Orders with stock and an index. A customer has at most 3 open orders, and the stock never drops below 0.

import { randomUUID } from "node:crypto";
import { ConditionFailedError, connect } from "fulcrum-client";

const db = await connect();
const shop = await db.createKeyspace("ts-shop", { groups: 2, existOk: true });

async function place(customer: string, item: string): Promise<string> {
  const key = `open/{${customer}}/${Date.now()}-${randomUUID()}`;
  try {
    return await db.transact(async (t) => {
      // The commit fails, and the function runs again, if another order has entered this range.
      const open = await t.scan(shop, {
        prefix: `open/{${customer}}/`,
        limit: 3,
      });
      if (open.length === 3) return "too many open orders";
      t.increment(shop, `stock/${item}`, -1, { atLeast: 0 });
      t.put(shop, key, item);
      return "placed";
    });
  } catch (error) {
    if (error instanceof ConditionFailedError) return "sold out";
    throw error;
  }
}

await shop.deletePrefix("open/");
await shop.put("stock/tea", "5");
for (const customer of ["alice", "bob"]) {
  const results = await Promise.all(
    Array.from({ length: 8 }, () => place(customer, "tea")),
  );
  console.log(
    `${customer}: ${results.filter((result) => result === "placed").length} of 8 orders placed`,
  );
}
for await (const { key } of shop.scan({
  prefix: "open/{alice}/",
  reverse: true,
  limit: 1,
})) {
  console.log(`newest order: ${key}`);
}

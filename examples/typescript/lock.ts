// Ten workers take turns to issue invoice numbers. The fence rejects the write of a worker that has lost the lock.

import { connect, json } from 'fulcrum-client';

const db = connect();
const billing = await db.createKeyspace('ts-billing', { groups: 2, existOk: true, codec: json<number>() });

function issueInvoice(): Promise<void> {
  return billing.withLock('lock', async (lock) => {
    const invoice = ((await billing.get('last-invoice'))?.value ?? 0) + 1;
    await db.transact((t) => {
      t.fence(lock);
      t.put(billing, 'last-invoice', invoice);
    });
    console.log(`invoice ${invoice}, token ${lock.token}, failed attempts ${lock.failedAttempts}`);
  });
}

await Promise.all(Array.from({ length: 10 }, issueInvoice));

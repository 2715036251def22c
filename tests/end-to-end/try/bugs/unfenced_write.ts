// From lock.ts. The bug: the write under the lock has no fence.

import assert from 'node:assert/strict';
import { setTimeout } from 'node:timers/promises';
import { connect, json, LeaseLostError } from 'fulcrum-client';
import { startDevCluster } from 'fulcrum-client/testing';

const cluster = await startDevCluster();
const db = connect(cluster.router);
const billing = await db.createKeyspace('billing', { groups: 2, codec: json<number>() });
const issued: number[] = [];

async function issueInvoice(): Promise<void> {
  try {
    await billing.withLock('lock', async (lock) => {
      const invoice = ((await billing.get('last-invoice'))?.value ?? 0) + 1;
      await setTimeout(100); // renders the invoice
      await db.transact((t) => {
        if (process.env['FIXED']) t.fence(lock);
        t.put(billing, 'last-invoice', invoice);
      });
      issued.push(invoice);
    });
  } catch (error) {
    if (!(error instanceof LeaseLostError)) throw error;
  }
}

await Promise.all(Array.from({ length: 4 }, issueInvoice));
assert.deepEqual(issued, [...new Set(issued)]);
await cluster.stop();

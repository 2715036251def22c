// The first page of a scan travels in the pipeline, and a stream continues after it.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import type { Row } from 'fulcrum-client';
import { v1 } from '#dist/wire.js';
import { BUSY, scripted } from './scripted.js';

const { STALENESS_BASIS_CONFIRMING_ROUND, STALENESS_BASIS_LEASE } = v1.StalenessBasis;

function page(key: string, token = '', receipt: v1.IReceipt = {}): v1.IScanPage {
  const rows = [{ key: Buffer.from(key), value: {} }];
  return { rows, count: 1, resumeToken: Buffer.from(token), receipts: [receipt] };
}

async function keysOf(rows: AsyncIterable<Row>): Promise<string> {
  let keys = '';
  for await (const { key } of rows) keys += key;
  return keys;
}

describe('a scan', () => {
  it('of one page opens no stream', async (t) => {
    const script = [BUSY, { scan: page('a') }, { scan: { count: 7 } }, { scan: page('b', 'more') }];
    const { keyspace, routers } = await scripted(t, ...script);
    assert.equal(await keysOf(keyspace.scan()), 'a');
    assert.equal(await keyspace.count(), 7);
    assert.equal(await keysOf(keyspace.scan({ limit: 1 })), 'b');
    assert.deepEqual(routers.scans, []);
  });

  it('continues with the token and the rest of the limit', async (t) => {
    const { keyspace, routers } = await scripted(t, { scan: page('a', '1') }, page('b', '2'), page('c', '3'));
    assert.equal(await keysOf(keyspace.scan({ limit: 3 })), 'abc');
    assert.equal(routers.scans.map(({ resumeToken, limit }) => `${resumeToken} ${limit}`).join(), '1 2,2 1');
  });

  for (const hasCut of [true, false]) {
    it(`${hasCut ? 'with a cut has its' : 'without a cut has no'} stream during the first page`, async (t) => {
      const basis = hasCut ? STALENESS_BASIS_CONFIRMING_ROUND : STALENESS_BASIS_LEASE;
      const { keyspace, routers } = await scripted(t, { scan: page('a', '1', { whole: true, basis }) }, page('b'));
      const seen = [];
      for await (const { key } of keyspace.scan()) seen.push(`${key} ${routers.scans.length}`);
      assert.deepEqual(seen, [`a ${Number(hasCut)}`, 'b 1']);
    });
  }
});

// The package renews the snapshot of a long read while the application reads, and ends it afterwards.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import type { Keyspace } from 'fulcrum-client';
import { v1 } from '#dist/wire.js';
import { BUSY, REJECTED, scripted } from './scripted.js';
import { range, skipTime, until } from './support.js';

const rowsOf = (keys: string) => [...keys].map((key) => ({ key: Buffer.from(key), value: {} }));
const receipts = [{ whole: true, basis: v1.StalenessBasis.STALENESS_BASIS_CONFIRMING_ROUND }];
const FIRST_PAGE = {
  scan: { rows: rowsOf('abc'), count: 3, resumeToken: Buffer.from('1'), snapshot: Buffer.from('S'), receipts },
};
const LAST_PAGE = { rows: rowsOf('d'), count: 1 };

function answer(items: object[], snapshot = '') {
  return { batchGet: { items, moment: Buffer.from(snapshot), snapshot: Buffer.from(snapshot), receipts } };
}
const first = (snapshot: string) => answer(Array(1024).fill({}), snapshot);
const getMany = (keyspace: Keyspace) => keyspace.getMany(range(1025).map(String));

async function leaveScan(keyspace: Keyspace): Promise<void> {
  for await (const row of keyspace.scan()) return assert.ok(row);
}

describe('the snapshot of a long read', () => {
  it('is kept while the application reads, and ends at the last page', async (t) => {
    const { db, keyspace, routers } = await scripted(t, FIRST_PAGE, LAST_PAGE);
    const expected: Record<string, string> = { a: '', b: '', c: 'keep S', d: 'keep S,end S' };
    for await (const { key } of keyspace.scan()) {
      await until(() => routers.snapshotCalls.join() === expected[`${key}`]);
      assert.equal(routers.scans.length, Number(`${key}` === 'd'), 'the first page does not wait for a stream');
      skipTime(31_000);
    }
    await db.close();
    assert.equal(routers.snapshotCalls.join(), 'keep S,end S');
  });

  const cases: [string, (keyspace: Keyspace) => Promise<unknown>, object[], string][] = [
    ['a scan that is left', leaveScan, [FIRST_PAGE], 'end S'],
    ['a limit', (keyspace) => keyspace.scan({ limit: 3 }).next(), [FIRST_PAGE], 'end S'],
    ['a count', (keyspace) => keyspace.count(), [FIRST_PAGE, BUSY, LAST_PAGE], 'end S'],
    ['a short count', (keyspace) => keyspace.count(), [{ scan: {} }], ''],
    ['a batch', getMany, [first('S'), answer([{}])], 'end S'],
    ['a failed batch', (keyspace) => assert.rejects(getMany(keyspace)), [first('S'), REJECTED], 'end S'],
    ['a restarted batch', getMany, [first('S'), answer([BUSY]), first('T'), answer([{}])], 'end S,end T'],
  ];
  for (const [name, read, script, expected] of cases) {
    it(`is gone after ${name}`, async (t) => {
      const { db, keyspace, routers } = await scripted(t, ...script);
      await read(keyspace);
      await db.close();
      assert.equal(routers.snapshotCalls.sort().join(), expected);
    });
  }
});

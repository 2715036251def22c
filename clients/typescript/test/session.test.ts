// Receipts, and how they change a session token.

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { Session } from '#dist/session.js';
import { receiptOf, v1 } from '#dist/wire.js';

test('a receipt has every field of its message', () => {
  const fields = Object.keys(v1.Receipt.prototype).sort();
  assert.deepEqual(Object.keys(receiptOf(new v1.Receipt())).sort(), fields);
});

test('a local read advances a position, but creates none', () => {
  let session = new Session();
  for (const [role, basis, index, expected] of [
    [v1.Role.ROLE_BACKUP, v1.StalenessBasis.STALENESS_BASIS_READ_LEASE, 9, 0],
    [v1.Role.ROLE_BACKUP, v1.StalenessBasis.STALENESS_BASIS_HEARTBEAT_ACK, 7, 0],
    [v1.Role.ROLE_PRIMARY, v1.StalenessBasis.STALENESS_BASIS_LEASE, 10, 10],
    [v1.Role.ROLE_BACKUP, v1.StalenessBasis.STALENESS_BASIS_READ_LEASE, 11, 11],
  ] as const) {
    session.observe(new v1.Receipt({ group: 1, mapVersion: 1, epoch: 1, index, role, basis }));
    session = session.import(session.export());
    assert.equal(session.token()?.groups?.[1]?.index, expected);
  }
});

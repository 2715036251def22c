// The helpers for the tests of an application.

import assert from 'node:assert/strict';
import { it } from 'node:test';
import { connect, text } from 'fulcrum-client';
import { exempt } from 'fulcrum-client/testing';
import { cluster, PATIENT } from './support.js';

it('exempt uses the address for the set-up only under `fulcrum try`', async (t) => {
  const closed = connect(cluster.router);
  await closed.close();
  assert.ok(await exempt(closed, (setup) => setup === closed));

  process.env['FULCRUM_TRY_SETUP'] = cluster.router;
  t.after(() => delete process.env['FULCRUM_TRY_SETUP']);
  const seeded = await exempt(closed, async (setup) => {
    const keyspace = await setup.createKeyspace('exempt', { groups: 1, codec: text });
    await keyspace.put('key', 'seed');
    return keyspace;
  });
  await assert.rejects(seeded.get('key'), { code: 'CLOSED' });

  const db = connect(cluster.router, PATIENT);
  t.after(() => db.close());
  assert.equal((await db.keyspace('exempt', { codec: text }).get('key'))?.value, 'seed');
});

// When the client retries, leaves a router, changes its connection, and takes a new client id.

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { readFileSync } from 'node:fs';
import net from 'node:net';
import { describe, it } from 'node:test';
import { connect } from 'fulcrum-client';
import { now } from '#dist/deadline.js';
import { v1 } from '#dist/wire.js';
import { GOT, RECONNECT, RETIRED, scripted, scriptedAt, STOPPED, UNKNOWN, WRITTEN } from './scripted.js';
import { PACKAGE, range, skipTime, until } from './support.js';

type Row = { code: string; action: string; retried: boolean; in_doubt: boolean; leaves: string };
const TABLE: Row[] = JSON.parse(readFileSync(`${PACKAGE}/../retries.json`, 'utf8'));

function failure(code: string) {
  const name = `ERROR_ACTION_${TABLE.find((row) => row.code === code)!.action}`;
  return { error: { code, action: v1.ErrorAction[name as keyof typeof v1.ErrorAction] } };
}

describe('the table of retries', () => {
  for (const { code, retried, in_doubt, leaves } of TABLE) {
    it(code, async (t) => {
      for (const hasHealthySpare of [true, false]) {
        const script = [code, 'INVALID', 'INVALID'].map(failure);
        const { keyspace, routers } = await scriptedAt(t, hasHealthySpare ? 'A,B' : '127.0.0.1:1,A', script);
        const error = await keyspace.put('key', '').catch((error) => error);
        await assert.rejects(keyspace.put('key', ''));

        const [first, second] = routers.arrivals;
        const mustLeave = leaves === 'always' || (leaves === 'for_healthy' && hasHealthySpare);
        assert.equal(first!.client === second!.client && first!.sequence === second!.sequence, retried);
        assert.equal(error.code === 'UNKNOWN', in_doubt);
        assert.equal(first!.connection !== second!.connection, mustLeave);
      }
    });
  }
});

describe('a change of the connection', { concurrency: true }, () => {
  it('keeps the key of a call, and gives new calls a new id', async (t) => {
    const { keyspace, routers } = await scriptedAt(t, 'A', [UNKNOWN, WRITTEN, WRITTEN, WRITTEN]);
    await keyspace.put('key', '');
    await keyspace.put('key', '');
    const { connection } = routers.arrivals[2]!;
    connection.goaway();
    await until(() => connection.closed || connection.destroyed);
    await keyspace.put('key', '');

    const [first, retry, second, third] = routers.arrivals.map(({ client }) => client);
    assert.ok(first === retry && first! < second! && second! < third!, `${[first, retry, second, third]}`);
  });

  it('replaces a reused key unless the write is in doubt', async (t) => {
    const reused = failure('IDEMPOTENCY_KEY_REUSED');
    const batch = { batchWrite: { items: [reused] } };
    const { keyspace, routers } = await scripted(t, reused, WRITTEN, batch, WRITTEN, UNKNOWN, reused);
    await keyspace.put('key', '');
    await keyspace.putMany([['key', '']]);
    await assert.rejects(keyspace.put('key', ''), { code: 'UNKNOWN' });

    const clients = routers.arrivals.map(({ client }) => client);
    assert.ok(clients[0]! < clients[1]! && clients[1]! < clients[3]! && clients.length === 6, `${clients}`);
  });

  it('puts no write in doubt if the router retires the pipeline', async (t) => {
    const { keyspace, routers } = await scripted(t, RECONNECT, RETIRED, failure('INVALID'));
    await assert.rejects(keyspace.put('key', ''), { code: 'INVALID', nothingApplied: true });
    assert.equal(routers.states, 'none UNSPECIFIED UNSPECIFIED');
    assert.ok(routers.arrivals.every(({ router }) => router === 0));
  });

  for (const code of ['UNREACHABLE', 'NOT_PRIMARY']) {
    it(`happens once per second during ${code}`, async (t) => {
      const begunAt = now();
      const { keyspace, routers } = await scriptedAt(
        t,
        'A',
        range(1000).map(() => failure(code)),
      );
      keyspace.get('key').catch(() => {});
      await until(() => new Set(routers.arrivals.map(({ connection }) => connection)).size >= 4);
      // The first change needs no pause.
      assert.ok(now() - begunAt >= 2000);
    });
  }

  it('happens once per second at a balancer without routers', async (t) => {
    const accepted = [];
    const server = net.createServer((socket) => accepted.push(socket.destroy())).listen(0, '127.0.0.1');
    await once(server, 'listening');
    t.after(() => server.close());
    await assert.rejects(connect(`127.0.0.1:${(server.address() as net.AddressInfo).port}`).ready({ timeoutMs: 1500 }));
    assert.ok(accepted.length <= 2);
  });

  it('precedes the retirement, and fetches the id', async (t) => {
    const { keyspace, routers } = await scripted(t, WRITTEN, WRITTEN);
    routers.idFields = { retiresInMs: 1000 };
    await keyspace.put('key', '');
    routers.idFields = {};
    await until(() => routers.arrivals[0]!.connection.destroyed);
    const prepared = routers.idRequests.length;
    await keyspace.put('key', '');
    assert.deepEqual([routers.arrivals[1]!.router, routers.arrivals[1]!.client], [0, prepared]);
  });
});

describe('the first router', () => {
  it('gets the calls again when it is ready', async (t) => {
    const { keyspace, routers } = await scripted(t, STOPPED, GOT, GOT, GOT);
    routers.idFields = { notReady: true };
    await keyspace.get('key');
    skipTime(30_000);
    await until(() => routers.idRequests.some(({ connection }) => connection.destroyed));
    await keyspace.get('key');

    routers.idFields = {};
    skipTime(10_000);
    await until(() => routers.arrivals[2]!.connection.destroyed);
    await keyspace.get('key');
    assert.equal(routers.arrivals.map(({ router }) => router).join(), '0,1,1,0');
  });
});

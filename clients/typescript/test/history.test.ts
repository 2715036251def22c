// The history that requests carry. Scripted gRPC servers take the place of the routers.

import assert from 'node:assert/strict';
import { once } from 'node:events';
import http2 from 'node:http2';
import type net from 'node:net';
import { describe, it, type TestContext } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { BatchError, connect } from 'fulcrum-client';
import { numberOf, v1 } from '#dist/wire.js';

const BUSY = { error: { code: 'OVERLOADED', action: v1.ErrorAction.ERROR_ACTION_RETRY } };
const STOPPED = { error: { code: 'STOPPED', action: v1.ErrorAction.ERROR_ACTION_RETRY } };
const UNKNOWN = { error: { code: 'UNKNOWN', action: v1.ErrorAction.ERROR_ACTION_CHECK_OUTCOME } };
const EXPIRED = { error: { code: 'OUTCOME_EXPIRED', action: v1.ErrorAction.ERROR_ACTION_FIX_REQUEST } };
const ABORTED = { error: { code: 'ABORTED', action: v1.ErrorAction.ERROR_ACTION_RESTART_TRANSACTION } };
const REJECTED = { error: { code: 'UNAUTHENTICATED', action: v1.ErrorAction.ERROR_ACTION_FIX_REQUEST } };
const GOT = { get: { receipt: {} } };
const WRITTEN = { write: { outcome: { applied: { version: 1 } }, receipt: {} } };
const READ = { read: { observed: [{}] } };
const COMMITTED = { commit: { committed: {} } };
/** Ends the stream without a response. */
const LOST = {};

function send(stream: http2.ServerHttp2Stream, message: { finish(): Uint8Array }): void {
  const bytes = message.finish();
  const prefix = Buffer.alloc(5);
  prefix.writeUInt32BE(bytes.length, 1);
  stream.write(Buffer.concat([prefix, bytes]));
}

function endAsBusy(stream: http2.ServerHttp2Stream): void {
  const details = [{ typeUrl: '/fulcrum.v1.Error', value: v1.Error.encode(BUSY.error).finish() }];
  const status = Buffer.from(v1.RpcStatus.encode({ details }).finish()).toString('base64');
  stream.on('wantTrailers', () => stream.sendTrailers({ 'grpc-status': 14, 'grpc-status-details-bin': status })).end();
}

/** Gives each request the next response of a script, and records its history. */
class Routers {
  readonly histories: (v1.CallHistory | null)[] = [];

  constructor(private readonly script: object[]) {}

  get states(): string {
    const names = this.histories.map((history) => (history ? v1.CallHistory.State[history.state] : 'none'));
    return names.join(' ').replaceAll('STATE_', '');
  }

  serve(stream: http2.ServerHttp2Stream, headers: http2.IncomingHttpHeaders): void {
    let unread = Buffer.alloc(0);
    stream.on('error', () => {}).respond({}, { waitForTrailers: !headers[':path']!.endsWith('/Pipeline') });
    stream.on('data', (chunk: Buffer) => {
      unread = Buffer.concat([unread, chunk]);
      while (unread.length >= 5 && unread.length >= 5 + unread.readUInt32BE(1)) {
        const end = 5 + unread.readUInt32BE(1);
        this.respond(stream, headers, unread.subarray(5, end));
        unread = unread.subarray(end);
      }
    });
  }

  private respond(stream: http2.ServerHttp2Stream, headers: http2.IncomingHttpHeaders, request: Buffer): void {
    const path = headers[':path']!;
    if (path.endsWith('/OpenSession')) return send(stream, v1.OpenSessionResponse.encode({}));
    if (path.endsWith('/GetKeyspace'))
      return send(stream, v1.Keyspace.encode({ options: { mode: v1.Mode.MODE_SYNC } }));
    if (path.endsWith('/Scan') || path.endsWith('/GetOutcome')) {
      const header = headers['fulcrum-call-bin'];
      const response = this.next(header ? v1.CallHistory.decode(Buffer.from(`${header}`, 'base64')) : null);
      const type = path.endsWith('/Scan') ? v1.ScanPage : v1.TransactionOutcomeResponse;
      if (response !== BUSY) send(stream, type.encode(response));
      return endAsBusy(stream);
    }

    const isKv = path.endsWith('Kv/Pipeline');
    const calls = isKv ? v1.PipelineRequest.decode(request).ops : v1.TransactionPipelineRequest.decode(request).calls;
    for (const { id, history } of calls) {
      const answer = this.next(history);
      if (answer === LOST) return void stream.end();
      send(
        stream,
        (isKv ? v1.PipelineResponse : v1.TransactionPipelineResponse).encode({ answers: [{ id, ...answer }] }),
      );
    }
  }

  private next(history: v1.CallHistory | null): object {
    this.histories.push(history);
    return this.script.shift()!;
  }
}

async function scripted(t: TestContext, ...script: object[]) {
  const routers = new Routers(script);
  const addresses = [];
  for (const server of [http2.createServer(), http2.createServer()]) {
    server.on('stream', routers.serve.bind(routers));
    await once(server.listen(0, '127.0.0.1'), 'listening');
    addresses.push(`127.0.0.1:${(server.address() as net.AddressInfo).port}`);
    t.after(() => server.close());
  }
  const db = connect(addresses.join(), { timeoutMs: 30_000 });
  t.after(() => db.close());
  return { db, keyspace: db.keyspace('a'), routers };
}

describe('the history of a call', () => {
  it('has the last response of any router', async (t) => {
    const { keyspace, routers } = await scripted(t, LOST, STOPPED, UNKNOWN, LOST, GOT, GOT);
    await keyspace.get('key');
    await keyspace.get('key');
    assert.equal(routers.states, 'none UNSPECIFIED UNSPECIFIED FAILED FAILED none');
    // The four pauses take more than 30 ms.
    assert.ok(numberOf(routers.histories[4]!.elapsedUs) > 30_000);
  });

  it('continues under a new client id', async (t) => {
    const { keyspace, routers } = await scripted(t, BUSY, EXPIRED, WRITTEN);
    await keyspace.put('key', '');
    assert.equal(routers.states, 'none FAILED ANSWERED');
  });

  it('omits the time of the application from a resumed scan', async (t) => {
    const page = { rows: [{ key: Buffer.from('key'), value: {} }], resumeToken: Buffer.from('1') };
    const { keyspace, routers } = await scripted(t, page, BUSY, {});
    let askedAt = Infinity;
    for await (const _ of keyspace.scan()) {
      await sleep(100);
      askedAt = performance.now();
    }
    assert.ok(numberOf(routers.histories[2]!.elapsedUs) <= (performance.now() - askedAt) * 1000);
    assert.equal(routers.states, 'none ANSWERED FAILED');
  });

  it('covers the parts and the repeated items of a batch', async (t) => {
    const first = { batchGet: { items: [BUSY, BUSY, ...Array(1022).fill({})] } };
    const { keyspace, routers } = await scripted(t, first, GOT, GOT, { batchGet: { items: [{}] } });
    await keyspace.getMany(Array.from({ length: 1025 }, (_, index) => `${index}`));
    assert.equal(routers.states, 'none FAILED CONCURRENT ANSWERED');
  });

  it('does not recover after a final failure in a batch', async (t) => {
    const { keyspace, routers } = await scripted(t, { batchWrite: { items: [BUSY, UNKNOWN] } }, WRITTEN);
    await assert.rejects(keyspace.deleteMany(['1', '2']), BatchError);
    assert.equal(routers.states, 'none CONCURRENT');
  });

  it('covers all runs of a transaction', async (t) => {
    const { db, routers } = await scripted(t, READ, ABORTED, READ, COMMITTED);
    const names = ['a', 'b'];
    await db.transact(async (tx) => {
      await tx.get(db.keyspace(names.shift()!), 'key');
      tx.put(db.keyspace('c'), 'key', '');
    });
    assert.equal(routers.states, 'UNSPECIFIED ANSWERED FAILED ANSWERED');
    const attempts = routers.histories.map((history) => `${history!.keyspace}${history!.transactionAttempt}`);
    assert.deepEqual(attempts, ['a1', 'a1', 'a2', 'a2']);
  });

  it('accompanies only the automatic lookup, which leaves its state', async (t) => {
    const { STATE_ABORTED, STATE_COMMITTED, STATE_UNSPECIFIED } = v1.TransactionOutcomeResponse.State;
    const firstRun = [UNKNOWN, REJECTED, { state: STATE_ABORTED }];
    const secondRun = [EXPIRED, BUSY, { state: STATE_UNSPECIFIED }];
    const { db, keyspace, routers } = await scripted(t, ...firstRun, ...secondRun, { state: STATE_COMMITTED });
    const unknown = await db.transact(async (tx) => tx.put(keyspace, 'key', '')).catch((error) => error);
    assert.equal(await unknown.lookUp(), true);

    assert.equal(routers.states, 'UNSPECIFIED FAILED FAILED FAILED ANSWERED ANSWERED none');
    const retry = routers.histories[5]!;
    assert.deepEqual([retry.keyspace, retry.transactionAttempt], ['a', 2]);
    assert.ok(numberOf(retry.elapsedUs) > numberOf(routers.histories[4]!.elapsedUs));
  });

  it('gives its state to one of two concurrent reads', async (t) => {
    const { db, keyspace, routers } = await scripted(t, READ, BUSY, READ, COMMITTED);
    await db.transact((tx) => Promise.all([tx.get(keyspace, '1'), tx.get(keyspace, '2')]));
    assert.equal(routers.states, 'UNSPECIFIED CONCURRENT ANSWERED ANSWERED');
  });
});

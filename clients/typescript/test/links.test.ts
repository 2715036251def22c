// Indirect links: proxies with limits, slow links, names with several addresses, and tokens that change.

import assert from 'node:assert/strict';
import dns from 'node:dns/promises';
import { once } from 'node:events';
import { mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import http2 from 'node:http2';
import { syncBuiltinESMExports } from 'node:module';
import net from 'node:net';
import { tmpdir } from 'node:os';
import { Transform } from 'node:stream';
import { describe, it, type TestContext } from 'node:test';
import { context, trace } from '@opentelemetry/api';
import { AsyncLocalStorageContextManager } from '@opentelemetry/context-async-hooks';
import { connect, type ConnectOptions, type Watch } from 'fulcrum-client';
import { v1 } from '#dist/wire.js';
import { cluster, PATIENT, plain, range, until } from './support.js';

const MIB = 1 << 20;
const ROUTER_PORT = Number(cluster.router.split(':')[1]);
const nextKind = async (watch: Watch) => (await watch[Symbol.asyncIterator]().next()).value.kind;

/** Starts a server, and returns a client of it with its handle of the keyspace `plain`. */
async function through(t: TestContext, server: net.Server, options?: ConnectOptions) {
  await once(server.listen(0, '127.0.0.1'), 'listening');
  const client = connect(`127.0.0.1:${(server.address() as net.AddressInfo).port}`, { ...PATIENT, ...options });
  t.after(() => client.close().then(() => server.close()));
  return { client, keyspace: client.keyspace('plain') };
}

/** An HTTP/2 proxy that enforces the limits of nginx, with smaller numbers of streams. It also checks tokens. */
class Gateway {
  readonly server = http2.createServer({ settings: { maxConcurrentStreams: 8 }, maxSessionMemory: 100 });
  readonly calls: { headers: http2.IncomingHttpHeaders; body: Buffer[]; stream: http2.ServerHttp2Stream }[] = [];
  oversizedStreams = 0;
  private readonly revoked = new Set<unknown>();

  constructor(streamsPerConnection = Infinity) {
    this.server.on('session', (session) => {
      const router = http2.connect(`http://${cluster.router}`, { maxSessionMemory: 100 }).on('error', () => {});
      let count = 0;
      session.on('close', () => router.destroy());
      session.on('stream', (stream, headers) => {
        if (++count === streamsPerConnection) session.close();
        this.forward(
          stream.on('error', () => {}),
          headers,
          router,
        );
      });
    });
  }

  /** Rejects the token from now on, and breaks its streams. */
  revoke(token: string): void {
    this.revoked.add(`Bearer ${token}`);
    for (const { headers, stream } of this.calls) if (this.revoked.has(headers.authorization)) stream.destroy();
  }

  private forward(
    stream: http2.ServerHttp2Stream,
    headers: http2.IncomingHttpHeaders,
    router: http2.ClientHttp2Session,
  ) {
    if (Number(headers['content-length']) > MIB) return stream.respond({ ':status': 413 }, { endStream: true });
    if (this.revoked.has(headers.authorization)) return stream.respond(unauthenticated(), { endStream: true });

    const body: Buffer[] = [];
    this.calls.push({ headers, body, stream });
    const upstream = router.request(headers).on('error', () => stream.destroy());
    stream.on('close', () => upstream.destroy()).pipe(upstream);
    let bytes = 0;
    stream.on('data', (chunk: Buffer) => {
      body.push(chunk);
      bytes += chunk.length;
      if (bytes > MIB) this.oversizedStreams++;
    });

    let trailers = {};
    upstream.on('trailers', (received) => (trailers = received));
    stream.on('wantTrailers', () => stream.sendTrailers(trailers));
    upstream.on('response', (response) => {
      if (stream.closed || stream.destroyed) return;
      stream.respond(response, { waitForTrailers: !response['grpc-status'] });
      upstream.pipe(stream);
    });
  }
}

function unauthenticated(): http2.OutgoingHttpHeaders {
  const error = { code: 'UNAUTHENTICATED', action: v1.ErrorAction.ERROR_ACTION_FIX_REQUEST, message: 'no valid token' };
  const details = [{ typeUrl: '/fulcrum.v1.Error', value: v1.Error.encode(error).finish() }];
  const status = Buffer.from(v1.RpcStatus.encode({ details }).finish());
  return { 'grpc-status': 16, 'grpc-status-details-bin': status.toString('base64') };
}

describe('behind a proxy', { concurrency: true }, () => {
  it('no stream exceeds 1 MiB, and a larger request names the limit', async (t) => {
    const gateway = new Gateway();
    const { keyspace } = await through(t, gateway.server);
    const pairs = range(6).map((n) => [`gateway/${n}`, Buffer.alloc(n === 2 ? 900_000 : 200_000)] as const);
    await Promise.all(pairs.map(([key, value]) => keyspace.put(key, value)));
    await keyspace.putMany([...pairs, ['gateway/0', 'last']]);
    assert.equal(`${(await plain.get('gateway/0'))?.value}`, 'last');

    const rejection = { code: 'INVALID', nothingApplied: true, message: /client_max_body_size/ };
    await assert.rejects(keyspace.put('gateway/large', Buffer.alloc(MIB)), rejection);
    assert.equal(gateway.oversizedStreams, 0);
  });

  it('watches and calls exceed the streams of one connection', async (t) => {
    const { keyspace } = await through(t, new Gateway(12).server);
    const watches = await Promise.all(range(20).map(() => keyspace.watch({ key: 'crowded' }).start()));
    for (const _ of range(15)) await keyspace.heldLock('crowded');
    await keyspace.put('crowded', '');
    assert.deepEqual(new Set(await Promise.all(watches.map(nextKind))), new Set(['put']));
  });

  it('an error names the first cause', async (t) => {
    let hasResponded = false;
    const server = http2.createServer().on('stream', (stream: http2.ServerHttp2Stream) => {
      stream.on('error', () => {});
      if (!hasResponded) stream.respond({ ':status': 502 }, { endStream: true });
      else stream.close(http2.constants.NGHTTP2_INTERNAL_ERROR);
      hasResponded = true;
    });
    const { keyspace } = await through(t, server, { timeoutMs: 10_000 });
    await assert.rejects(keyspace.put('key', ''), { code: 'UNREACHABLE', message: /HTTP status 502/ });
  });

  it('a watch and a waiting lock continue with a replaced token', async (t) => {
    const folder = mkdtempSync(`${tmpdir()}/fulcrum-token-`);
    t.after(() => rmSync(folder, { recursive: true }));
    const tokenFile = `${folder}/token`;
    writeFileSync(tokenFile, 'first\n');
    const gateway = new Gateway();
    const { keyspace } = await through(t, gateway.server, { tokenFile });

    await plain.put('rotated', 'old');
    const held = await plain.lock('rotated');
    const watch = await keyspace.watch({ key: 'rotated' }).start();
    const event = nextKind(watch);
    const locked = keyspace.withLock('rotated', () => 'locked', PATIENT);
    await until(() => gateway.calls.some(({ headers }) => headers[':path']?.endsWith('AwaitLock')));
    writeFileSync(tokenFile, 'second\n');
    gateway.revoke('first');
    await Promise.all([plain.delete('rotated'), held.release()]);
    assert.deepEqual(await Promise.all([event, locked]), ['deleted', 'locked']);

    gateway.revoke('second');
    await assert.rejects(keyspace.get('rotated'), { name: 'InvalidError', code: 'UNAUTHENTICATED' });
  });

  it('a call continues if its token is replaced while the router rejects it', async (t) => {
    const gateway = new Gateway();
    let token = 'old';
    gateway.revoke(token);
    gateway.server.on('stream', () => (token = 'new'));
    const { keyspace } = await through(t, gateway.server, { token: () => token });
    assert.equal(await keyspace.get('rejected'), undefined);
  });

  it('calls carry the current span of OpenTelemetry', async (t) => {
    context.setGlobalContextManager(new AsyncLocalStorageContextManager());
    t.after(() => context.disable());
    const gateway = new Gateway();
    const { client, keyspace } = await through(t, gateway.server);
    const span = { traceId: 'ab'.repeat(16), spanId: 'cd'.repeat(8), traceFlags: 1 };

    await context.with(trace.setSpanContext(context.active(), span), async () => {
      await keyspace.get('traced');
      await keyspace.heldLock('traced');
      await client.transact((t) => t.get(keyspace, 'traced'));
    });
    const call = (path: string) => gateway.calls.find(({ headers }) => headers[':path']?.endsWith(path))!;
    assert.equal(call('GetLock').headers['traceparent'], `00-${span.traceId}-${span.spanId}-01`);
    for (const path of ['Kv/Pipeline', 'Transactions/Pipeline']) {
      assert.ok(Buffer.concat(call(path).body).includes(`${span.traceId}${span.spanId}01`, 0, 'hex'), path);
    }
  });

  it('a slow link carries transfers that outlast the keepalive', async (t) => {
    const BYTES_PER_MS = 50;
    const throttle = () =>
      new Transform({
        async transform(chunk: Buffer, _, done) {
          for (let at = 0; at < chunk.length; at += 4096) {
            const part = chunk.subarray(at, at + 4096);
            await new Promise((resolve) => setTimeout(resolve, part.length / BYTES_PER_MS));
            this.push(part);
          }
          done();
        },
      });
    const slowLink = () =>
      net.createServer((client) => {
        const router = net.connect(ROUTER_PORT, '127.0.0.1');
        client.pipe(throttle()).pipe(router).pipe(throttle()).pipe(client);
        client.on('error', () => {}).on('close', () => router.destroy());
        router.on('error', () => {}).on('close', () => client.destroy());
      });

    const value = Buffer.alloc(170_000);
    await plain.put('slow/down', value);
    const [up, down] = [await through(t, slowLink()), await through(t, slowLink())];
    const [, entry] = await Promise.all([up.keyspace.put('slow/up', value), down.keyspace.get('slow/down')]);
    assert.deepEqual([entry?.value.length, (await plain.get('slow/up'))?.value.length], [value.length, value.length]);
  });
});

describe('a name with two addresses', () => {
  it('works if the first is silent', { skip: process.platform !== 'linux' }, async (t) => {
    const silent = net.createServer((socket) => socket.on('error', () => {}).resume());
    await once(silent.listen(ROUTER_PORT, '127.0.0.2'), 'listening');
    const lookup = t.mock.method(dns, 'lookup', async () => [{ address: '127.0.0.2' }, { address: '127.0.0.1' }]);
    syncBuiltinESMExports();

    try {
      assert.equal(await connect(`routers:${ROUTER_PORT}`, PATIENT).keyspace('plain').increment('second-address'), 1n);
    } finally {
      lookup.mock.restore();
      syncBuiltinESMExports();
      // The server closes only after the client has abandoned its attempt.
      await once(silent.close(), 'close');
    }
  });
});

// Addresses, TLS and tokens.

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { once } from 'node:events';
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import http2 from 'node:http2';
import type { AddressInfo } from 'node:net';
import { tmpdir } from 'node:os';
import { describe, it } from 'node:test';
import { rootCertificates } from 'node:tls';
import { connect } from 'fulcrum-client';
import { startDevCluster } from 'fulcrum-client/testing';
import { cluster, PACKAGE, PATIENT, Proxy, until } from './support.js';

describe('connecting', { concurrency: true }, () => {
  it('rejects invalid and unsafe addresses', async () => {
    assert.throws(() => connect('localhost'), /use HOST:PORT/);
    assert.throws(() => connect('http://localhost:1', { tls: {} }), /is not encrypted/);
    assert.throws(() => connect('127.0.0.1.example.com:1', { token: 'secret' }), /refusing to send the token/);
    const absent = connect('127.0.0.1:1', PATIENT).keyspace('any');
    // On a busy machine, a call can time out before its connection fails.
    await until(() =>
      absent.put('key', '', { timeoutMs: 500 }).then(
        () => assert.fail('the put has succeeded'),
        (error) => error.code === 'UNREACHABLE' && /ECONNREFUSED/.test(error.message),
      ),
    );
    await assert.rejects(connect(cluster.router, { tokenFile: 'no-such-file' }).ready(), /cannot load the token/);
    const misplaced = connect(cluster.router, { tokenFile: `fulcrum_root_${'a'.repeat(64)}` });
    await assert.rejects(misplaced.ready(), /^(?!.*aaaa).*in place of a path/);
    await assert.rejects(startDevCluster({ program: 'no-such-program' }), /set FULCRUM_PROGRAM/);
  });

  it('reaches an IPv6 address', async (t) => {
    await using db = connect((await Proxy.start(t, { host: '::1' })).address, PATIENT);
    assert.equal(await db.keyspace('plain').increment('ipv6'), 1n);
  });

  it('uses TLS below an intermediate authority, verifies the router, and never falls back to plain text', async (t) => {
    const folder = mkdtempSync(`${tmpdir()}/fulcrum-certs-`);
    execFileSync('sh', [`${PACKAGE}/../certificates.sh`, folder], { stdio: 'ignore' });
    const secured = await startDevCluster({ args: ['--nodes', '1', '--tls', folder] });
    t.after(() => secured.stop().then(() => rmSync(folder, { recursive: true })));
    const [ca, cert, key] = ['ca.pem', 'client.pem', 'client.key'].map((name) => readFileSync(`${folder}/${name}`));
    const db = connect(secured.router, { ...PATIENT, tls: { ca, cert, key } });
    assert.equal(await (await db.createKeyspace('secret', { groups: 1, replicationFactor: 1 })).increment('n'), 1n);
    const proxy = await Proxy.start(t, { host: '::1', router: secured.router });
    await using overIpv6 = connect(proxy.address, { ...PATIENT, tls: { ca, cert, key } });
    assert.equal(await overIpv6.keyspace('secret').increment('n'), 2n);
    const refused = [
      connect(secured.router, { timeoutMs: 1000, tls: { cert, key } }),
      connect(secured.router, { timeoutMs: 1000, tls: { ca, cert, key, servername: 'other' } }),
      connect(cluster.router, { timeoutMs: 1000, tls: { ca, cert, key } }),
    ];
    await Promise.all(refused.map((client) => assert.rejects(client.ready(), { name: 'UnavailableError' })));

    // The first authority is the wrong one. The next connection reads the replaced file.
    const files = { CA: `${folder}/trusted.pem`, CERT: `${folder}/client.pem`, KEY: `${folder}/client.key` };
    for (const [name, path] of Object.entries(files)) process.env[`FULCRUM_TLS_${name}`] = path;
    const fromEnvironment = connect(secured.router, PATIENT);
    for (const name in files) delete process.env[`FULCRUM_TLS_${name}`];
    writeFileSync(files.CA, rootCertificates[0]!);
    await assert.rejects(fromEnvironment.ready({ timeoutMs: 300 }), { code: 'UNREACHABLE' });
    writeFileSync(files.CA, ca!);
    await fromEnvironment.ready();
  });

  it('sends the current token, and knows that a rejected pipeline applied nothing', async (t) => {
    // `fulcrum dev` has no tokens. This server issues an empty client id, and rejects every other call.
    const tokens: unknown[] = [];
    const server = http2.createServer().listen(0, '127.0.0.1');
    server.on('stream', (stream: http2.ServerHttp2Stream, headers) => {
      if (headers.authorization) tokens.push(headers.authorization);
      if (headers[':path']!.endsWith('OpenSession')) {
        stream.respond({ 'content-type': 'application/grpc' }, { waitForTrailers: true });
        stream.on('wantTrailers', () => stream.sendTrailers({ 'grpc-status': 0 }));
        return void stream.resume().end(Buffer.alloc(5));
      }
      stream.resume().respond({ 'grpc-status': 16, 'grpc-message': 'bad%20token' }, { endStream: true });
    });
    await once(server, 'listening');
    const address = `127.0.0.1:${(server.address() as AddressInfo).port}`;
    const db = connect(address, { ...PATIENT, token: () => `secret${Math.min(tokens.length, 1) + 1}\n` });
    t.after(() => db.close().then(() => server.close()));
    await assert.rejects(db.keyspace('any').increment('n'), { nothingApplied: true, message: /bad token/ });
    assert.deepEqual(tokens, ['Bearer secret1', 'Bearer secret2']);
  });
});

// The cluster of the tests, and a proxy that breaks connections to it.

import assert from 'node:assert/strict';
import { once } from 'node:events';
import net from 'node:net';
import { performance } from 'node:perf_hooks';
import { after, type TestContext } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { fileURLToPath } from 'node:url';
import { connect, type ConnectOptions, type Keyspace } from 'fulcrum-client';
import { startDevCluster } from 'fulcrum-client/testing';

/** The folder of the package. The compiled tests are in `build/clients/typescript/test`. */
export const PACKAGE = fileURLToPath(new URL('../../../../', import.meta.url));
export const PROGRAM = process.env['FULCRUM_PROGRAM'] || 'fulcrum';
export const PATIENT = { timeoutMs: 30_000 };

export const cluster = await startDevCluster();
export const db = connect(cluster.router, PATIENT);
export const plain = await db.createKeyspace('plain', { groups: 2 });
after(async () => {
  await db.close();
  await cluster.stop();
});

/** Releases the lock of another client, as its expiry would. */
export async function breakLock(keyspace: Keyspace, key: string): Promise<void> {
  const { requests } = keyspace as any;
  const held = await requests.getLock(Buffer.from(key), requests.core.deadline());
  assert.ok(await requests.writeLock(held.name, { release: { token: held.token } }, requests.core.deadline()));
}

export const range = (length: number) => Array.from({ length }, (_, index) => index);

export async function until(condition: () => unknown): Promise<void> {
  for (const end = Date.now() + 30_000; !(await condition()); await sleep(10)) {
    assert.ok(Date.now() < end, `still false after 30 s: ${condition}`);
  }
}

let skippedMs = 0;
const realNow = performance.now.bind(performance);
performance.now = () => realNow() + skippedMs;

/** Advances the monotonic clock of all clients, as if the process had paused. */
export function skipTime(ms: number): void {
  skippedMs += ms;
}

/** A TCP proxy in front of the router. */
export class Proxy {
  address = '';
  connections = 0;
  /** Everything that clients have sent. */
  sent: Buffer[] = [];
  /** The proxy forwards requests, but drops responses. */
  isMuted = false;
  /** The proxy closes new connections. */
  isDown = false;
  /** The proxy closes the next connection after this many bytes of responses. */
  nextConnectionBytes = Infinity;
  private readonly sockets = new Set<net.Socket>();

  static async start(t: TestContext, { host = '127.0.0.1', router = cluster.router } = {}): Promise<Proxy> {
    const proxy = new Proxy();
    const server = net.createServer({ noDelay: true }, (socket) => proxy.serve(socket, router)).listen(0, host);
    await once(server, 'listening');
    proxy.address = `${net.isIPv6(host) ? `[${host}]` : host}:${(server.address() as net.AddressInfo).port}`;
    t.after(() => {
      proxy.cut();
      server.close();
    });
    return proxy;
  }

  /** Closes all connections, as if the router was killed and has restarted. */
  cut(): void {
    this.sockets.forEach((socket) => socket.destroy());
    this.isMuted = false;
  }

  private serve(client: net.Socket, target: string): void {
    if (this.isDown) return void client.destroy();
    this.connections++;
    const router = net.connect({ host: '127.0.0.1', port: Number(target.split(':')[1]), noDelay: true });
    let left = this.nextConnectionBytes;
    this.nextConnectionBytes = Infinity;
    this.sockets.add(client);
    client.on('data', (chunk: Buffer) => this.sent.push(chunk)).pipe(router);
    router.on('data', (chunk: Buffer) => {
      if (this.isMuted || left <= 0) return;
      client.write(chunk.subarray(0, left));
      left -= chunk.length;
      if (left <= 0) client.end();
    });
    client.on('error', () => {}).on('close', () => router.destroy());
    router.on('error', () => {}).on('close', () => client.destroy());
  }
}

/** Returns a proxy, a client that uses it, and that client's handle of the keyspace `plain`. */
export async function proxied(t: TestContext, options: ConnectOptions = {}) {
  const proxy = await Proxy.start(t);
  const client = connect(proxy.address, { ...PATIENT, ...options });
  t.after(() => client.close());
  const keyspace = client.keyspace('plain');
  // Opens both pipelines, and learns the mode.
  await keyspace.put('warm', '');
  await client.transact((t) => t.get(keyspace, 'warm'));
  return { proxy, client, keyspace };
}

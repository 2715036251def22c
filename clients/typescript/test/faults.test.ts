// Lost responses, broken streams, silent routers and long pauses.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { AbortError, connect, LeaseLostError, UnknownOutcomeError } from 'fulcrum-client';
import { ClientId } from '#dist/client-id.js';
import { Core, Retries } from '#dist/core.js';
import { Credentials } from '#dist/credentials.js';
import { Router, Routers } from '#dist/routers.js';
import { v1 } from '#dist/wire.js';
import { cluster, db, PATIENT, plain, proxied, Proxy, range, skipTime, until } from './support.js';

const read = async (key: string) => (await plain.get(key))?.value.toString();

/** Returns the error of a call whose outcome is unknown. */
async function unknown(call: Promise<unknown>): Promise<UnknownOutcomeError> {
  const error = await call.catch((error) => error);
  assert.ok(error instanceof UnknownOutcomeError && !error.nothingApplied, `${error}`);
  return error;
}

describe('a broken connection', { concurrency: true }, () => {
  it('keeps the cut of a snapshot, which ends with its client', async (t) => {
    const { proxy, client, keyspace } = await proxied(t);
    await keyspace.put(['cut', 1099], 'old');
    const s = await client.snapshot([keyspace]);
    await keyspace.put(['cut', 1099], 'new');
    proxy.cut();

    const keys = range(1100).map((number) => ['cut', number]);
    assert.equal(`${(await s.getMany(keyspace, keys))[1099]?.value}`, 'old');
    await client.close();
    await assert.rejects(s.count(keyspace), { code: 'SNAPSHOT_LOST' });
  });

  it('applies writes once whose responses were lost', async (t) => {
    const { proxy, client, keyspace } = await proxied(t);
    proxy.isMuted = true;
    const calls = Promise.all([
      keyspace.increment('once/plain'),
      keyspace.put('once/absent', '1', { if: 'absent' }),
      keyspace.putMany([['once/batch', '1']]),
      client.transact((t) => t.increment(keyspace, 'once/transaction')),
    ]);
    await until(async () => (await plain.count({ prefix: 'once/' })) === 4);
    await plain.put('once/batch', 'newer');
    proxy.cut();
    assert.equal((await calls)[0], 1n);
    assert.deepEqual(await Promise.all(['once/plain', 'once/batch', 'once/transaction'].map(read)), [
      '1',
      'newer',
      '1',
    ]);
  });

  it('does not repeat a leaderless increment', async (t) => {
    const counters = await db.createKeyspace('counters', { mode: 'leaderless', conflicts: 'counter', groups: 1 });
    const { proxy, client } = await proxied(t);
    await client.keyspace('counters').increment('n');
    proxy.isMuted = true;
    const failed = unknown(client.keyspace('counters').increment('n'));
    await until(async () => `${(await counters.get('n'))?.value}` === '2');
    proxy.cut();
    assert.equal(await (await failed).lookUp(), undefined);
  });

  it('reports cancelled writes as unknown, and looks up their outcomes', async (t) => {
    const { proxy, client, keyspace } = await proxied(t);
    const controller = new AbortController();
    const options = { signal: controller.signal };
    proxy.isMuted = true;
    const failed = Promise.all([
      unknown(keyspace.put('unknown/plain', '', { ...options, if: { value: 'other' } })),
      unknown(keyspace.put('unknown/plain', '', options)),
      unknown(client.transact((t) => t.put(keyspace, 'unknown/transaction', ''), options)),
    ]);
    const get = assert.rejects(keyspace.get('unknown/plain', options), AbortError);
    await until(async () => (await plain.count({ prefix: 'unknown/' })) === 2);
    controller.abort();
    await Promise.all([failed, get, assert.rejects(keyspace.put('unknown/unsent', '', options), AbortError)]);
    proxy.cut();
    // A later write to the same group must not end the outcome.
    await keyspace.put('unknown/plain', 'later');
    const [conditional, put, transaction] = await failed;
    assert.deepEqual([await conditional.lookUp(), await put.lookUp(), await transaction.lookUp()], [false, true, true]);
  });

  it('tells an unknown outcome from a write that was never sent', async (t) => {
    const { proxy, keyspace } = await proxied(t);
    proxy.isMuted = proxy.isDown = true;
    await unknown(keyspace.put('down', '', { timeoutMs: 500 }));
    proxy.cut();
    await assert.rejects(keyspace.get('down', { timeoutMs: 500 }), { name: 'UnavailableError' });
    await assert.rejects(keyspace.put('down', '', { timeoutMs: 500 }), { code: 'UNREACHABLE', nothingApplied: true });
  });

  it('leaves a router that is down, and one that has gone silent', async (t) => {
    const [down, silent] = [await Proxy.start(t), await Proxy.start(t)];
    down.isDown = true;
    const keyspace = connect([down.address, silent.address, cluster.router], PATIENT).keyspace('plain');
    await keyspace.increment('silent');
    silent.isMuted = true;
    assert.deepEqual([await keyspace.increment('silent'), silent.connections], [2n, 1]);
  });

  it('resumes scans, watches and range deletes', async (t) => {
    const { proxy, keyspace } = await proxied(t);
    const prefix = 'resume/';
    const keys = range(2500).map((n) => `${prefix}${1000 + n}`);
    const watch = await keyspace.watch({ prefix }).start();
    const valueOf = (key: string) => Buffer.alloc(key < keys[4]! ? 1 << 20 : 0);
    for (const n of range(5)) await plain.putMany(keys.slice(500 * n, 500 * n + 500).map((key) => [key, valueOf(key)]));
    // A page has at most 3 MiB, so the scan breaks after its first page.
    proxy.nextConnectionBytes = 3.5 * 2 ** 20;
    proxy.cut();
    const [scanned, watched] = [[] as string[], [] as string[]];
    for await (const { key } of keyspace.scan({ prefix, limit: 2400 })) scanned.push(`${key}`);
    assert.deepEqual(scanned, keys.slice(0, 2400));
    assert.ok(proxy.connections > 2, 'the scan has used several connections');
    for await (const event of watch) {
      if (watched.push(event.kind === 'put' ? `${event.key}` : event.kind) % 700 === 0) proxy.cut();
      if (watched.length === keys.length) break;
    }
    assert.deepEqual(watched.sort(), keys);
    await keyspace.deletePrefix(prefix, { onProgress: () => proxy.cut() });
    assert.equal(await plain.count({ prefix }), 0);
  });
});

describe('a router that is cut off', () => {
  /** Returns a function that sends a batch, and the routers that were asked. Every item fails with `code`. */
  function failingBatches(code: string) {
    const asked: number[] = [];
    const routers = new Routers(2, (number) => {
      const send = async () => {
        asked.push(number);
        return { batchWrite: { items: [{ error: { code } }] } };
      };
      return Object.assign(new Router(number, new URL('http://127.0.0.1:1'), new Credentials({})), { keys: { send } });
    });
    const core = new Core(routers, 30_000);
    return {
      asked,
      core,
      send: (deadline = core.deadline()) => core.callKeys({ batchWrite: {} }, new Retries(deadline)),
    };
  }

  it('is left after the error of an item', async () => {
    for (const [code, next] of Object.entries({ UNREACHABLE: 1, DEADLINE_EXCEEDED: 1, NO_MAJORITY: 1, INVALID: 0 })) {
      const { asked, send } = failingBatches(code);
      await send();
      await send();
      assert.deepEqual(asked, [0, next], code);
    }
  });

  it('is not used again because a retry had no time', async () => {
    const { asked, core, send } = failingBatches('DEADLINE_EXCEEDED');
    const short = Object.defineProperty(core.deadline({ timeoutMs: 10 }), 'isOver', { value: false });
    await send(short);
    await send(short);
    await send();
    assert.deepEqual(asked, [0, 1, 1]);
  });
});

describe('the passing of time', () => {
  it('advances the low-water mark only past finished writes', () => {
    const id = new ClientId(new v1.OpenSessionResponse());
    range(3).forEach(() => id.beginWrite());
    [2, 3].forEach((sequence) => id.unfinished.delete(sequence));
    assert.equal(id.beginWrite().lowWater, 1);
    id.unfinished.delete(1);
    assert.equal(id.beginWrite().lowWater, 4);
  });

  it('takes one new client id after 60 s', async (t) => {
    const { proxy, keyspace } = await proxied(t);
    const clientIds = async () => {
      proxy.sent = [];
      await Promise.all(range(20).map(() => keyspace.increment('aging')));
      // The field `client` of each idempotency key: a long varint between the tags 1 and 2.
      const ids = Buffer.concat(proxy.sent)
        .toString('latin1')
        .match(/(?<=\x08)[\x80-\xff]{6,9}[\0-\x7f](?=\x10)/g);
      return new Set(ids);
    };
    const [first, second] = [await clientIds(), await clientIds()];
    skipTime(61_000);
    const third = await clientIds();
    assert.deepEqual([first.size, second, third.size], [1, first, 1]);
    assert.notDeepEqual(third, first);
    assert.equal(await read('aging'), '60');
  });

  it('reports a lock as lost before its key can expire', async () => {
    const paused = plain.withLock('paused', (lock) => {
      assert.equal(lock.lost, false);
      skipTime(9000);
      assert.deepEqual([lock.lost, lock.signal.aborted], [true, true]);
    });
    await assert.rejects(paused, LeaseLostError);
  });

  it('renews a lock whose put returned late, before it returns the lock', async () => {
    const lock = await plain.lock('late', { onReceipt: () => skipTime(9500) });
    assert.deepEqual([lock.lost, lock.failedAttempts], [false, 0]);
    await lock.release();
  });

  it('runs an attempt again that is too old to commit', async () => {
    let attempts = 0;
    const work = () => ++attempts === 1 && skipTime(61_000);
    await db.transact((t) => [t.increment(plain, 'old'), work()], { timeoutMs: 100_000 });
    assert.deepEqual([attempts, await read('old')], [2, '1']);
  });
});

// Mirrors of a real cluster.

import assert from 'node:assert/strict';
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { createInterface } from 'node:readline';
import { describe, it } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import {
  connect,
  type FulcrumError,
  json,
  type Mirror,
  type Row,
  type SnapshotScanOptions,
  text,
} from 'fulcrum-client';
import { startDevCluster } from 'fulcrum-client/testing';
import { cluster, db, PACKAGE, PATIENT, plain, until } from './support.js';

const maxStaleMs = 60_000;
const texts = plain.withCodec(text);

/** Returns the rows as text, or the code of an error. */
async function scanned(scan: () => AsyncIterable<Row<unknown>>): Promise<string> {
  const rows = [];
  try {
    for await (const { key, value, version } of scan()) rows.push(`${key}=${value}@${version}`);
  } catch (error) {
    return (error as FulcrumError).code;
  }
  return rows.join(' ');
}

/** Waits until the copy serves a scan with this result. */
function untilInMemory(mirror: Mirror<string>, expected: string): Promise<void> {
  return until(async () => {
    let source: string | undefined;
    const found = await scanned(() => mirror.scan({ onReceipt: ({ basis }) => (source = basis) }));
    return found === expected && source === 'mirror';
  });
}

describe('a mirror of a cluster', { concurrency: true }, () => {
  it('shows every kind of own write', async () => {
    const writes: Record<string, (key: string) => Promise<unknown>> = {
      put: (key) => texts.put(key, '2'),
      session: (key) => db.keyspace('plain').withSession().put(key, '2'),
      delete: (key) => texts.delete(key),
      increment: (key) => texts.increment(key),
      update: (key) => texts.update(key, () => '2'),
      touch: (key) => texts.touch(key, 7_200_000),
      putMany: (key) => texts.putMany([[key, '2']]),
      deleteMany: (key) => texts.deleteMany([key]),
      range: (key) => texts.deletePrefix(key),
      async lease(key) {
        await using lease = texts.lease();
        await lease.put(key, '2');
      },
      transaction: (key) =>
        db.transact((t) => {
          for (const other of 'abcd') t.put(texts, `mirror/other/${other}`, '');
          t.increment(texts, key);
        }),
      transactionRange: (key) => db.transact((t) => t.deleteRange(texts, { prefix: key })),
    };

    const caughtUp = [];
    for (const [name, write] of Object.entries(writes)) {
      const prefix = `mirror/own/${name}/`;
      await texts.put(`${prefix}key`, '1', { ttlMs: 3_600_000 });
      const mirror = await texts.mirror({ prefix, maxStaleMs });
      const before = await scanned(() => mirror.scan());
      await write(`${prefix}key`);
      const after = await scanned(() => mirror.scan());
      assert.notEqual(after, before, name);
      assert.equal(after, await scanned(() => texts.scan({ prefix })), name);
      caughtUp.push(untilInMemory(mirror, after).finally(() => mirror.close()));
    }
    await Promise.all(caughtUp);
  });

  it('scans like its keyspace', async () => {
    await using client = connect(cluster.router, PATIENT);
    const other = client.keyspace('plain');
    const prefix = ['mirror', 9];
    const key = (number: number) => [...prefix, number];
    await other.putMany([key(1), key(3), key(5), ['mirror', 10]].map((each) => [each, `${each}`]));
    using mirror = await texts.mirror({ prefix, maxStaleMs });
    assert.equal(await mirror.count(), 3);
    await other.delete(key(3));
    await other.putMany([key(2), key(4)].map((each) => [each, 'new']));
    await untilInMemory(mirror, await scanned(() => texts.scan({ prefix })));

    const ranges: SnapshotScanOptions[] = [
      ...[{ start: key(2), end: key(5) }, { limit: 2 }, { limit: 0 }, { limit: 2, reverse: true }],
      ...[{ after: key(2), keysOnly: true }, { after: key(4), reverse: true }, { after: 'a' }, { start: 'a' }],
      ...[{ end: ['mirror', 10] }, { end: ['mirror', 11] }, { start: key(4), end: key(2) }],
    ];
    for (const range of ranges) {
      assert.equal(await scanned(() => mirror.scan(range)), await scanned(() => texts.scan({ prefix, ...range })));
    }
    assert.equal(await mirror.count({ after: key(1), end: key(5) }), 2);
    await assert.rejects(mirror.count({ prefix: ['mirror'] }), { code: 'INVALID' });
    await assert.rejects(mirror.getMany([key(1), 'outside']), { code: 'INVALID' });
    const rows = await mirror.getMany([key(5), key(3), key(2)]);
    assert.equal(rows.map((row) => row?.value).join(' '), 'mirror,9,5  new');
  });

  it('gives each caller its own value', async () => {
    const key = 'mirror/values';
    await plain.put(key, '[1]');
    using raw = await plain.mirror({ prefix: key, maxStaleMs });
    for (const row of [await raw.get(key), ...(await raw.getMany([key])), (await raw.scan().next()).value]) {
      for (const bytes of [row!.key, row!.value]) bytes.fill(0);
    }
    assert.equal(`${(await raw.scan().next()).value?.value}`, '[1]');

    using parsed = await plain.withCodec(json<number[]>()).mirror({ prefix: key, maxStaleMs });
    (await parsed.get(key))!.value.push(2);
    assert.deepEqual((await parsed.get(key))!.value, [1]);
  });

  it('makes plain reads inside a transaction', async () => {
    const key = 'mirror/plain';
    using mirror = await texts.mirror({ prefix: key, maxStaleMs });
    const reads = [
      () => mirror.get(key),
      () => mirror.getMany([key]),
      () => mirror.scan().next(),
      () => mirror.count(),
    ];
    for (const read of reads) {
      const result = db.transact((t) => read().then(() => t.put(texts, key, '')));
      await assert.rejects(result, /which its function has read outside it/);
    }
  });

  it('reloads a replaced keyspace', async () => {
    await using other = connect(cluster.router, PATIENT);
    await (await other.createKeyspace('mirrored', { groups: 1 })).put('old', '');
    using mirror = await db.keyspace('mirrored', { codec: text }).mirror({ maxStaleMs });
    await other.dropKeyspace('mirrored');
    const { version } = await (await other.createKeyspace('mirrored', { groups: 1 })).put('new', '');
    await untilInMemory(mirror, `new=@${version}`);
  });

  it('is not stale in a process that was stopped, and lets that process exit', async (t) => {
    const key = 'mirror/stopped';
    await texts.put(key, 'old');
    const program = `
      import { connect } from 'fulcrum-client';
      const plain = connect('${cluster.router}').keyspace('plain');
      const mirror = await plain.mirror({ prefix: '${key}', maxStaleMs: 1000 });
      console.log('loaded');
      process.kill(process.pid, 'SIGSTOP');
      console.log(String((await mirror.get('${key}')).value));`;
    const child = spawn(process.execPath, ['--input-type=module', '-e', program], { cwd: PACKAGE });
    t.after(() => child.kill('SIGKILL'));
    const exit = once(child, 'exit');
    const lines = createInterface(child.stdout)[Symbol.asyncIterator]();
    assert.equal((await lines.next()).value, 'loaded');

    await texts.put(key, 'new');
    await sleep(1000);
    // On a busy machine, the first signal can precede the stop.
    await until(() => !child.kill('SIGCONT'));
    assert.equal((await lines.next()).value, 'new');
    assert.deepEqual(await exit, [0, null]);
  });

  it('answers after all servers have stopped', async () => {
    await using own = await startDevCluster({ args: ['--nodes', '1'] });
    await using client = connect(own.router, PATIENT);
    const flags = await client.createKeyspace('flags', { groups: 1, replicationFactor: 1, codec: text });
    await flags.putMany(Object.entries({ a: 'on', b: 'on' }));
    const lenient = await flags.mirror({ maxStaleMs: 1000, ifUnreachableMs: 3_600_000 });
    const strict = await flags.mirror({ maxStaleMs: 1000 });

    await own.stop();
    const stoppedAt = performance.now();
    await until(async () => (await lenient.get('a'))?.receipt.lowered === 'silence');
    const atLeastMs = performance.now() - stoppedAt;
    const { value, receipt } = (await lenient.get('a'))!;
    assert.ok(value === 'on' && receipt.stalenessUs! >= atLeastMs * 1000);
    const brief = { timeoutMs: 100 };
    await until(async () => (await scanned(() => strict.scan(brief))) === 'UNREACHABLE');

    await assert.rejects(flags.put('b', 'off', brief), { nothingApplied: true });
    assert.equal((await lenient.get('b'))?.value, 'on');
  });
});

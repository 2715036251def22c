// Behaviour on a healthy cluster that the shared scenarios do not cover.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import {
  AbortError,
  BatchError,
  ConditionFailedError,
  connect,
  LeaseLostError,
  outsideTransaction,
} from 'fulcrum-client';
import type { Receipt, Transaction, Watch } from 'fulcrum-client';
import { breakLock, cluster, db, PATIENT, plain, range, until } from './support.js';

const read = async (key: string) => (await plain.get(key))?.value.toString();

describe('keys', () => {
  it('splits batches by their keys and by their bytes', async () => {
    const keys = range(1100).map((n) => `split/${n}`);
    await plain.putMany(keys.map((key, n) => [key, n < 9 ? key.padEnd(1_000_000) : key]));
    const values = (await plain.getMany(keys)).map((row) => `${row?.value}`.trim());
    assert.deepEqual(values, keys);
    await plain.deleteMany(keys);
    assert.equal(await plain.count({ prefix: 'split/' }), 0);
  });

  it('gives each key of a batch its own condition', async () => {
    const [a, b] = [await plain.put('each/a', 'old'), await plain.put('each/b', 'old')];
    const keys = ['each/a', 'each/b', 'each/c'];
    const pairs = keys.map((key) => [key, 'new'] as const);
    await assert.rejects(plain.putMany(pairs, { conditions: [['other', 'absent']] }), /no write of 'other'/);
    await assert.rejects(plain.putMany([...pairs, ...pairs], { conditions: [['each/a', 'absent']] }), /twice/);
    await assert.rejects(plain.putMany(pairs, { conditions: undefined }), TypeError);

    const conditions = [
      ['each/b', 'absent'],
      ['each/a', { version: a.version }],
    ] as const;
    const error = await plain.putMany(pairs, { conditions }).catch((error) => error);
    assert.ok(error instanceof BatchError && error.errors[1] instanceof ConditionFailedError);
    assert.deepEqual(
      [error.errors[0], error.errors[1].currentVersion, error.errors[2]],
      [undefined, b.version, undefined],
    );
    assert.deepEqual(await Promise.all(keys.map(read)), ['new', 'old', 'new']);
  });

  it('applies 3,000 concurrent increments once each, with one signal', async () => {
    const { signal } = new AbortController();
    const results = await Promise.all(range(3000).map(() => plain.increment('many', 1, { signal })));
    assert.equal(new Set(results).size, 3000);
    assert.equal(await read('many'), '3000');
  });

  it('keeps all 64 bits of a counter', async () => {
    assert.equal(await plain.increment('wide', -(2n ** 63n)), -(2n ** 63n));
    await assert.rejects(plain.increment('wide', 2n ** 63n), RangeError);
  });

  it('fails an invalid call alone, although it shares a message', async () => {
    const results = await Promise.allSettled([
      plain.put('alone/1', Buffer.alloc(17 << 20)),
      plain.put('alone/2', 7 as never),
      plain.put('alone/3', undefined as never),
      plain.put('alone/4', '', { ttlMs: NaN }),
      plain.put('alone/5', '', { if: { version: undefined as never } }),
      plain.put('alone/6', new Uint8Array([0, 255])),
    ]);
    const names = results.map((result) => result.status === 'rejected' && result.reason.name);
    assert.deepEqual(names, ['InvalidError', 'TypeError', 'TypeError', 'RangeError', 'TypeError', false]);
    assert.equal(await plain.count({ prefix: 'alone/' }), 1);
  });

  it('reads a batch whose values exceed one response', async () => {
    const value = Buffer.alloc(1 << 20, 'é');
    await plain.put('large', value);
    const found = await plain.getMany(range(17).map(() => 'large'));
    assert.ok(found.length === 17 && found.every((each) => each?.value.equals(value)));
  });

  it('passes receipts to `onReceipt`, also for an absent key', async () => {
    const receipts: Receipt[] = [];
    await plain.get('absent', { onReceipt: (receipt) => receipts.push(receipt) });
    const summary = receipts.map(({ mode, achieved, role }) => [mode, achieved, role]);
    assert.deepEqual(summary, [['sync', 'linearizable', 'primary']]);
  });

  it('loses no concurrent update', async () => {
    await Promise.all(range(8).map((n) => plain.update('merged', ([old]) => `${old ?? ''}${n}`)));
    assert.equal([...(await read('merged'))!].sort().join(''), '01234567');
  });

  it('follows a keyspace that is created again in another mode', async () => {
    const other = connect(cluster.router, PATIENT).keyspace('again');
    await db.createKeyspace('again', { groups: 1 });
    await assert.rejects(db.createKeyspace('again'), { code: 'INVALID' });
    await other.put('key', 'ordered');
    await db.dropKeyspace('again');
    await until(() => db.createKeyspace('again', { groups: 1, mode: 'leaderless' }).catch(() => false));
    await assert.rejects(other.put('key', 'blind'), { nothingApplied: false, message: /created again/ });
    await other.putMany([
      ['key', 'first'],
      ['key', 'last'],
    ]);
    assert.equal(`${(await other.get('key'))?.value}`, 'last');
    const error = await other.deleteMany(['', 'key']).catch((error) => error);
    assert.ok(error instanceof BatchError && !error.nothingApplied);
    assert.deepEqual(
      [error.errors[0]?.code, error.errors[1], await other.get('key')],
      ['INVALID', undefined, undefined],
    );
  });
});

describe('transactions', () => {
  it('commits inner calls with the outer one', async () => {
    const charge = (outer: Pick<Transaction, 'transact'>) =>
      outer.transact(async (t) => {
        const before = Number((await t.get(plain, 'inner'))?.value ?? 0);
        await sleep(5);
        t.put(plain, 'inner', `${before + 1}`);
      });
    const fail = (outer: Pick<Transaction, 'transact'>) =>
      outer.transact((t) => charge(t).then(() => Promise.reject(new RangeError())));
    await assert.rejects(fail(db), RangeError);
    await assert.rejects(
      db.transact((t) => fail(t).catch(() => {})),
      /inner transaction/,
    );
    await assert.rejects(
      db.transact((t) => void charge(t).catch(() => {})),
      /inner transaction/,
    );
    await db.transact((t) => Promise.all([charge(t), charge(t)]));
    assert.equal(await read('inner'), '2');
  });

  it('commits although a write arrives during each attempt', async () => {
    const increments: Promise<unknown>[] = [];
    for (const writes of [false, true]) {
      const difference = await db.transact(async (t) => {
        const first = Number((await t.get(plain, '{audit}'))?.value ?? 0);
        increments.push(outsideTransaction(() => plain.increment('{audit}')));
        await Promise.race([increments.at(-1), sleep(300)]);
        if (writes) t.put(plain, '{audit}', `${first}`);
        return first - Number((await t.scan(plain, { prefix: '{audit}' }))[0]?.value ?? 0);
      });
      assert.equal(difference, 0);
    }
    await Promise.all(increments);
  });

  it('does not restart increments after a lock conflict', async () => {
    const keys = range(12).map((n) => `conflict/${n}`);
    let runs = 0;
    const reset = (t: Transaction) => keys.forEach((key) => t.delete(plain, key));
    const add = (t: Transaction) => {
      runs++;
      for (const key of ['conflict', ...keys]) t.increment(plain, key);
    };
    await Promise.all(range(4).flatMap(() => [db.transact(reset), db.transact(add)]));
    assert.deepEqual([runs, await read('conflict')], [4, '4']);
  });

  it('keeps the bound of each increment of a key', async () => {
    await plain.put('bound', '1');
    const take = (t: Transaction, by: number) => t.increment(plain, 'bound', by, { atLeast: 0 });
    const failing: ((t: Transaction) => unknown)[] = [
      (t) => [take(t, -2), take(t, 5)],
      (t) => [take(t, -1), take(t, -1)],
      (t) => [take(t, -2), t.put(plain, 'bound', '9')],
      (t) => [t.delete(plain, 'bound'), take(t, -1)],
    ];
    for (const work of failing) await assert.rejects(db.transact(work), ConditionFailedError, `${work}`);
    await db.transact((t) => [take(t, -1), t.put(plain, 'bound', '7'), take(t, -3)]);
    assert.equal(await read('bound'), '4');
  });

  it('runs again if the function threw because of inconsistent reads', async () => {
    const setBoth = (value: string) => Promise.all(['pair/a', 'pair/b'].map((key) => plain.put(key, value)));
    await setBoth('old');
    let attempts = 0;
    const result = await db.transact(async (t) => {
      const a = await t.get(plain, 'pair/a');
      if (++attempts === 1) await outsideTransaction(() => setBoth('new'));
      assert.deepEqual((await t.get(plain, 'pair/b'))?.value, a?.value);
      return `${a?.value}`;
    });
    assert.equal(result, 'new');
  });

  it('commits nothing after an error, even if the function has caught it', async () => {
    let escaped: Transaction | undefined;
    const ignoring = db.transact(async (t) => {
      escaped = t;
      t.put(plain, 'ignored', '');
      await t.get(db.keyspace('missing'), 'key').catch(() => {});
    });
    await assert.rejects(ignoring, { code: 'UNKNOWN_KEYSPACE' });
    assert.throws(() => escaped!.put(plain, 'late', ''), /has returned/);
    assert.equal(await read('ignored'), undefined);
  });
});

describe('watches', () => {
  it('resumes in the middle of a log entry', async () => {
    const prefix = 'resumed/{a}/';
    let watch = await plain.watch({ prefix }).start();
    await plain.putMany(range(3).map((n) => [`${prefix}${n}`, '']));
    for (const n of range(3)) {
      for await (const event of watch) {
        assert.equal(event.kind === 'put' && `${event.key}`, `${prefix}${n}`);
        break;
      }
      watch = plain.watch({ prefix, resumeToken: watch.resumeToken });
    }
  });

  it('ends at a snapshot, and its token continues after it', async () => {
    const prefix = 'until/';
    const keys = (phase: string) => range(10).map((n) => `${prefix}${phase}/${n}`);
    const snapshotAfter = async (phase: string) => {
      await plain.putMany(keys(phase).map((key) => [key, '']));
      const snapshot = await db.snapshot([plain], { keepHistory: true });
      await snapshot.close();
      return snapshot;
    };
    const changed = async (watch: Watch) => {
      const seen = [];
      for await (const event of watch) seen.push(event.kind === 'put' ? `${event.key}` : event.kind);
      return seen.sort();
    };

    const first = await snapshotAfter('before');
    const second = await snapshotAfter('between');
    const third = await snapshotAfter('later');
    const signal = AbortSignal.timeout(60_000);
    const watch = plain.watch({ prefix, after: first, until: second, signal });
    assert.deepEqual(await changed(watch), keys('between'));
    const resumed = plain.watch({ prefix, resumeToken: watch.resumeToken, until: third, signal });
    assert.deepEqual(await changed(resumed), keys('later'));
  });

  it('continues a snapshot, names transactions, and reports progress', async () => {
    const prefix = 'continued/{a}/';
    await plain.put(`${prefix}before`, '');
    const after = await db.snapshot([plain]);
    await after.close();
    await db.transact(async (t) => range(2).forEach((n) => t.put(plain, `${prefix}${n}`, '')));

    const ends = [];
    for await (const event of plain.watch({ prefix, after, progress: true })) {
      if (event.kind === 'progress' && ends.length) {
        assert.ok(event.group && event.timeMs);
        break;
      }
      if (event.kind !== 'put') continue;
      assert.match(`${event.transaction}`, /^\d+-\d+-\d+$/);
      ends.push(event.endsEntry);
    }
    assert.deepEqual(ends, [false, true]);
  });

  it('ends quietly after `close`, and with an error after an abort', async () => {
    const controller = new AbortController();
    const [closed, aborted] = [plain.watch({ key: 'idle' }), plain.watch({ key: 'idle', signal: controller.signal })];
    await Promise.all([closed.start(), aborted.start()]);
    const ends = [
      closed[Symbol.asyncIterator]().next(),
      assert.rejects(aborted[Symbol.asyncIterator]().next(), AbortError),
    ];
    controller.abort();
    await closed.close();
    assert.deepEqual(await Promise.all(ends), [{ done: true, value: undefined }, undefined]);
  });
});

describe('leases and locks', { concurrency: true }, () => {
  it('renews all keys of a lease, and ends when one has changed', async () => {
    const lease = plain.lease({ ttlMs: 5000 });
    await Promise.all(['lease/a', 'lease/b', 'lease/b'].map((key) => lease.put(key, '')));
    const first = (await plain.get('lease/b'))!;
    await until(async () => (await plain.get('lease/b'))!.expiresAtMs > first.expiresAtMs);
    assert.equal(lease.lost, false);
    await plain.put('lease/a', 'taken');
    await until(() => lease.signal.aborted);
    assert.match(lease.signal.reason.message, /'lease\/a' has expired or was changed/);
    await lease.release();
    assert.deepEqual([await read('lease/a'), await read('lease/b')], ['taken', undefined]);
    await assert.rejects(lease.put('lease/c', ''), LeaseLostError);
  });

  it('reports a loss that only the release notices', async () => {
    await assert.rejects(
      plain.withLock('stolen', () => breakLock(plain, 'stolen')),
      LeaseLostError,
    );
  });

  it('observes each leader', async () => {
    const leaders = plain.observeLock(['leader', 1]);
    assert.equal((await leaders.next()).value, undefined);
    for (const value of ['alice', 'bob']) {
      const [next, lock] = await Promise.all([leaders.next(), plain.lock(['leader', 1], { value })]);
      assert.deepEqual([`${next.value.value}`, next.value.token], [value, lock.token]);
      await lock.release();
      assert.equal((await leaders.next()).value, undefined);
    }
  });

  it('makes one real attempt with a timeout of 0', async () => {
    const lock = await plain.lock('at-once', { timeoutMs: 0 });
    await assert.rejects(plain.lock('at-once', { timeoutMs: 0 }), { code: 'LOCK_TIMEOUT' });
    await lock.release();
    await (await plain.tryLock('at-once', { timeoutMs: 0 }))!.release();
  });

  it('releases a lock whose call is cancelled during its put, even if the client closes at once', async () => {
    const client = connect(cluster.router, PATIENT);
    const controller = new AbortController();
    const options = { signal: controller.signal, onReceipt: () => controller.abort(), ttlMs: 600_000 };
    await assert.rejects(client.keyspace('plain').lock('cancelled', options), AbortError);
    await client.close();
    assert.equal(await plain.heldLock('cancelled'), undefined);
  });

  it('stops waiting for a lock, and releases it when the client closes', async () => {
    const holder = connect(cluster.router, PATIENT);
    await holder.keyspace('plain').lock('held', { holder: 'alice', ttlMs: 600_000 });
    await assert.rejects(plain.lock('held', { timeoutMs: 1000 }), { code: 'LOCK_TIMEOUT', message: /held by alice/ });
    await assert.rejects(plain.lock('held', { signal: AbortSignal.timeout(100) }), AbortError);
    await assert.rejects(plain.lock('held', { ttlMs: 10 }), { code: 'INVALID' });
    const next = plain.withLock('held', async () => `${(await plain.heldLock('held'))?.value}`, {
      value: 'next',
      ...PATIENT,
    });
    await holder.close();
    assert.equal(await next, 'next');
    await assert.rejects(holder.keyspace('plain').get('held'), { code: 'CLOSED' });
  });
});

// What the code inside a transaction's function may do, also in callbacks that outlive it.

import assert from 'node:assert/strict';
import { EventEmitter, once } from 'node:events';
import { createRequire } from 'node:module';
import { describe, it } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { connect, outsideTransaction } from 'fulcrum-client';
import { cluster, db, PACKAGE, PATIENT, plain, until } from './support.js';

const read = async (key: string) => (await plain.get(key))?.value.toString();
const add = (key: string) => db.transact((t) => t.increment(plain, key));

describe("a transaction's function", () => {
  it('cannot write plainly, with any client', async (t) => {
    const key = 'scope/rejected';
    const other = connect(cluster.router, PATIENT);
    t.after(() => other.close());
    await plain.put(key, '1');

    await db.transact(async () => {
      for (const keys of [plain, other.keyspace('plain')]) {
        const writes = [
          ...[keys.put(key, '2'), keys.delete(key), keys.increment(key), keys.touch(key, 1000)],
          ...[keys.update(key, () => assert.fail()), keys.putMany([[key, '2']]), keys.deleteMany([key])],
          ...[keys.deletePrefix(key), keys.deleteRange({ prefix: key })],
          other.transact((t) => t.delete(other.keyspace('plain'), key)),
        ];
        await Promise.all(writes.map((write) => assert.rejects(write, /outsideTransaction/)));
      }
    });
    assert.equal(await read(key), '1');
  });

  it('can write explicitly, also through the CommonJS copy of the package', async () => {
    const copy = createRequire(PACKAGE)('./cjs/dist/index.js');
    const failing = db.transact(async (t) => {
      await outsideTransaction(() => Promise.all([plain.increment('scope/explicit'), add('scope/explicit')]));
      await copy.outsideTransaction(() => plain.increment('scope/explicit'));
      await t.transact((t) => t.increment(plain, 'scope/explicit'));
      throw new RangeError();
    });
    await assert.rejects(failing, RangeError);
    assert.equal(await read('scope/explicit'), '3');
  });

  it('lets no callback report a transaction that is lost with the attempt', async () => {
    const starters: Record<string, (callback: () => void) => unknown> = {
      timer: (callback) => setTimeout(callback),
      promise: (callback) => sleep(1).then(callback),
      listener: (callback) => new EventEmitter().once('event', callback).emit('event'),
      signal: (callback) => process.once('SIGUSR2', callback).kill(process.pid, 'SIGUSR2'),
    };
    for (const [name, start] of Object.entries(starters)) {
      const key = `scope/callback/${name}`;
      let reported: string | undefined;
      const failing = db.transact(async () => {
        const call = new Promise((resolve) => start(() => resolve(add(key))));
        reported = await call.then(
          () => '1',
          () => undefined,
        );
        throw new RangeError();
      });
      await assert.rejects(failing, RangeError);
      assert.equal(await read(key), reported, name);
    }
  });

  it('cannot write what it has read outside its transaction, and does not run again', async (t) => {
    const key = 'scope/slip/b';
    const other = connect(cluster.router, PATIENT);
    t.after(() => other.close());
    await plain.putMany(Object.entries({ 'scope/slip/a': '1', [key]: '1' }));
    const firstRow = (reverse: boolean) => async () => {
      for await (const row of plain.scan({ prefix: 'scope/slip/', reverse })) return row;
      return undefined;
    };
    let runs = 0;
    const writeAfter = (reading: () => Promise<unknown>) =>
      db.transact(async (t) => {
        runs++;
        await reading();
        t.increment(plain, key);
      });

    const slips = [
      () => plain.withSession().siblings(key),
      firstRow(true),
      () => other.transact((t) => t.get(other.keyspace('plain'), key)),
      () => other.transact((t) => t.scan(other.keyspace('plain'), { prefix: key })),
    ];
    for (const slip of slips) {
      await assert.rejects(writeAfter(slip), { code: 'INVALID', message: /'plain'.*t\.get.*outsideTransaction/ });
    }
    assert.deepEqual([runs, await read(key)], [slips.length, '1']);

    await writeAfter(firstRow(false));
    await writeAfter(() => outsideTransaction(() => plain.get(key)));
    await writeAfter(() => outsideTransaction(() => plain.scan({ prefix: key })).next());
    assert.equal(await read(key), '4');
  });

  it('can hold a lock and a lease, which renew themselves', async () => {
    await db.transact(() =>
      plain.withLock('scope/lock', async () => {
        await using lease = plain.lease();
        await lease.put('scope/leased', '');
        const expiry = async () => (await plain.get('scope/leased'))!.expiresAtMs;
        const first = await expiry();
        await until(async () => (await expiry()) > first);
      }),
    );
    assert.deepEqual([await read('scope/leased'), await plain.heldLock('scope/lock')], [undefined, undefined]);
  });

  for (const ending of ['commits', 'fails']) {
    it(`leaves callbacks that fail until the outer call ${ending}, and work afterwards`, async () => {
      const key = `scope/${ending}`;
      const events = new EventEmitter();
      const after = (event: string) =>
        once(events, event).then(() => Promise.allSettled([add(key), plain.increment(key)]));
      const callbacks: ReturnType<typeof after>[] = [];

      const outer = db.transact(async (t) => {
        await t.get(plain, `${key}/read`);
        t.put(plain, `${key}/read`, '');
        if (callbacks.length === 0) {
          callbacks.push(after('retried'), after('returned'));
          return outsideTransaction(() => plain.put(`${key}/read`, 'conflict'));
        }
        events.emit('retried');
        await callbacks[0];
        return ending === 'fails' ? Promise.reject(new RangeError()) : undefined;
      });
      await (ending === 'fails' ? assert.rejects(outer, RangeError) : outer);

      const [joined, written] = (await callbacks[0]!) as PromiseRejectedResult[];
      assert.match(joined!.reason.message, /t\.transact/);
      assert.match(written!.reason.message, /outsideTransaction/);
      events.emit('returned');
      await callbacks[1];
      assert.equal(await read(key), '2');
    });
  }
});

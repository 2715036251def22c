// The workload of `cargo xtask clients survival`, which clients/rust/tests/survival/workload.rs defines.
// No call may fail.

import assert from 'node:assert/strict';
import { setTimeout as sleep } from 'node:timers/promises';
import { connect } from 'fulcrum-client';

const db = connect(undefined, { timeoutMs: 30_000 });
const keyspace = db.keyspace('survival');

async function work(prefix: string): Promise<number> {
  for (let n = 1; ; n++) {
    assert.equal(await keyspace.increment(`${prefix}/plain`), BigInt(n));
    await db.transact(async (t) => {
      const count = Number((await t.get(keyspace, `${prefix}/read`))?.value ?? 0);
      t.put(keyspace, `${prefix}/read`, `${count + 1}`);
      t.increment(keyspace, `${prefix}/blind`);
    });
    if (await keyspace.get('stop')) {
      await keyspace.put(`${prefix}/acknowledged`, `${n}`);
      return n;
    }
    await sleep(100);
  }
}

await keyspace.withLock('typescript/lock', async () => {
  const watch = await keyspace.watch({ prefix: 'typescript/0/plain' }).start();
  let watched = 0;
  const watching = (async () => {
    for await (const event of watch) assert.equal(event.kind === 'put' && Number(event.value), ++watched);
  })();
  const [last] = await Promise.all(Array.from({ length: 8 }, (_, worker) => work(`typescript/${worker}`)));
  for (const end = Date.now() + 30_000; watched < last! && Date.now() < end;) await sleep(20);
  await watch.close();
  await watching;
  assert.equal(watched, last);
});

// The rules of a mirror, against a router whose responses and clock the tests control.

import assert from 'node:assert/strict';
import { describe, it, type TestContext } from 'node:test';
import { setImmediate } from 'node:timers';
import { setFlagsFromString } from 'node:v8';
import { runInNewContext } from 'node:vm';
import { type FulcrumError, type Mirror, type MirrorOptions, text } from 'fulcrum-client';
import { numberOf, v1 } from '#dist/wire.js';
import { type BUSY, GOT, REJECTED, scripted, UNKNOWN, WRITTEN } from './scripted.js';
import { skipTime, until } from './support.js';

// The real time of a test is small beside these ages.
const MINUTE_MS = 60_000;
const MAX_STALE_MS = 10 * MINUTE_MS;
const BEYOND_STALE_MS = MAX_STALE_MS + 1000;
const LENIENT = { ifUnreachableMs: 60 * MINUTE_MS };

const PROVEN = { provenUs: 0 };
const FIELDS = {
  token: Buffer.from('T'),
  receipt: { basis: v1.StalenessBasis.STALENESS_BASIS_MIRROR },
  fallback: { consistency: { linearizable: {} } },
};
const NO_MAJORITY = { error: { code: 'NO_MAJORITY', action: v1.ErrorAction.ERROR_ACTION_RETRY } };
const rejection = (code: string) => ({ error: { code, action: v1.ErrorAction.ERROR_ACTION_FIX_REQUEST } });

const stored = (value: string, version: number) => ({ value: Buffer.from(value), version });
const row = (key: string, value: string, version: number) => ({ key: Buffer.from(key), value: stored(value, version) });
const removed = (key: string) => ({ key: Buffer.from(key) });
const got = (value: string, version: number) => ({ get: { value: stored(value, version), receipt: {} } });

type Response = v1.IMirrorResponse | typeof BUSY;

/** Returns a router that holds each call of a mirror until the test responds. */
async function holdingRouter(t: TestContext) {
  const { db, keyspace, routers } = await scripted(t);
  const calls: { request: v1.MirrorRequest; respond(response: Response): void }[] = [];
  routers.onMirror = (request, respond) => calls.push({ request, respond });

  const send = async (response: Response) => {
    await until(() => calls.length > 0);
    calls.at(-1)!.respond({ ...FIELDS, ...response });
  };
  /** Resolves to the next request. The mirror has then applied the response. */
  const respond = async (response: Response) => {
    await send(response);
    const count = calls.length;
    await until(() => calls.length > count);
    return calls.at(-1)!.request;
  };
  const expect = (...answers: object[]) => routers.script.push(...answers);
  return { db, keyspace: keyspace.withCodec(text), routers, send, respond, expect };
}

/** Returns the value of a key and its source, or the code of its error. */
async function read(mirror: Mirror<string>, key: string): Promise<string> {
  let source = '';
  try {
    const entry = await mirror.get(key, {
      onReceipt: ({ basis, lowered }) => (source = lowered ? 'lowered' : basis === 'mirror' ? 'copy' : 'router'),
    });
    return `${source}:${entry?.value ?? ''}`;
  } catch (error) {
    return (error as FulcrumError).code;
  }
}

/** Returns a mirror in which `m/a` has the value `old` at version 1. */
async function mirrored(t: TestContext, options: Partial<MirrorOptions> = {}) {
  const router = await holdingRouter(t);
  const opening = router.keyspace.mirror({ prefix: 'm/', maxStaleMs: MAX_STALE_MS, ...options });
  await router.respond({ rows: [row('m/a', 'old', 1)] });
  await router.respond(PROVEN);
  const mirror = await opening;

  const reads = async (key: string, expected: string) => assert.equal(await read(mirror, key), expected);
  const ageMs = async () => (await mirror.get('m/a'))!.receipt.stalenessUs! / 1000;
  return { ...router, mirror, reads, ageMs };
}

describe('a mirror', () => {
  it('counts its age from its own request', async (t) => {
    const { respond, reads, ageMs } = await mirrored(t);
    skipTime(5 * MINUTE_MS);
    // The first response has waited in a buffer, and the second has no proof.
    for (const response of [PROVEN, { rows: [row('m/b', 'new', 2)] }]) {
      await respond(response);
      assert.ok((await ageMs()) >= 303_000 && (await ageMs()) < 6 * MINUTE_MS);
    }
    for (const provenUs of [-120e6, -240e6]) {
      await respond({ rows: [row('m/a', 'new', 3)], provenUs });
      assert.equal(Math.floor((await ageMs()) / MINUTE_MS), 2);
    }
    await reads('m/a', 'copy:new');
    await reads('m/absent', 'copy:');
    await respond({ rows: [row('m/é', 'accent', 4)] });
    await reads('m/é', 'copy:accent');
  });

  it('answers before the event loop turns', async (t) => {
    const { mirror } = await mirrored(t);
    let hasTurned = false;
    setImmediate(() => (hasTurned = true));
    assert.equal((await mirror.get('m/a'))?.value, 'old');
    assert.equal((await mirror.getMany(['m/a']))[0]?.value, 'old');
    assert.equal((await mirror.scan().next()).value?.value, 'old');
    assert.equal(await mirror.count(), 1);
    assert.equal(hasTurned, false);
  });

  for (const wait of ['pause', 'suspend']) {
    it(`asks a router after a ${wait}`, async (t) => {
      const { routers, respond, expect, reads } = await mirrored(t);
      await reads('m/a', 'copy:old');
      const wallClock = Date.now;
      if (wait === 'pause') skipTime(BEYOND_STALE_MS);
      else t.mock.method(Date, 'now', () => wallClock() + BEYOND_STALE_MS);

      expect(got('old', 1), NO_MAJORITY);
      await reads('m/a', 'router:old');
      await reads('m/a', 'NO_MAJORITY');
      assert.ok(routers.gets[0]!.options.consistency.linearizable);

      const countsOf = ({ hits, lowered, misses }: v1.MirrorRequest) => [hits, lowered, misses].map(numberOf);
      assert.deepEqual(countsOf(await respond(PROVEN)), [1, 0, 2]);
      assert.deepEqual(countsOf(await respond(PROVEN)), [0, 0, 0]);
      await reads('m/a', 'copy:old');
    });
  }

  it('waits for a proof from after its own write', async (t) => {
    const { db, keyspace, mirror, respond, expect, reads } = await mirrored(t, LENIENT);
    expect(WRITTEN, WRITTEN, UNKNOWN, REJECTED);
    await keyspace.put('outside', '');
    await db.keyspace('other').put('m/b', '');
    await assert.rejects(keyspace.delete('m/a'), { code: 'UNKNOWN' });
    // These writes were certainly not applied.
    expect(NO_MAJORITY, { batchWrite: { items: [rejection('INVALID')] } }, NO_MAJORITY);
    await assert.rejects(keyspace.put('m/b', ''));
    await assert.rejects(keyspace.deleteMany(['m/b']));
    await assert.rejects(db.transact((t) => t.delete(keyspace, 'm/b')));
    await reads('m/b', 'copy:');
    assert.equal(await mirror.count({ start: 'm/b' }), 0);

    // The first call was sent before the write, and the proof of the second ends before it.
    for (const provenUs of [60e6, -60e6]) {
      await respond({ provenUs });
      expect(NO_MAJORITY, { scan: { count: 7 } });
      await reads('m/a', 'NO_MAJORITY');
      assert.equal(await mirror.count(), 7);
    }
    await respond({ rows: [removed('m/a')], ...PROVEN });
    await reads('m/a', 'copy:');
  });

  it('serves an own write as soon as it has the version and the value that a router has shown', async (t) => {
    const { keyspace, respond, expect, reads } = await mirrored(t);
    expect(WRITTEN, got('new', 1), got('new', 2));
    await keyspace.put('m/a', 'new');
    // The versions have started again after a failover.
    await reads('m/a', 'router:new');
    await respond({ rows: [row('m/a', 'new', 2)] });
    await reads('m/a', 'router:new');
    await reads('m/a', 'copy:new');
  });

  it('waits for a transaction whose lookup finds it later', async (t) => {
    const { db, keyspace, respond, expect, reads } = await mirrored(t);
    expect(UNKNOWN, REJECTED, {});
    const error = await db.transact((t) => t.delete(keyspace, 'm/a')).catch((error) => error);
    for (const response of [PROVEN, PROVEN]) await respond(response);
    await reads('m/a', 'copy:old');

    expect({ state: v1.TransactionOutcomeResponse.State.STATE_COMMITTED }, GOT);
    assert.equal(await error.lookUp(), true);
    await reads('m/a', 'router:');
  });

  const newer: [string, object[], (mirror: Mirror<string>) => Promise<unknown>][] = [
    ['get', [GOT, got('new', 5)], (mirror) => mirror.get('m/a').then(() => mirror.get('m/b'))],
    ['batch', [{ batchGet: { items: [{}, { value: stored('new', 5) }] } }], (mirror) => mirror.getMany(['m/a', 'm/b'])],
    ['scan', [{ scan: { rows: [row('m/b', 'new', 5)] } }], (mirror) => mirror.scan().next()],
  ];
  for (const [name, answers, ask] of newer) {
    it(`never goes back behind a ${name} at a router`, async (t) => {
      const { mirror, respond, expect, reads } = await mirrored(t);
      skipTime(BEYOND_STALE_MS);
      await respond({});
      expect(...answers);
      await ask(mirror);

      // The copy is young again, but it lacks what the router has shown.
      await respond(PROVEN);
      await reads('m/c', 'copy:');
      expect(GOT, got('new', 5));
      await reads('m/a', 'router:');
      await reads('m/b', 'router:new');

      // Repeated answers do not delay the return to memory.
      await respond({ rows: [removed('m/a'), row('m/b', 'new', 5)], ...PROVEN });
      await reads('m/a', 'copy:');
      await reads('m/b', 'copy:new');
    });
  }

  it('expires nothing by itself', async (t) => {
    const { mirror, respond, reads } = await mirrored(t);
    await respond({ rows: [{ ...removed('m/a'), value: { ...stored('renewed', 2), expiresAtMs: 1000 } }], ...PROVEN });
    await reads('m/a', 'copy:renewed');
    assert.equal((await mirror.get('m/a'))?.expiresAtMs, 1000);
  });

  for (const code of ['HISTORY_LOST', 'COMPACTED', 'UNKNOWN_KEYSPACE', 'UNAUTHENTICATED', 'PERMISSION_DENIED']) {
    it(`serves neither its old copy nor half of the next after ${code}`, async (t) => {
      const { respond, expect, reads } = await mirrored(t, LENIENT);
      assert.equal((await respond(rejection(code))).token.length, 0);
      expect(rejection(code), NO_MAJORITY);
      await reads('m/a', code);
      await respond({ rows: [row('m/b', 'new', 1)] });
      await reads('m/b', 'NO_MAJORITY');

      await respond(PROVEN);
      await reads('m/a', 'copy:');
      await reads('m/b', 'copy:new');
    });
  }

  it('pauses for a random and growing time before each reload', async (t) => {
    const { respond } = await mirrored(t);
    const random = t.mock.method(Math, 'random', () => 0.5);
    for (const pauseMs of [100, 200]) {
      const begunAt = performance.now();
      await respond(rejection('COMPACTED'));
      assert.ok(performance.now() - begunAt >= pauseMs - 5);
    }
    assert.ok(random.mock.callCount() >= 2);
  });

  it('lowers its level only within its limit', async (t) => {
    const { mirror, routers, respond, expect, reads, ageMs } = await mirrored(t, LENIENT);
    await respond({ silentGroups: [7] });
    skipTime(BEYOND_STALE_MS);

    // One group is down. The keys of the others stay exact, and a rejection stays an error.
    expect(rejection('GROUP_SILENT'), GOT, REJECTED);
    await reads('m/a', 'lowered:old');
    await reads('m/b', 'router:');
    await reads('m/a', 'UNAUTHENTICATED');
    assert.deepEqual(routers.gets[0]!.options.silentGroups.map(numberOf), [7]);

    // After one failure without a response to the loop, reads skip the router.
    expect(NO_MAJORITY);
    await reads('m/a', 'lowered:old');
    assert.deepEqual((await mirror.get('m/a'))?.receipt.achieved, { boundedMs: LENIENT.ifUnreachableMs });
    assert.ok((await ageMs()) > BEYOND_STALE_MS);

    skipTime(LENIENT.ifUnreachableMs);
    expect(NO_MAJORITY);
    await reads('m/a', 'NO_MAJORITY');
    assert.equal(routers.gets.length, 5);
  });

  it('warns once and asks the router after it has outgrown its limit', async (t) => {
    const { mirror, send, respond, expect, reads } = await mirrored(t, { maxBytes: 250 });
    const warn = t.mock.method(process, 'emitWarning', () => {});
    await respond({ rows: [row('m/a', 'replaced', 2), row('m/b', '', 3), removed('m/b'), row('m/c', '', 4)] });
    await reads('m/a', 'copy:replaced');
    await send({ rows: [row('m/d', '', 5)], ...PROVEN });
    await until(() => warn.mock.callCount() > 0);

    expect(got('new', 6), { scan: { rows: [row('m/a', 'new', 6)] } });
    await reads('m/a', 'router:new');
    assert.equal((await mirror.scan().next()).value?.value, 'new');
    assert.match(warn.mock.calls.map((call) => call.arguments[0]).join('\n'), /^the mirror .* maxBytes \(250\).*$/);
  });

  it('fails at the start', async (t) => {
    const old = (await scripted(t)).keyspace;
    await assert.rejects(old.mirror({} as MirrorOptions), TypeError);
    await assert.rejects(old.mirror({ maxStaleMs: 999 }), { code: 'INVALID', message: /at least 1000/ });
    await assert.rejects(old.mirror({ maxStaleMs: 2000, ifUnreachableMs: 1000 }), /at least maxStaleMs/);
    await assert.rejects(old.mirror({ maxStaleMs: 1000 }), { code: 'INVALID', message: /upgrade the cluster/ });

    const { keyspace, send } = await holdingRouter(t);
    const opening = keyspace.mirror({ maxStaleMs: 1000, maxBytes: 100 });
    await send({ rows: [row('a', '', 1)] });
    await assert.rejects(opening, { code: 'INVALID', message: /more than maxBytes \(100\)/ });

    const waiting = await holdingRouter(t);
    const turn = assert.rejects(waiting.keyspace.mirror({ maxStaleMs: 1000 }), { code: 'DEADLINE_EXCEEDED' });
    await waiting.respond({});
    skipTime(MINUTE_MS);
    await waiting.send({});
    await turn;
  });

  it('ends with close, its client or its last reference', async (t) => {
    const [closed, ofClosedClient] = [await mirrored(t), await mirrored(t)];
    await closed.mirror.close();
    await ofClosedClient.db.close();
    for (const { reads } of [closed, ofClosedClient]) await reads('m/a', 'INVALID');

    const { keyspace, respond } = await holdingRouter(t);
    const { mirrors } = (keyspace as unknown as { requests: { core: { mirrors: Set<unknown> } } }).requests.core;
    void keyspace.mirror({ maxStaleMs: 1000 });
    await respond(PROVEN);
    setFlagsFromString('--expose-gc');
    const collect: () => void = runInNewContext('gc');
    await until(() => {
      collect();
      return mirrors.size === 0;
    });
  });
});

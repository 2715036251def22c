// The caller for the TypeScript package. ../src/cluster/packages/caller.rs describes its arguments, input and output.

import { equal, ok } from 'node:assert/strict';
import { createInterface } from 'node:readline';
import { connect } from 'fulcrum-client';
import { Redis } from 'ioredis';
import pg from 'pg';

const [SYSTEM, ADDRESS, COUNT] = process.argv.slice(2);
const KEYS = Array.from({ length: Number(COUNT) }, (_, number) => `user${String(number).padStart(12, '0')}`);
const TEXT = 'v'.repeat(100);
const VALUE = Buffer.from(TEXT);
const BATCH = 10;
const SCAN_ROWS = 100;
// The keys of the mirror.
const HOT_PREFIX = 'user00000000';
const HOT_KEYS = KEYS.slice(0, 10_000);
// One of this many calls of the mix is a put.
const PUT_EVERY = 20;
const MAX_STALE_MS = 2000;

const below = (limit) => Math.floor(Math.random() * limit);
const anyKey = () => KEYS[below(KEYS.length)];
const anyBatch = () => Array.from({ length: BATCH }, anyKey);
const countValid = (values) => values.filter((value) => VALUE.equals(value)).length;

function anyRange() {
  const first = below(KEYS.length - SCAN_ROWS);
  return [KEYS[first], KEYS[first + SCAN_ROWS]];
}

function anyAccounts() {
  const half = Math.floor(KEYS.length / 2);
  return [KEYS[below(half)], KEYS[half + below(half)]];
}

/** Returns a call on the hot keys. Drawing a key would cost as much as a hit. */
function hotCall(kind, get, getMany, put) {
  const keys = Array.from({ length: 100_000 }, () => HOT_KEYS[below(HOT_KEYS.length)]);
  const batches = Array.from({ length: 1000 }, (_, number) => keys.slice(number * BATCH, (number + 1) * BATCH));
  let turn = 0;
  return {
    get: () => get(keys[turn++ % keys.length]),
    batch: () => getMany(batches[turn++ % batches.length]),
    mix: () => (turn % PUT_EVERY ? get : put)(keys[turn++ % keys.length]),
  }[kind];
}

function fulcrumCalls() {
  const db = connect(ADDRESS);
  const [records, accounts] = [db.keyspace('records'), db.keyspace('accounts')];
  let lastToken = 0n;
  const put = async (key) => ok((await records.put(key, VALUE)).receipt.durable);
  return {
    async hot(kind) {
      const mirror = await records.mirror({ prefix: HOT_PREFIX, maxStaleMs: MAX_STALE_MS });
      const get = async (key) => ok(VALUE.equals((await mirror.get(key)).value));
      const getMany = async (keys) => equal(countValid((await mirror.getMany(keys)).map((row) => row.value)), BATCH);
      return { call: hotCall(kind, get, getMany, put), close: () => mirror.close() };
    },
    async load() {
      using mirror = await records.mirror({ maxStaleMs: MAX_STALE_MS, maxBytes: Number.MAX_SAFE_INTEGER });
      equal(await mirror.count(), KEYS.length);
    },
    scanall: async () => equal((await Array.fromAsync(records.scan())).length, KEYS.length),
    get: async () => ok(VALUE.equals((await records.get(anyKey())).value)),
    put: () => put(anyKey()),
    batch: async () => equal(countValid((await records.getMany(anyBatch())).map((row) => row.value)), BATCH),
    async scan() {
      const [start, end] = anyRange();
      const rows = [];
      for await (const { key, value } of records.scan({ start, end })) rows.push({ key, value });
      equal(rows.length, SCAN_ROWS);
      ok(String(rows[0].key) === start && VALUE.equals(rows[0].value));
    },
    transfer: () =>
      db.transact(async (t) => {
        const keys = anyAccounts();
        const [payer, payee] = await t.getMany(accounts, keys);
        t.put(accounts, keys[0], String(Number(payer.value) - 1));
        t.put(accounts, keys[1], String(Number(payee.value) + 1));
      }),
    lock: () =>
      records.withLock('typescript', ({ token }) => {
        ok(token > lastToken);
        lastToken = token;
      }),
  };
}

function redisCalls() {
  const db = new Redis(ADDRESS);
  const get = async (key) => ok(VALUE.equals(await db.getBuffer(key)));
  const getMany = async (keys) => equal(countValid(await db.mgetBuffer(keys)), BATCH);
  const put = async (key) => {
    const [[, written], [, replicas]] = await db.pipeline().set(key, VALUE).wait(2, 20_000).exec();
    equal(written, 'OK');
    equal(replicas, 2);
  };
  return {
    hot: (kind) => ({ call: hotCall(kind, get, getMany, put) }),
    get: () => get(anyKey()),
    put: () => put(anyKey()),
    batch: () => getMany(anyBatch()),
  };
}

async function postgresCalls() {
  const db = new pg.Client(ADDRESS);
  await db.connect();
  // This client prepares only statements that have a name. Those of Python and Go prepare by default.
  const prepared = (name, text) => async (values) => (await db.query({ name, text, values })).rows;
  const range = prepared('range', 'select key, value from records where key >= $1 and key < $2 order by key');
  const read = prepared('read', 'select balance from accounts where key in ($1, $2) order by key for update');
  const write = prepared('write', 'update accounts set balance = $1 where key = $2');
  return {
    async scan() {
      const [start, end] = anyRange();
      const rows = await range([start, end]);
      equal(rows.length, SCAN_ROWS);
      ok(rows[0].key === start && rows[0].value === TEXT);
    },
    async transfer() {
      const keys = anyAccounts();
      await db.query('begin');
      const [payer, payee] = await read(keys);
      await write([payer.balance - 1, keys[0]]);
      await write([payee.balance + 1, keys[1]]);
      await db.query('commit');
    },
  };
}

const calls = await { fulcrum: fulcrumCalls, redis: redisCalls, postgres: postgresCalls }[SYSTEM]();
for await (const line of createInterface({ input: process.stdin })) {
  const [name, seconds] = line.split(' ');
  // A mirror exists only during its own calls, so that it does not slow the others.
  const [, kind] = name.split('-');
  const { call, close } = kind ? await calls.hot(kind) : { call: calls[name] };
  const [lengthMs, began] = [Number(seconds) * 1000, performance.now()];
  let count = 0;
  for (; performance.now() - began < lengthMs; count++) await call();
  console.log(`${count} ${(performance.now() - began) / 1000}`);
  await close?.();
}
// The open connection to a peer would keep the process alive.
process.exit();

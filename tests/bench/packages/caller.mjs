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

function fulcrumCalls() {
  const db = connect(ADDRESS);
  const [records, accounts] = [db.keyspace('records'), db.keyspace('accounts')];
  let lastToken = 0n;
  return {
    get: async () => ok(VALUE.equals((await records.get(anyKey())).value)),
    put: async () => ok((await records.put(anyKey(), VALUE)).receipt.durable),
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
  return {
    get: async () => ok(VALUE.equals(await db.getBuffer(anyKey()))),
    async put() {
      const [[, written], [, replicas]] = await db.pipeline().set(anyKey(), VALUE).wait(2, 20_000).exec();
      equal(written, 'OK');
      equal(replicas, 2);
    },
    batch: async () => equal(countValid(await db.mgetBuffer(anyBatch())), BATCH),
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
  const [call, lengthMs, began] = [calls[name], Number(seconds) * 1000, performance.now()];
  let count = 0;
  for (; performance.now() - began < lengthMs; count++) await call();
  console.log(`${count} ${(performance.now() - began) / 1000}`);
}
// The open connection to a peer would keep the process alive.
process.exit();

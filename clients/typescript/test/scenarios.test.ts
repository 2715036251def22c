// Runs the scenarios that all packages share. internals/packages.md describes their format.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { before, describe, it } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { ConditionFailedError, connect, type Entry, FulcrumError, type Snapshot } from 'fulcrum-client';
import { LeaseLostError, outsideTransaction, type Receipt } from 'fulcrum-client';
import type { Keyspace, Lock, Row, ScanOptions, Transaction, Watch, WatchEvent, Written } from 'fulcrum-client';
import { breakLock, cluster, db, PACKAGE, PATIENT } from './support.js';

type Json = Record<string, any>;

const file = JSON.parse(readFileSync(`${PACKAGE}/../scenarios.json`, 'utf8'));
const clients = [db];

const text = (found: { value?: Buffer } | undefined) => (found ? `${found.value ?? ''}` : null);
const rowsOf = (rows: Row[]) => ({ keys: rows.map(({ key }) => `${key}`), values: rows.map(text) });
const expiryOf = (ms: number) => ({ expires: ms > 0, expires_at_ms: ms });
const lockOf = (lock: Lock | undefined) => ({ acquired: lock !== undefined, token: lock?.token });

function unpadded(value: string | null, size: number | undefined): string | null {
  if (value === null || size === undefined) return value;
  assert.equal(value.length, size);
  return value.replace(/\.+$/, '');
}

const camelCase = (name: string) => name.replace(/_(.)/g, (_, letter) => letter.toUpperCase());

async function scanned(scan: AsyncIterable<Row>): Promise<Json> {
  const rows = [];
  for await (const row of scan) rows.push(row);
  return rowsOf(rows);
}

function entryOf(entry: Entry | undefined): Json {
  if (!entry) return { value: null };
  const { mode, asked, lowered = null } = entry.receipt;
  const level = typeof asked === 'object' ? asked.boundedMs : asked;
  return { value: text(entry), version: entry.version, ...expiryOf(entry.expiresAtMs), mode, asked: level, lowered };
}

function writtenOf({ receipt, ...written }: Written): Json {
  return { ...written, applied: true, mode: receipt.mode, copies: receipt.acknowledgedBy.length };
}

function eventText(event: WatchEvent): string {
  if (event.kind === 'current_complete') return event.kind;
  const ttl = event.kind === 'put' && event.expiresAtMs ? ` for ${event.expiresAtMs - event.timeMs} ms` : '';
  return 'value' in event ? `${event.kind} ${event.key} ${event.value}${ttl}` : `${event.kind} ${event.key}`;
}

/** The options of a step, under the names of this package. */
function optionsOf({ prefix, start, end, limit, reverse, blind, level, ...step }: Json): any {
  const options = {
    ...{ prefix, start, end, limit, reverse, blind, keysOnly: step.keys_only, keepExpiry: step.keep_expiry },
    ...{ ttlMs: step.ttl_ms, atLeast: step.at_least, accept: step.accept, withinMs: step.within_ms },
    level: typeof level === 'number' ? { boundedMs: level } : level,
    after: step.after,
    atMost: step.at_most,
    allowTorn: step.allow_torn,
    if: typeof step.if === 'bigint' ? { version: step.if } : step.if,
  };
  return Object.fromEntries(Object.entries(options).filter(([, value]) => value !== undefined));
}

class Scenario {
  readonly locks = new Map<string, Lock | undefined>();
  readonly watches = new Map<string, Watch>();
  readonly followers = new Map<string, AsyncGenerator<Row, void>>();
  private readonly snapshots = new Map<string, Snapshot>();
  private readonly saved = new Map<string, Json>();

  async run(steps: Json[], t?: Transaction): Promise<void> {
    for (const step of steps) {
      for (const end = Date.now() + 30_000; ; await sleep(20)) {
        try {
          await this.step(step, t);
          break;
        } catch (error) {
          if (!step.eventually || Date.now() > end) throw error;
        }
      }
    }
  }

  private resolved(value: unknown): any {
    const [, name, field] = (typeof value === 'string' && /^\$(\w+)\.(\w+)$/.exec(value)) || [];
    return name && field ? this.saved.get(name)![field] : value;
  }

  private async step(written: Json, t: Transaction | undefined): Promise<void> {
    const step = Object.fromEntries(Object.entries(written).map(([name, value]) => [name, this.resolved(value)]));
    const keyspace = clients[(step.client ?? 1) - 1]!.keyspace(step.in ?? 'main');
    const call = t && !step.plain ? this.inTransaction(step, keyspace, t) : this.call(step, keyspace).catch(failure);
    const result = await call;
    const context = `${JSON.stringify(written)} returned ${result.message ?? Object.values(result)}`;
    assert.equal(result.error, step.expect?.error, context);
    for (const [field, expected] of Object.entries<any>(step.expect ?? {})) {
      const actual = result[field];
      if (expected?.above !== undefined) assert.ok(actual > this.resolved(expected.above), context);
      else assert.deepEqual(field === 'counter' ? Number(actual) : actual, this.resolved(expected), context);
    }
    if (step.save) this.saved.set(step.save, result);
  }

  private async inTransaction(step: Json, keyspace: Keyspace, t: Transaction): Promise<Json> {
    const { if: condition, ...options } = optionsOf(step);
    const { prefix, ...appending } = options;
    if (condition) t.require(keyspace, step.key, condition);
    if (step.do === 'get') return { value: text(await t.get(keyspace, step.key)) };
    if (step.do === 'scan') return rowsOf(await t.scan(keyspace, options));
    if (step.do === 'delete_range') return { deleted: await t.deleteRange(keyspace, options) };
    if (step.do === 'put') t.put(keyspace, step.key, step.value, options);
    else if (step.do === 'delete') t.delete(keyspace, step.key);
    else if (step.do === 'increment') t.increment(keyspace, step.key, step.by, options);
    else if (step.do === 'append') t.append(keyspace, prefix, step.value, appending);
    else if (step.do === 'fence') t.fence(this.locks.get(step.name)!);
    else assert.fail(`unknown call ${step.do}`);
    return {};
  }

  private async inSnapshot(step: Json, keyspace: Keyspace, s: Snapshot): Promise<Json> {
    if (step.do === 'get') return entryOf(await s.get(keyspace, step.key));
    if (step.do === 'get_many') return { values: (await s.getMany(keyspace, step.keys)).map(text) };
    if (step.do === 'count') return { count: await s.count(keyspace, optionsOf(step)) };
    assert.equal(step.do, 'scan');
    return scanned(s.scan(keyspace, optionsOf(step) as ScanOptions));
  }

  private async call(step: Json, keyspace: Keyspace): Promise<Json> {
    if (step.snapshot) return this.inSnapshot(step, keyspace, this.snapshots.get(step.snapshot)!);
    const { key, name } = step;
    const options = optionsOf(step);
    const { prefix, ...ofFeed } = options;
    const merge = (values: Buffer[]) => [...values.map(String), step.add].sort().join('+');
    const receipts: Receipt[] = [];
    const reading = { ...options, onReceipt: (receipt: Receipt) => receipts.push(receipt) };
    const withWhole = (result: Json) => ({ ...result, whole: receipts.every(({ whole }) => whole) });
    const calls: Record<string, () => Promise<Json | void>> = {
      put: () => keyspace.put(key, step.value, options).then(writtenOf),
      delete: () => keyspace.delete(key, options).then(writtenOf),
      increment: async () => {
        const { value, expiresAtMs } = await keyspace.incrementWithExpiry(key, step.by, options);
        return { applied: true, counter: value, ...expiryOf(expiresAtMs) };
      },
      append: async () => {
        const { key, version } = await keyspace.append(prefix, step.value, ofFeed);
        return { key: `${key}`, version };
      },
      append_many: async () => ({ keys: (await keyspace.appendMany(prefix, step.values, ofFeed)).map(String) }),
      follow: async () => void this.followers.set(name, keyspace.follow(prefix, ofFeed)),
      rows: async () => {
        const rows: Row[] = [];
        while (rows.length < step.count) rows.push((await this.followers.get(name)!.next()).value!);
        return rowsOf(rows);
      },
      get_many: async () => {
        const rows = await keyspace.getMany(step.keys, reading);
        return withWhole({ values: rows.map((row) => unpadded(text(row), step.size)) });
      },
      put_many: () => {
        const values = Object.entries<string>(step.values);
        return keyspace.putMany(
          values.map(([key, value]) => [key, value.padEnd(step.size ?? 0, '.')]),
          options,
        );
      },
      ensure_keyspace: async () => {
        const spec = Object.entries(step.options).map(([name, value]) => [camelCase(name), value]);
        await db.createKeyspace(keyspace.name, { ...Object.fromEntries(spec), existOk: true });
      },
      delete_many: () => keyspace.deleteMany(step.keys),
      count: async () => ({ count: await keyspace.count(options) }),
      delete_range: () => keyspace.deleteRange(options),
      siblings: async () => {
        const { values } = await keyspace.siblings(key);
        return { values: values.map(text).sort(), written_at_ms: values[0]?.writtenAtMs };
      },
      update: () => keyspace.update(key, merge, options),
      touch: async () => ({ exists: await keyspace.touch(key, step.ttl_ms) }),
      lock: async () =>
        lockOf(this.locks.set(name, await keyspace.lock(key, { ...PATIENT, holder: step.holder })).get(name)),
      try_lock: async () => lockOf(this.locks.set(name, await keyspace.tryLock(key)).get(name)),
      held_lock: async () => {
        const held = await keyspace.heldLock(key);
        return { token: held?.token ?? null, has_default_holder: held?.holder.endsWith(`:${process.pid}`) };
      },
      locks: async () => {
        const locks = await keyspace.locks();
        return { keys: locks.map(({ key }) => `${key}`), holders: locks.map(({ holder }) => holder) };
      },
      break_lock: () => breakLock(keyspace, key),
      unlock: () => this.locks.get(name)!.release(),
      watch: async () =>
        void this.watches.set(name, await keyspace.watch({ ...options, includeCurrent: true }).start()),
      get: () => keyspace.get(key, options).then(entryOf),
      scan: () => scanned(keyspace.scan(reading as ScanOptions)).then(withWhole),
      snapshot: async () => void this.snapshots.set(name, await db.snapshot(step.keyspaces)),
      close: () => this.snapshots.get(name)!.close(),
      events: async () => {
        const [iterator, events] = [this.watches.get(name)![Symbol.asyncIterator](), [] as string[]];
        while (events.length < step.count) events.push(eventText((await iterator.next()).value));
        return { events };
      },
      transaction: async () => {
        let attempts = 0;
        const { appendedKeys } = await clients[(step.client ?? 1) - 1]!.transact(async (t) => {
          await this.run(step.steps, t);
          if (++attempts === 1) await outsideTransaction(() => this.run(step.meanwhile ?? []));
          return t;
        });
        return { applied: true, attempts, appended_keys: appendedKeys.map(String) };
      },
    };
    return (await calls[step.do]!()) ?? {};
  }
}

function failure(error: unknown): Json {
  if (error instanceof ConditionFailedError) {
    return { applied: false, lock_lost: false, version: error.currentVersion ?? null, ...expiryOf(error.expiresAtMs) };
  }
  if (error instanceof LeaseLostError) return { applied: !error.nothingApplied, lock_lost: true };
  if (error instanceof RangeError) return { error: 'INVALID', nothing_applied: true, message: error.message };
  if (!(error instanceof FulcrumError)) throw error;
  return { error: error.code, nothing_applied: error.nothingApplied, message: error.message };
}

function declare([name, steps]: [string, Json[]]): void {
  it(name, { timeout: 90_000 }, async (t) => {
    const scenario = new Scenario();
    t.after(() => Promise.all([...scenario.locks.values()].map((lock) => lock?.release())));
    t.after(() => Promise.all([...scenario.watches.values()].map((watch) => watch.close())));
    t.after(() => Promise.all([...scenario.followers.values()].map((follower) => follower.return())));
    await scenario.run(steps);
  });
}

describe('the shared scenarios', () => {
  before(async () => {
    clients.push(connect(cluster.router, PATIENT));
    for (const [name, spec] of Object.entries<Json>(file.keyspaces)) await db.createKeyspace(name, spec);
  });

  // Megabytes of values delay the other calls of an unoptimised cluster beyond their deadlines.
  const scenarios = Object.entries<Json[]>(file.scenarios);
  const isLarge = ([, steps]: [string, Json[]]) => steps.some((step) => step.size);
  describe('side by side', { concurrency: true }, () => scenarios.filter((one) => !isLarge(one)).forEach(declare));
  describe('alone', () => scenarios.filter(isLarge).forEach(declare));
});

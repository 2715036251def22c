// Wrong arguments, and the encoding of keys and values. These tests need no cluster.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { describe, it } from 'node:test';
import { connect, decodeKey, encodeKey, float, json, type KeyPart, partition, text } from 'fulcrum-client';
import { type Tuple, uuid } from 'fulcrum-client';
import { db, PACKAGE, plain } from './support.js';

describe('tuple keys', () => {
  const vectors = JSON.parse(readFileSync(`${PACKAGE}/../keys.json`, 'utf8'));

  function partOf(part: any): Tuple[number] {
    if ('partition' in part) return partition(partOf(part.partition) as KeyPart);
    if ('int' in part) return Number.isSafeInteger(Number(part.int)) ? Number(part.int) : BigInt(part.int);
    if ('float' in part) return float(Number(part.float));
    if ('uuid' in part) return uuid(part.uuid);
    if ('time' in part) return Temporal.Instant.from(part.time);
    return part.text ?? part.bool ?? Buffer.from(part.bytes, 'hex');
  }

  it('match the shared vectors, in their order', () => {
    let previous: Buffer = Buffer.alloc(0);
    for (const { parts, hex } of vectors.ascending) {
      const key = encodeKey(parts.map(partOf));
      assert.equal(key.toString('hex'), hex);
      assert.deepEqual(decodeKey(key), parts.map(partOf));
      assert.deepEqual(encodeKey(decodeKey(key)!), key);
      assert.ok(previous.compare(key) < 0, hex);
      previous = key;
    }
    for (const hex of vectors.not_tuples) assert.equal(decodeKey(Buffer.from(hex, 'hex')), undefined, hex);
  });

  it('have a number for each safe integer, and a bigint for each other one', () => {
    const safe = [0, 2 ** 32 - 1, 2 ** 32, Number.MAX_SAFE_INTEGER];
    const parts = [...safe, ...safe.map((number) => 0 - number), 2n ** 53n, -(2n ** 53n), -(2n ** 53n) - 1n, 'é', ''];
    assert.deepEqual(decodeKey(encodeKey(parts)), parts);
  });

  it('have one encoding for equal values, and round times down to microseconds', () => {
    const id = 'ffffffff-ffff-ffff-ffff-ffffffffffff';
    const given = [
      float(-0),
      uuid(id.toUpperCase()),
      new Date(-1),
      new Temporal.Instant(-1n),
      new Temporal.Instant(1999n),
    ];
    const times = [-1_000_000n, -1000n, 1000n].map((nanos) => new Temporal.Instant(nanos));
    assert.deepEqual(encodeKey(given), encodeKey([float(0), uuid(id), ...times]));
  });

  it('reject parts that have no exact encoding', () => {
    const parts = [1.5, NaN, 2 ** 53, 2n ** 63n, null, undefined, {}, [], '\ud800', partition(2)];
    const times = [new Date(NaN), new Date('+010000-01-01T00:00Z'), Temporal.PlainDateTime.from('2027-01-31')];
    const marked = [float(NaN), float('1' as never), uuid('0'.repeat(32))];
    for (const part of [...parts, ...times, ...marked])
      assert.throws(() => encodeKey([partition(1), part as never]), /key/, `${part}`);
  });
});

describe('the codec json', () => {
  const vectors = JSON.parse(readFileSync(`${PACKAGE}/../values.json`, 'utf8'));
  const { encode } = json();
  const decode = (stored: string) => json().decode(Buffer.from(stored));
  const nest = (stored: string) => `{"n":[${stored}]}`;

  it('matches the shared vectors', () => {
    for (const spellings of vectors.kept.map((kept: string[]) => kept.map(nest))) {
      for (const stored of spellings) assert.ok(spellings.includes(encode(decode(stored))), stored);
    }
    for (const vector of vectors.limited) {
      for (const stored of [vector.json, nest(vector.json)]) {
        if (vector.kept_by.includes('typescript')) assert.equal(encode(decode(stored)), stored);
        else assert.throws(() => decode(stored), stored);
      }
    }
  });

  it('reads back the types that it has written', () => {
    const shared = { '': [true, false, null, {}, []], long: '\n"'.repeat(200_000) };
    const value = [-0, 2 ** 53 - 1, 2 ** 53, -(2 ** 60), 2n ** 53n, -(10n ** 400n), 1 / 3, shared, shared];
    assert.deepEqual(decode(`${encode(value)}`), value);
    assert.equal(encode([new Date(0), Object.create(null)]), '["1970-01-01T00:00:00.000Z",{}]');
  });

  it('rejects values that JSON would drop or change, and names their place', () => {
    const cycle: unknown[] = [];
    cycle.push(cycle);
    const primitives = [NaN, Infinity, -Infinity, undefined, Symbol(), () => {}, { toJSON: () => NaN }];
    const instances = [new Map([[1, 2]]), new Set([1]), new Error(), /a/, new Uint8Array(1), new (class {})()];
    const others = [new Date(NaN), Promise.resolve(), Object(NaN), Array(1), 'a'.match(/a/), { [Symbol()]: 1 }, cycle];
    for (const value of [...primitives, ...instances, ...others]) {
      assert.throws(() => encode(value), TypeError);
      assert.throws(() => encode({ n: [{ a: value }] }), /value\["n"\]\[0\]\["a"\]/);
    }
  });
});

describe('a wrong argument', () => {
  // No router has this address. A call that tried to send would fail with another error.
  const offline: any = connect('127.0.0.1:1', { timeoutMs: 1 });
  const keys = offline.keyspace('any');
  const inTransaction = (work: (t: any) => unknown) => () => db.transact(work);

  const mistakes: [() => unknown, RegExp][] = [
    [() => keys.scan('alice/'), /such as \{ prefix \}, not a string/],
    [() => keys.count(['alice']), /such as \{ prefix \}, not an array/],
    [() => keys.watch(Buffer.from('alice/')), /such as \{ prefix \}, not bytes/],
    [() => keys.watch({ key: undefined }), /the key of watch is undefined/],
    [() => keys.watch({ prefix: undefined }), /the prefix of watch is undefined/],
    [() => keys.scan({ prefix: undefined }), /the prefix of scan is undefined/],
    [() => keys.put('k', '\ud83d'), /half of a surrogate pair/],
    [() => keys.withCodec(text).put('k', '\ud83d'), /half of a surrogate pair/],
    [() => keys.scan({ limit: -1 }), /limit must be a whole number/],
    [() => keys.scan({ reverse: 'false' }), /true or false/],
    [() => keys.get(undefined), /a key must be/],
    [() => keys.get('k', { level: 'strong' }), /a level must be/],
    [() => keys.get('k', { accept: 'eventual' }), /an array of levels/],
    [() => keys.get('k', { withinMs: 5 }), /needs weaker levels/],
    [() => keys.get('k', { timeoutMs: 0 }), /above 0/],
    [() => keys.get('k', { signal: new AbortController() }), /an AbortSignal/],
    [() => keys.put('k', 'v', { ifAbsent: true }), /use \{ if: 'absent' \}/],
    [() => keys.put('k', 'v', { ttl: 60 }), /use \{ ttlMs \}/],
    [() => keys.put('k', 'v', 60), /such as \{ ttlMs \}/],
    [() => keys.put('k', 'v', { ttlMs: 0 }), /above 0/],
    [() => keys.put('k', 'v', { if: null }), /a condition must be/],
    [() => keys.put('k', 'v', { if: { version: 1n, value: 'v' } }), /a condition must be/],
    [() => keys.put('k', { item: 'tea' }), /a codec such as json/],
    [() => keys.withCodec(text).put('k', 7), /must be a string/],
    [() => keys.withCodec(json()).put('k', undefined), /JSON data/],
    [() => keys.withCodec({ encode: async () => '', decode: String }).put('k', ''), /codec's encode/],
    [() => keys.delete('k', { if: undefined }), /the condition of delete is undefined/],
    [() => keys.put('k', 'v', { if: undefined }), /the condition of put is undefined/],
    [() => keys.scan({ prefix: ['post'], after: [5] }), /after is \(5\), which lies outside the prefix/],
    [() => keys.deleteRange({ prefix: 'a', after: 'ab' }), /no option 'after'/],
    [() => keys.delete('a', 'b'), /the options of delete/],
    [() => keys.increment('k', { ttlMs: 5 }), /increment\(key, by, options\)/],
    [() => keys.touch('k', { ttlMs: 5 }), /touch\(key, ttlMs\)/],
    [() => keys.update('k', 'v'), /must be a function/],
    [() => keys.getMany('42'), /an array/],
    [() => keys.deleteMany('42'), /an array/],
    [() => keys.deleteMany(['order', 7]), /a key must be/],
    [() => keys.putMany({ a: '1' }), /Object.entries/],
    [() => keys.putMany(['ab', 'cd']), /a pair/],
    [() => keys.putMany([['k', 'v']], { if: 'absent' }), /no option 'if'/],
    [() => keys.deletePrefix(undefined), /empty or undefined/],
    [() => keys.deletePrefix([]), /empty or undefined/],
    [() => keys.deletePrefix('a', { all: true }), /no option 'all'/],
    [() => keys.deleteRange({ start: 'a', end: undefined }), /the end of a range delete/],
    [() => keys.deleteRange({ prefix: '', end: 'z' }), /the prefix of a range delete/],
    [() => keys.lock('k', { timeout: 5 }), /use \{ timeoutMs \}/],
    [() => keys.lock('k', { timeoutMs: -1 }), /0 or more/],
    [() => keys.withLock('k', {}, () => {}), /withLock\(key, work, options\)/],
    [() => plain.withLock('no keys', (lock: any) => lock.put('k', 'v')), /put of the keyspace/],
    [() => keys.lease().put('k', 'v', { ttlMs: 5000 }), /no option 'ttlMs'/],
    [() => keys.watch({ resumeToken: 'no token' }), /not a watch token/],
    [() => offline.keyspace('any', { codec: json }), /json\(\)/],
    [() => offline.keyspace('any', text), /no option 'encode'/],
    [() => offline.createKeyspace('any', { replication_factor: 1 }), /use \{ replicationFactor \}/],
    [() => offline.dropKeyspace(keys), /the name of a keyspace/],
    [() => connect({ token: 'secret' } as never), /connect\(routers, options\)/],
    [() => connect(undefined, { tls: { ca: 'ca.pem' } }), /tls.caFile/],
    [inTransaction((t) => t.get('key')), /t.get\(keyspace, key\)/],
    [inTransaction((t) => t.put(keys, 'k', 'v')), /the client of the transaction/],
    [inTransaction((t) => t.put(plain, 'k', 'v', { if: 'absent' })), /no option 'if'/],
    [inTransaction((t) => t.delete(plain, 'k', { if: 'exists' })), /no options/],
    [inTransaction((t) => t.scan(plain, '{a}')), /such as \{ prefix \}/],
    [inTransaction((t) => t.fence(undefined)), /an acquired lock/],
  ];

  it('fails before anything is sent, and names the right form', async () => {
    for (const [call, message] of mistakes) await assert.rejects(async () => call(), { message }, `${call}`);
  });
});

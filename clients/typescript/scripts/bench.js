// Compares this package with ioredis. Usage: node scripts/bench.js PATH_OF_FULCRUM [SECONDS]
//
// Fulcrum runs as `fulcrum dev`, with three copies of each value. Redis is one server with `appendfsync always`. The
// rounds of both alternate, and the table shows medians. The script installs ioredis into a temporary folder.

import { execSync, spawn } from 'node:child_process';
import { once } from 'node:events';
import { existsSync, mkdtempSync, rmSync } from 'node:fs';
import { createRequire } from 'node:module';
import { tmpdir } from 'node:os';
import { createServer } from 'node:net';

const [program, seconds = '36'] = process.argv.slice(2);
if (!program) throw new Error('usage: node scripts/bench.js PATH_OF_FULCRUM [SECONDS]');
if (!existsSync(new URL('../dist/index.js', import.meta.url))) {
  execSync('npm run prepare', { cwd: new URL('..', import.meta.url) });
}
const { connect } = await import('../dist/index.js');
const { startDevCluster } = await import('../dist/testing.js');

const ROUNDS = 5;
const VALUE = Buffer.alloc(100, 'v');
const KEYS = Array.from({ length: 10_000 }, (_, n) => `key/${n}`);
let position = 0;
const nextKey = () => KEYS[position++ % KEYS.length];
const nextKeys = () => Array.from({ length: 100 }, nextKey);

async function startRedis() {
  const folder = mkdtempSync(`${tmpdir()}/fulcrum-bench-`);
  process.on('exit', () => rmSync(folder, { recursive: true, force: true, maxRetries: 3 }));
  execSync('npm install --prefix . --no-audit --no-fund ioredis@6', { cwd: folder });
  const probe = createServer().listen(0, '127.0.0.1');
  await once(probe, 'listening');
  const { port } = probe.address();
  probe.close();
  const settings = { port, bind: '127.0.0.1', dir: folder, save: '', appendonly: 'yes', appendfsync: 'always' };
  const flags = Object.entries(settings).flatMap(([name, value]) => [`--${name}`, `${value}`]);
  const server = spawn('redis-server', flags, { stdio: 'ignore' });
  process.prependListener('exit', () => server.kill('SIGKILL'));
  const Redis = createRequire(`${folder}/`)('ioredis');
  // Automatic pipelining is the counterpart of this package's shared messages. The client reconnects until Redis is up.
  return new Redis(port, '127.0.0.1', { enableAutoPipelining: true }).on('error', () => {});
}

/** Returns the operations per second, and this process's CPU time per operation in microseconds. */
async function measure(call, { tasks, operations }, ms) {
  const [start, cpu] = [performance.now(), process.cpuUsage()];
  let count = 0;
  const task = async () => {
    for (; performance.now() - start < ms; count += operations) await call();
  };
  await Promise.all(Array.from({ length: tasks }, task));
  const { user, system } = process.cpuUsage(cpu);
  return { rate: (1000 * count) / (performance.now() - start), cpu: (user + system) / count };
}

const redis = await startRedis();
const cluster = await startDevCluster({ program });
const keyspace = await connect(cluster.router).createKeyspace('bench');
const pipeline = (commands) => redis.pipeline(commands).exec();
const [batch, concurrent] = [
  { tasks: 1, operations: 100 },
  { tasks: 64, operations: 1 },
];
const cases = {
  'put, batches of 100': {
    ...batch,
    fulcrum: () => keyspace.putMany(nextKeys().map((key) => [key, VALUE])),
    redis: () => pipeline(nextKeys().map((key) => ['set', key, VALUE])),
  },
  'get, batches of 100': {
    ...batch,
    fulcrum: () => keyspace.getMany(nextKeys()),
    redis: () => pipeline(nextKeys().map((key) => ['getBuffer', key])),
  },
  'put, 64 concurrent': {
    ...concurrent,
    fulcrum: () => keyspace.put(nextKey(), VALUE),
    redis: () => redis.set(nextKey(), VALUE),
  },
  'get, 64 concurrent': {
    ...concurrent,
    fulcrum: () => keyspace.get(nextKey()),
    redis: () => redis.getBuffer(nextKey()),
  },
};

const stores = ['fulcrum', 'redis'];
for (const store of stores) for (let n = 0; n < KEYS.length; n += 100) await cases['put, batches of 100'][store]();
const roundMs = (1000 * Number(seconds)) / (Object.keys(cases).length * stores.length * (ROUNDS + 1));
const table = {};
for (const [name, load] of Object.entries(cases)) {
  const rounds = { fulcrum: [], redis: [] };
  for (let round = 0; round <= ROUNDS; round++) {
    for (const store of stores) rounds[store].push(await measure(load[store], load, roundMs));
  }
  // The first round only warms up.
  const median = (store, field) =>
    rounds[store]
      .slice(1)
      .map((round) => round[field])
      .sort((a, b) => a - b)[ROUNDS >> 1];
  table[name] = {
    'Fulcrum/s': Math.round(median('fulcrum', 'rate')),
    'Redis/s': Math.round(median('redis', 'rate')),
    ratio: Number((median('fulcrum', 'rate') / median('redis', 'rate')).toFixed(2)),
    'client CPU µs': Number(median('fulcrum', 'cpu').toFixed(1)),
    'ioredis CPU µs': Number(median('redis', 'cpu').toFixed(1)),
  };
}
console.table(table);
await cluster.stop();
process.exit();

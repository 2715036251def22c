// Runs the examples and the code of the README as processes. None of them closes its client, yet each must exit.

import assert from 'node:assert/strict';
import { execFile } from 'node:child_process';
import { readFileSync, writeFileSync } from 'node:fs';
import { describe, it } from 'node:test';
import { promisify } from 'node:util';
import { build } from 'esbuild';
import { partition, text } from 'fulcrum-client';
import { cluster, db, PACKAGE } from './support.js';

async function run(file: string, ...flags: string[]): Promise<string> {
  const options = { env: { ...process.env, FULCRUM_ROUTER: cluster.router }, timeout: 120_000 };
  const { stdout, stderr } = await promisify(execFile)(
    process.execPath,
    [...flags, `${PACKAGE}/build/${file}`],
    options,
  );
  assert.equal(stderr, '');
  return stdout;
}

describe('programs', { concurrency: true }, () => {
  it('concurrent orders keep the limit per customer and the stock', async () => {
    assert.match(await run('examples/typescript/orders.js'), /alice: 3 of 8.*\nbob: 2 of 8.*\nnewest order: tea/);
    const shop = db.keyspace('ts-shop');
    assert.deepEqual(
      [await shop.count({ prefix: ['open'] }), `${(await shop.get(['stock', 'tea']))?.value}`],
      [5, '0'],
    );
  });

  it('the workers of two processes hold the lock one at a time, with growing tokens', async (t) => {
    const output = await Promise.all([run('examples/typescript/lock.js'), run('examples/typescript/lock.js')]);
    const lines = output.join('').trim().split('\n');
    const turns = lines.map((line) => line.match(/\d+/g)!.map(Number) as [number, number, number]);
    turns.sort(([a], [b]) => a - b);
    assert.equal(turns.length, 20);
    turns.forEach(([invoice, token], index) =>
      assert.ok(invoice === index + 1 && token > (turns[index - 1]?.[1] ?? 0)),
    );
    const failures = turns.reduce((sum, [, , failed]) => sum + failed, 0);
    t.diagnostic(`${failures} failed attempts for 20 acquisitions`);
    assert.ok(failures < 20);
  });

  it('the queue delays and retries jobs, and runs that of a dead worker again', { timeout: 90_000 }, async (t) => {
    const jobs = db.keyspace('jobs', { codec: text });
    assert.equal(await run('examples/typescript/job-queue.js'), "[ 7n ] [ 'tea' ]\n");

    process.env['FULCRUM_ROUTER'] = cluster.router;
    t.after(() => delete process.env['FULCRUM_ROUTER']);
    const queue = await import('../../../examples/typescript/job-queue.js');
    t.after(() => queue.db.close());
    const begunAt = Date.now();
    await queue.db.transact((t) => queue.submit(t, 'fatal', 100));
    for (const attempts of [1, 2, 3]) {
      assert.deepEqual((await queue.claim(100))[1], { payload: 'fatal', attempts, error: null });
      assert.ok(Date.now() - begunAt >= attempts * 100);
    }

    // The worker moves the job to the dead letters, and then waits for a submit.
    const handled: string[] = [];
    const worker = queue.work((payload) => handled.push(payload));
    const dead: string[] = [];
    for await (const { value } of jobs.follow(['dead', partition('mail')])) if (dead.push(value) === 2) break;
    assert.match(dead[0]!, /^{"payload":"tea","attempts":3,"error":"SyntaxError/);
    assert.equal(dead[1], '{"payload":"fatal","attempts":3,"error":"the lease expired"}');
    await queue.db.transact((t) => queue.submit(t, 'next'));
    await worker;
    assert.deepEqual([handled, await jobs.count({ prefix: ['job'] })], [['next'], 0]);
  });

  it('the package loads as CommonJS, and from an ES-module bundle', async () => {
    const call = "connect().keyspace('plain').increment('loaded').then((count) => console.log(count > 0))";
    writeFileSync(`${PACKAGE}/build/required.cjs`, `const { connect } = require('fulcrum-client'); ${call}`);
    const stdin = { contents: `import { connect } from 'fulcrum-client'; ${call}`, resolveDir: PACKAGE };
    const outfile = `${PACKAGE}/build/bundle.mjs`;
    await build({ stdin, outfile, bundle: true, platform: 'node', format: 'esm', minify: true });

    // Newer versions of Node would require the ES module.
    const flags = ['--no-experimental-require-module'].filter((flag) => process.allowedNodeEnvironmentFlags.has(flag));
    assert.deepEqual(await Promise.all([run('required.cjs', ...flags), run('bundle.mjs')]), ['true\n', 'true\n']);
  });

  it('the manifest for the Git URL repeats that of the package', () => {
    const own = JSON.parse(readFileSync(`${PACKAGE}/package.json`, 'utf8'));
    const root = JSON.parse(
      readFileSync(`${PACKAGE}/../../package.json`, 'utf8').replaceAll('clients/typescript/', ''),
    );
    const differing = ['description', 'devDependencies', 'imports', 'private', 'scripts', 'type'];
    for (const field of differing) root[field] = own[field] = undefined;
    assert.deepEqual(root, { ...own, files: [...own.files, 'package.json'] });
  });

  it('the code of the README prints what its comments say', async () => {
    const blocks = [...readFileSync(`${PACKAGE}/README.md`, 'utf8').matchAll(/```js\n(.*?)```/gs)];
    const code = blocks.map(([, block]) => block).join('\n');
    writeFileSync(`${PACKAGE}/build/readme.js`, code);
    const expected = [...code.matchAll(/\/\/ prints (.*)/g)].map(([, line]) => line);
    assert.ok(expected.length > 10);
    assert.deepEqual((await run('readme.js')).trim().split('\n'), expected);
  });
});

// Runs a tool that has a lock file of its own. The build of the package then does not install it.
//
// Usage: node scripts/outside.js keyv | jest | reference FOLDER

import { execFileSync, execSync } from 'node:child_process';
import { existsSync, readFileSync, rmSync, symlinkSync, writeFileSync } from 'node:fs';
import { resolve } from 'node:path';
import { fileURLToPath } from 'node:url';

const PACKAGE = fileURLToPath(new URL('..', import.meta.url));
const [name, out] = process.argv.slice(2);

/** Enters the folder, and installs its packages unless `program` is there in the pinned version. */
function install(folder, program, flags = '') {
  process.chdir(resolve(PACKAGE, folder));
  const [wanted, installed] = [readFileSync('package-lock.json', 'utf8'), 'node_modules/installed.json'];
  if (existsSync(program) && existsSync(installed) && readFileSync(installed, 'utf8') === wanted) return;

  execSync(`npm ci --prefix . ${flags} --ignore-scripts --no-audit --no-fund --loglevel=error`, { stdio: 'inherit' });
  writeFileSync(installed, wanted);
}

function run(program, ...args) {
  execFileSync(process.execPath, [program, ...args], { stdio: 'inherit' });
}

/** Runs tests that import the built package by its name. */
function test(program, flags, ...args) {
  install('test/frameworks', program, flags);

  // The link forms a cycle, so it exists only during the tests.
  const unlink = () => rmSync('node_modules/fulcrum-client', { force: true });
  unlink();
  symlinkSync(PACKAGE, 'node_modules/fulcrum-client');
  process.on('exit', unlink);
  run(program, ...args);
}

if (name === 'keyv') {
  test('node_modules/vitest/vitest.mjs', '--omit=dev', 'run', '--testTimeout=60000', '--hookTimeout=60000', '.mjs');
} else if (name === 'jest') {
  test('node_modules/jest/bin/jest.js', '--include=dev', '--runInBand');
} else if (name === 'reference' && out) {
  // npm has changed the working directory, and has stored that of its caller.
  const folder = resolve(process.env.INIT_CWD ?? '.', out);
  if (!existsSync(resolve(PACKAGE, 'generated/wire.d.ts'))) run(resolve(PACKAGE, 'scripts/build.js'));
  install('reference', 'node_modules/typedoc/bin/typedoc');
  run('node_modules/typedoc/bin/typedoc', '--out', folder);
} else {
  throw new Error('usage: node scripts/outside.js keyv | jest | reference FOLDER');
}

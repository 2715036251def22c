// Builds `generated` and `dist`. npm runs this script for `npm pack`, and when a project installs from the checkout.

import { execSync } from 'node:child_process';
import { existsSync, mkdirSync, rmSync, statSync } from 'node:fs';
import { fileURLToPath } from 'node:url';

process.chdir(fileURLToPath(new URL('..', import.meta.url)));
const run = (command) => execSync(command, { stdio: ['ignore', 2, 2] });

// npm does not install the build tools of a package that it takes from a folder. The flags override those of the outer
// npm command, which arrive in the environment.
if (!existsSync('node_modules/protobufjs-cli')) {
  run('npm ci --prefix . --include=dev --no-global --no-dry-run --ignore-scripts --no-audit --no-fund');
}

// The generator takes several seconds, so it runs only after a change.
const protos = ['types', 'kv', 'transactions', 'admin'].map((name) => `../../common/proto/fulcrum/v1/${name}.proto`);
const inputs = [...protos, 'scripts/status.proto'];
const changedAt = (file) => statSync(file, { throwIfNoEntry: false })?.mtimeMs ?? 0;
if (
  [...inputs, 'scripts/build.js', 'package-lock.json'].some(
    (file) => changedAt(file) > changedAt('generated/wire.d.ts'),
  )
) {
  const omitted = '--no-create --no-verify --no-convert --no-delimited --no-typeurl --no-service --no-beautify';
  const flags = `-t static-module -w esm -r fulcrum --dts --null-semantics ${omitted} -p ../../common/proto`;
  mkdirSync('generated', { recursive: true });
  run(`node node_modules/protobufjs-cli/bin/pbjs ${flags} -o generated/wire.js ${inputs.join(' ')}`);
}
rmSync('dist', { recursive: true, force: true });
run('node node_modules/typescript/bin/tsc');

// Builds `generated`, `dist` and `cjs`. npm runs this for `npm pack`, and when a project installs from the checkout.

import { execSync } from 'node:child_process';
import { cpSync, existsSync, mkdirSync, rmSync, statSync, writeFileSync } from 'node:fs';
import { fileURLToPath } from 'node:url';

process.chdir(fileURLToPath(new URL('..', import.meta.url)));
const run = (command) => execSync(command, { stdio: ['ignore', 2, 2] });

// npm does not install the build tools of a package that it takes from a folder. The flags override those of the outer
// npm command, which arrive in the environment.
if (!['protobufjs-cli', 'esbuild'].every((tool) => existsSync(`node_modules/${tool}`))) {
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
for (const folder of ['dist', 'cjs']) rmSync(folder, { recursive: true, force: true });
run('node node_modules/typescript/bin/tsc');

// `cjs` is the same tree as CommonJS, for Jest and for versions of Node that cannot require an ES module.
const { build } = await import('esbuild');
const entryPoints = ['dist/*.js', 'generated/wire.js'];
await build({ entryPoints, outdir: 'cjs', format: 'cjs', platform: 'node', logLevel: 'warning' });
for (const folder of ['dist', 'generated']) {
  cpSync(folder, `cjs/${folder}`, { recursive: true, filter: (path) => !path.endsWith('.js') });
}
writeFileSync('cjs/package.json', '{ "type": "commonjs" }\n');

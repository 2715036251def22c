/**
 * A cluster for the tests of an application.
 * @module fulcrum-client/testing
 */

import { spawn } from 'node:child_process';
import { once } from 'node:events';
import type { Socket } from 'node:net';
import { createInterface } from 'node:readline';
import * as check from './arguments.js';
import { type Client, connect } from './client.js';

/** The error of a failed start shows this many characters from the end of the log. */
const LOG_TAIL_LENGTH = 4096;

export interface DevClusterOptions {
  /** Path of the program. Default: `FULCRUM_PROGRAM`, or else `fulcrum` on the `PATH`. */
  program?: string;
  /** Further arguments of `fulcrum dev`, such as `['--nodes', '5']`. */
  args?: string[];
  /** Time limit for the start in milliseconds. Default: 60,000. */
  timeoutMs?: number;
}

export interface DevCluster extends AsyncDisposable {
  /** The address to pass to `connect`. */
  router: string;
  /** Stops the cluster and deletes its data. */
  stop(): Promise<void>;
}

/**
 * Starts `fulcrum dev` on free ports. The cluster stops at the latest when this process exits.
 * Under `fulcrum try`, it returns the cluster of that command instead, and `stop` does nothing.
 * @throws `Error` with the end of the program's log if the cluster does not start in time.
 * @example
 * const cluster = await startDevCluster();
 * after(() => cluster.stop());
 */
export async function startDevCluster(options: DevClusterOptions = {}): Promise<DevCluster> {
  const list = check.is('an array of strings', Array.isArray);
  check.checkOptions('startDevCluster', options, { program: check.nonEmpty, args: list, timeoutMs: check.duration });
  const shared = process.env['FULCRUM_TRY'];
  if (shared) return { router: shared, stop: async () => {}, [Symbol.asyncDispose]: async () => {} };

  const { program = process.env['FULCRUM_PROGRAM'] || 'fulcrum', args = [], timeoutMs = 60_000 } = options;
  const ports = ['--listen', '127.0.0.1:0', '--console-listen', '127.0.0.1:0'];
  const child = spawn(program, ['-o', 'json', 'dev', ...ports, ...args], { stdio: ['ignore', 'pipe', 'pipe'] });

  let log = '';
  child.stderr.on('data', (chunk) => {
    log = `${log}${chunk}`.slice(-LOG_TAIL_LENGTH);
  });

  const kill = () => child.kill();
  process.once('exit', kill);
  const ended = once(child, 'close')
    .catch((error) => (log = `${error.message}; put fulcrum on the PATH, or set FULCRUM_PROGRAM`))
    .then(() => void process.off('exit', kill));

  // The program prints one line of JSON when the cluster is ready.
  const timer = setTimeout(kill, timeoutMs);
  const [line] = (await Promise.race([once(createInterface(child.stdout), 'line'), ended])) ?? [];
  clearTimeout(timer);
  const router: unknown = line && JSON.parse(line).router;
  if (typeof router !== 'string') throw new Error(`\`${program} dev\` did not start: ${line ?? log}`);

  // The cluster keeps this process alive only while `stop` waits for it.
  for (const handle of [child, child.stdout as Socket, child.stderr as Socket]) handle.unref();
  const stop = () => {
    child.ref();
    kill();
    return ended;
  };
  return { router, stop, [Symbol.asyncDispose]: stop };
}

/**
 * Runs the set-up or clean-up of a test. Use the client that `work` receives, and its keyspaces, only inside `work`.
 * Under `fulcrum try`, its calls get no events and do not count as tested. Otherwise it is `db`.
 * @example
 * await exempt(db, (setup) => setup.keyspace('shop').put('stock', '10'));
 */
export async function exempt<T>(db: Client, work: (setup: Client) => T | PromiseLike<T>): Promise<T> {
  const router = process.env['FULCRUM_TRY_SETUP'];
  if (!router) return work(db);

  const setup = connect(router, { timeoutMs: 30_000 });
  try {
    return await work(setup);
  } finally {
    await setup.close();
  }
}

// The entry point of the package.

import type { TlsOptions } from './connection.js';
import { type CallOptions, Core, Retries, Router } from './core.js';
import { Keyspace } from './keyspace.js';
import { Requests } from './requests.js';
import { transact, type Transaction } from './transaction.js';
import { hasCode, invalid, type Mode, rpc, v1 } from './wire.js';

const DEFAULT_ROUTER = '127.0.0.1:7400';
const DEFAULT_TIMEOUT_MS = 10_000;
const LOOPBACK_HOST = /^(localhost|127(\.\d+){3}|\[::1\])$/;

export interface ConnectOptions {
  /** Default time limit of each call in milliseconds, including its retries. Default: 10,000. */
  timeoutMs?: number;
  /** An access token, or a function that returns the current one. */
  token?: string | (() => string);
  /** Allows sending the token to other machines without encryption. */
  tokenInClear?: boolean;
  /** Encrypts all connections. The client never falls back to plain text. */
  tls?: TlsOptions;
  /** Cancels `connect` itself. */
  signal?: AbortSignal;
}

export interface CreateKeyspaceOptions extends v1.IKeyspaceSpec, CallOptions {
  mode?: Exclude<Mode, 'unspecified'>;
  /** Accepts an existing keyspace of this name, whatever its settings are. */
  existOk?: boolean;
}

/** Parses the address of a router. Rejects plain text if the options need encryption. */
function urlOf(address: string, { tls, token, tokenInClear }: ConnectOptions): URL {
  const text = address.includes('://') ? address : `${tls ? 'https' : 'http'}://${address}`;
  if (!/^https?:\/\/[^/]+:\d+$/.test(text) || !URL.canParse(text)) {
    throw invalid(`'${address}' is not a router address; use HOST:PORT, such as 127.0.0.1:7400`);
  }

  const url = new URL(text);
  if (url.protocol === 'https:') return url;

  if (tls) throw invalid(`'${address}' is not encrypted, but \`tls\` is set; remove http://`);
  if (token && !tokenInClear && !LOOPBACK_HOST.test(url.hostname)) {
    throw invalid(`refusing to send the token to ${address} without encryption; set \`tls\` or \`tokenInClear\``);
  }
  return url;
}

/**
 * Connects to a cluster. The client uses one router until it fails, and then the next. `routers` is a list or a
 * comma-separated string. Default: `FULCRUM_ROUTER`, or else `127.0.0.1:7400`. Throws an `UnavailableError` if no
 * router responds in time.
 * @example const db = await connect('r1:7400,r2:7400');
 */
export async function connect(routers?: string | readonly string[], options: ConnectOptions = {}): Promise<Client> {
  const addresses = String(routers ?? (process.env['FULCRUM_ROUTER'] || DEFAULT_ROUTER)).split(',');
  const connections = addresses.map((address) => new Router(urlOf(address.trim(), options), options));
  const core = new Core(connections, options.timeoutMs ?? DEFAULT_TIMEOUT_MS);

  try {
    await core.takeClientId(core.deadline(options));
  } catch (error) {
    await core.close();
    throw error;
  }
  return new Client(core);
}

/** A client of one cluster. Share one client in a process. An idle client does not keep the process alive. */
export class Client implements AsyncDisposable {
  private readonly keyspaces = new Map<string, Keyspace>();

  /** @internal */
  constructor(private readonly core: Core) {}

  /** Returns the handle of a keyspace, without checking that the keyspace exists. */
  keyspace(name: string): Keyspace {
    if (!this.keyspaces.has(name)) this.keyspaces.set(name, new Keyspace(new Requests(this.core, name)));
    return this.keyspaces.get(name)!;
  }

  /**
   * Creates a keyspace and returns its handle.
   * @example const shop = await db.createKeyspace('shop', { mode: 'raft', existOk: true });
   */
  async createKeyspace(name: string, options: CreateKeyspaceOptions = {}): Promise<Keyspace> {
    const keyspace = this.keyspace(name);
    const mayRepeat = () => Boolean(options.existOk);
    const retries = new Retries(this.core.deadline(options), mayRepeat);

    const found = await this.core.unary(rpc.createKeyspace, { name, spec: options }, retries).catch((error) => {
      if (!options.existOk || !hasCode(error, 'INVALID', 'UNKNOWN', 'PERMISSION_DENIED')) throw error;

      // The keyspace may exist despite these errors. If it does not, the first error tells more.
      return keyspace.requests.describe(retries.deadline).catch(() => Promise.reject(error));
    });

    keyspace.requests.session.mode = found.options.mode;
    return keyspace;
  }

  /** Drops a keyspace with all its data. */
  async dropKeyspace(name: string, options?: CallOptions): Promise<void> {
    await this.core.unary(rpc.dropKeyspace, { name }, new Retries(this.core.deadline(options), () => false));
  }

  /**
   * Runs `work` as a strictly serializable transaction, and returns its result after the commit. `work` runs again
   * after a conflict, so it must have no other effects. If it throws, nothing is written.
   * Inside another transaction of this client, the call joins that one, which commits both or neither.
   *
   * Throws a `ConditionFailedError` if a condition, a bound or a fence does not hold, a `TransactionAbortedError` if
   * conflicts last until the time limit, and an `UnknownOutcomeError` if the transaction may have committed.
   * @example
   * await db.transact((t) => {
   *   t.increment(accounts, 'alice', -10, { atLeast: 0 });
   *   t.increment(accounts, 'bob', 10);
   * });
   */
  transact<T>(work: (t: Transaction) => T | Promise<T>, options?: CallOptions): Promise<T> {
    return transact(this.core, work, options);
  }

  /** Releases the client's leases and locks, and closes its connections. Unfinished calls and watches fail. */
  close(): Promise<void> {
    return this.core.close();
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }
}

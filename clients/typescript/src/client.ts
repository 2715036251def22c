// The entry point of the package.

import * as check from './arguments.js';
import { type Checks, checkOptions, NO_OPTIONS } from './arguments.js';
import { type CallOptions, Core, Retries } from './core.js';
import { Credentials, type SecurityOptions, type TlsOptions, variable } from './credentials.js';
import type { Deadline } from './deadline.js';
import { mayBeApplied } from './errors.js';
import { Keyspace } from './keyspace.js';
import { Requests } from './requests.js';
import { Router, Routers } from './routers.js';
import { Snapshot, type SnapshotOptions } from './snapshot.js';
import { transact, type Transaction } from './transaction.js';
import { bytes, checkCodec, type Codec } from './values.js';
import { hasCode, invalid, type Mode, rpc, type v1 } from './wire.js';

const DEFAULT_ROUTER = '127.0.0.1:7400';
const DEFAULT_TIMEOUT_MS = 10_000;
const LOOPBACK_HOST = /^(localhost|127(\.\d+){3}|\[::1\])$/;

export interface ConnectOptions extends SecurityOptions {
  /** Default time limit of each call in milliseconds, including its retries. Default: 10,000. */
  timeoutMs?: number;
}

export interface KeyspaceOptions<V> {
  /** Converts the values. Default: `bytes`. */
  codec?: Codec<V>;
}

/** The settings are those of `fulcrum keyspace create`, such as `groups` and `replicationFactor`. */
export interface CreateKeyspaceOptions<V = Buffer> extends v1.IKeyspaceSpec, KeyspaceOptions<V>, CallOptions {
  mode?: Exclude<Mode, 'unspecified'>;
  /** Accepts an existing keyspace of this name, unless it can lose what one of the given settings would keep. */
  existOk?: boolean;
}

const { converted, count, flag, nonEmpty, string } = check;

const TLS: Checks<TlsOptions> = {
  ...{ caFile: nonEmpty, certFile: nonEmpty, keyFile: nonEmpty, servername: nonEmpty },
  ...{ ca: converted, cert: converted, key: converted, passphrase: string },
};

const CONNECT: Checks<ConnectOptions> = {
  timeoutMs: check.timeout,
  token: check.is('a string or a function', (token) => token && ['string', 'function'].includes(typeof token)),
  tokenFile: nonEmpty,
  tokenInClear: flag,
  tls: (tls) => checkOptions('tls', tls as TlsOptions, TLS),
};

const CREATE: Checks<Omit<CreateKeyspaceOptions, '$unknowns'>> = {
  ...{ mode: string, groups: count, replicationFactor: count, minInSync: count, writeQuorum: count, readQuorum: count },
  ...{ defaultLevel: string, fsync: string, delimiter: string, conflicts: string, primaryZone: string },
  ...{ idempotencyRetentionMs: count, tombstoneRetentionMs: count, heartbeatMs: count, leaseMs: count, graceMs: count },
  ...{ historyMs: count, historyBytes: count, maxBytes: count, zones: string },
  ...{ maxGroups: count, waitAfterRestart: flag, existOk: flag, codec: checkCodec, ...check.CALL },
};

/** Parses the address of a router. Rejects plain text if the credentials need encryption. */
function urlOf(address: string, { tls, token }: Credentials, { tokenInClear }: ConnectOptions): URL {
  const text = address.includes('://') ? address : `${tls ? 'https' : 'http'}://${address}`;
  if (!/^https?:\/\/[^/]+:\d+$/.test(text) || !URL.canParse(text)) {
    throw invalid(`'${address}' is not a router address; use HOST:PORT, such as 127.0.0.1:7400`);
  }

  const url = new URL(text);
  if (url.protocol === 'https:') return url;

  if (tls) throw invalid(`'${address}' is not encrypted, but \`tls\` or a FULCRUM_TLS variable is set; remove http://`);
  if (token && !tokenInClear && !LOOPBACK_HOST.test(url.hostname)) {
    throw invalid(`refusing to send the token to ${address} without encryption; set \`tls\` or \`tokenInClear\``);
  }
  return url;
}

/**
 * Creates a client without any I/O. Its first call connects. The client prefers the first router, and uses the next
 * while that one fails.
 * @param routers A list or a comma-separated string. Default: `FULCRUM_ROUTER`, or else `127.0.0.1:7400`.
 * @throws {@link InvalidError} if an address is malformed, or lacks the encryption that the options need.
 * @throws `TypeError` or `RangeError` if an option is wrong.
 * @example const db = connect('r1:7400,r2:7400');
 */
export function connect(routers?: string | readonly string[], options: ConnectOptions = NO_OPTIONS): Client {
  routers ??= variable('ROUTER') ?? DEFAULT_ROUTER;
  if (typeof routers !== 'string' && !Array.isArray(routers)) {
    throw check.wrongType('the first argument of connect(routers, options)', 'HOST:PORT, a list or undefined', routers);
  }
  checkOptions('connect', options, CONNECT);

  const credentials = new Credentials(options);
  const urls = `${routers}`.split(',').map((address) => urlOf(address.trim(), credentials, options));
  const connections = new Routers(urls.length, (index) => new Router(index, urls[index]!, credentials));
  return new Client(new Core(connections, options.timeoutMs ?? DEFAULT_TIMEOUT_MS));
}

/**
 * A client of one cluster. Share one client in a process. An idle client does not keep the process alive.
 * Each method throws a `TypeError` or `RangeError` for a wrong argument, before it sends anything.
 */
export class Client implements AsyncDisposable {
  private readonly keyspaces = new Map<string, Requests>();

  /** @internal */
  constructor(private readonly core: Core) {}

  /**
   * Connects now, for a program that should not start without its cluster.
   * @throws {@link UnavailableError} if no router responds in time.
   * @throws {@link InvalidError} if the credentials cannot be read or are rejected.
   */
  async ready(options: CallOptions = NO_OPTIONS): Promise<void> {
    checkOptions('ready', options, check.CALL);
    await this.core.takeClientId(new Retries(this.core.deadline(options)));
  }

  /**
   * Returns a handle of a keyspace, without checking that the keyspace exists. All such handles share one session.
   * @throws `TypeError` if the name is empty or the codec is none.
   * @example const orders = db.keyspace('shop', { codec: json<Order>() });
   */
  keyspace<V = Buffer>(name: string, options: KeyspaceOptions<V> = NO_OPTIONS): Keyspace<V> {
    nonEmpty(name, 'the name of a keyspace');
    checkOptions('keyspace', options, { codec: checkCodec });

    if (!this.keyspaces.has(name)) this.keyspaces.set(name, new Requests(this.core, name));
    return new Keyspace(this.keyspaces.get(name)!, options.codec ?? (bytes as Codec<V>));
  }

  /**
   * Creates a keyspace and returns its handle.
   * @throws {@link InvalidError} if a setting is invalid, or the keyspace exists and `existOk` does not accept it.
   * @throws {@link UnavailableError}, {@link UnknownOutcomeError} or {@link AbortError}, like every write.
   * @example const shop = await db.createKeyspace('shop', { mode: 'raft', existOk: true });
   */
  async createKeyspace<V = Buffer>(name: string, options: CreateKeyspaceOptions<V> = NO_OPTIONS): Promise<Keyspace<V>> {
    options = checkOptions<Omit<typeof options, '$unknowns'>>('createKeyspace', options, CREATE);
    const keyspace = this.keyspace(name, { codec: options.codec });
    const deadline = this.core.deadline(options);
    const found = await (options.existOk ? this.ensure(name, options, deadline) : this.create(name, options, deadline));
    keyspace.requests.session.mode = found.options.mode;
    return keyspace;
  }

  private create(name: string, spec: v1.IKeyspaceSpec, deadline: Deadline, mayRepeat = false): Promise<v1.Keyspace> {
    return this.core.unary(rpc.createKeyspace, { name, spec }, new Retries(deadline, { mayRepeat: () => mayRepeat }));
  }

  private async ensure(name: string, spec: v1.IKeyspaceSpec, deadline: Deadline): Promise<v1.Keyspace> {
    const lookUp = () => this.core.unary(rpc.getKeyspace, { name, required: spec }, new Retries(deadline));
    try {
      return await lookUp();
    } catch (error) {
      if (!hasCode(error, 'UNKNOWN_KEYSPACE')) throw error;
    }

    try {
      return await this.create(name, spec, deadline, true);
    } catch (error) {
      if (!hasCode(error, 'INVALID', 'UNKNOWN', 'PERMISSION_DENIED')) throw error;
      // Another call may have created the keyspace. Unless that one is too weak, the first error tells more.
      return lookUp().catch((second) => Promise.reject(hasCode(second, 'INVALID') ? second : error));
    }
  }

  /**
   * Drops a keyspace with all its data.
   * @throws {@link InvalidError} if the keyspace does not exist.
   * @throws {@link UnavailableError}, {@link UnknownOutcomeError} or {@link AbortError}, like every write.
   */
  async dropKeyspace(name: string, options: CallOptions = NO_OPTIONS): Promise<void> {
    nonEmpty(name, 'the name of a keyspace');
    checkOptions('dropKeyspace', options, check.CALL);
    const retries = new Retries(this.core.deadline(options), { mayRepeat: () => false });
    await this.core.unary(rpc.dropKeyspace, { name }, retries).catch((error) => {
      if (mayBeApplied(error)) this.core.noteRangeWrite(name);
      throw error;
    });
    this.core.noteRangeWrite(name);
  }

  /**
   * Runs `work` as a strictly serializable transaction, and returns its result after the commit. `work` runs again
   * after a conflict, so it must have no other effects. If it throws, nothing is written.
   * Inside `work`, plain writes and this call throw an {@link InvalidError}, and {@link Transaction.transact} joins.
   * The transaction fails likewise if it writes a key without a condition, and `work` has read that key only outside
   * `t`. {@link outsideTransaction} lifts these rules.
   * @throws {@link ConditionFailedError} if a condition or a bound does not hold.
   * @throws {@link LeaseLostError} if the lock of a fence was lost.
   * @throws {@link TransactionAbortedError} if conflicts last until the time limit.
   * @throws {@link UnknownOutcomeError} if the transaction may have committed.
   * @throws {@link InvalidError}, {@link UnavailableError}, {@link AbortError}, or the error of `work`.
   * @example
   * await db.transact((t) => {
   *   t.increment(accounts, 'alice', -10, { atLeast: 0 });
   *   t.increment(accounts, 'bob', 10);
   * });
   */
  async transact<T>(work: (t: Transaction) => T | Promise<T>, options: CallOptions = NO_OPTIONS): Promise<T> {
    check.callback(work, 'the first argument of transact');
    return transact(this.core, work, checkOptions('transact', options, check.CALL));
  }

  /**
   * Takes a snapshot of keyspaces, for reads of any size. It contains every write that was acknowledged before the
   * call, and each transaction wholly or not at all. The caller must close it.
   * @param keyspaces Handles or names.
   * @throws {@link InvalidError} with the code `NOT_IN_MODE` for a leaderless keyspace.
   * @throws {@link UnavailableError} or {@link AbortError}, like every read.
   * @example await using s = await db.snapshot([accounts, orders]);
   */
  async snapshot(
    keyspaces: readonly (string | { name: string })[],
    options: SnapshotOptions = NO_OPTIONS,
  ): Promise<Snapshot> {
    check.is('an array, such as [accounts, orders]', Array.isArray)(keyspaces, 'the keyspaces of a snapshot');
    checkOptions('snapshot', options, { keepHistory: flag, ...check.CALL });
    const names = keyspaces.map((each) => (typeof each === 'string' ? each : each?.name));
    for (const name of names) nonEmpty(name, 'the name of a keyspace');

    const retries = new Retries(this.core.deadline(options));
    const request = { keyspaces: names, keepHistory: options.keepHistory };
    return new Snapshot(this.core, await this.core.unary(rpc.beginSnapshot, request, retries));
  }

  /**
   * Releases the client's leases, locks and snapshots, and closes its mirrors and connections. Unfinished calls and
   * watches fail. It throws nothing.
   */
  close(): Promise<void> {
    return this.core.close();
  }

  /** See {@link close}. */
  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }
}

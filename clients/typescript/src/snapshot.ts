// Snapshots. Their reads are ordinary gets and scans that carry a token.

import { clearInterval, setInterval } from 'node:timers';
import * as check from './arguments.js';
import { checkOptions, NO_OPTIONS } from './arguments.js';
import { type CallOptions, type Core, Retries } from './core.js';
import { Deadline } from './deadline.js';
import { InvalidError } from './errors.js';
import { copyKey, type Key } from './keys.js';
import { Keyspace } from './keyspace.js';
import type { ReadRange, ScanOptions } from './options.js';
import { RELEASE_TIMEOUT_MS } from './read-snapshot.js';
import { BATCH_MAX_KEYS, Requests } from './requests.js';
import { outsideTrace } from './trace.js';
import type { Entry, Row } from './values.js';
import { rpc, type v1 } from './wire.js';

export interface SnapshotOptions extends CallOptions {
  /**
   * The groups keep the later changes, as they do after a watch. Otherwise, a watch `after` the snapshot must begin
   * within 60 s of its close.
   */
  keepHistory?: boolean;
}

/** A snapshot has no consistency levels. */
export type SnapshotScanOptions = Omit<ScanOptions, 'level' | 'accept' | 'withinMs' | 'allowTorn'>;

const COUNT = { ...check.READ_RANGE, ...check.CALL };
const SCAN = { ...COUNT, limit: check.count, reverse: check.flag, keysOnly: check.flag };

/**
 * Keyspaces at one cut. The client renews a snapshot for up to 24 hours, until it is closed or garbage collected.
 *
 * Each read can throw the errors of every call of a {@link Keyspace}. An {@link InvalidError} with the code
 * `SNAPSHOT_LOST` means that the snapshot is closed or lost. Start again with a new one then.
 */
export class Snapshot implements AsyncDisposable {
  /** @internal */
  readonly token: Uint8Array;
  private readonly core: Core;
  private readonly lease: SnapshotLease;

  /** @internal */
  constructor(core: Core, begun: v1.BeginSnapshotResponse) {
    this.token = begun.snapshot;
    this.core = core;
    this.lease = new SnapshotLease(core, begun, new WeakRef(this));
  }

  /**
   * Returns the entry of a key, or undefined if it had no value.
   * @throws {@link DecodeError} if the codec rejects the value.
   */
  async get<V>(keyspace: Keyspace<V>, key: Key, options: CallOptions = NO_OPTIONS): Promise<Entry<V> | undefined> {
    checkOptions('get of a snapshot', options, check.CALL);
    return this.view(keyspace).get(key, options);
  }

  /**
   * Reads any number of keys, and returns their rows in the same order. `timeoutMs` applies to every 1,024 keys.
   * @throws {@link DecodeError} if the codec rejects a value.
   */
  async getMany<V>(
    keyspace: Keyspace<V>,
    keys: readonly Key[],
    options: CallOptions = NO_OPTIONS,
  ): Promise<(Row<V> | undefined)[]> {
    const view = this.view(keyspace);
    check.list(keys, 'the keys of getMany');
    options = checkOptions('getMany of a snapshot', options, check.CALL);
    keys = [...keys].map(copyKey);

    const rows = [];
    for (let first = 0; first < keys.length; first += BATCH_MAX_KEYS) {
      rows.push(...(await view.getMany(keys.slice(first, first + BATCH_MAX_KEYS), options)));
    }
    return rows;
  }

  /**
   * Yields the keys of a range without their values.
   * @throws Only the errors of every read.
   */
  scan<V>(
    keyspace: Keyspace<V>,
    options: SnapshotScanOptions & { keysOnly: true },
  ): AsyncGenerator<Row<undefined>, void>;
  /**
   * Yields the keys of a range in order. `timeoutMs` applies to each page.
   * @throws {@link DecodeError} from the loop, if the codec rejects a value.
   */
  scan<V>(keyspace: Keyspace<V>, options?: SnapshotScanOptions): AsyncGenerator<Row<V>, void>;
  scan<V>(keyspace: Keyspace<V>, options: SnapshotScanOptions = NO_OPTIONS): AsyncGenerator<Row<V | undefined>, void> {
    checkOptions('scan of a snapshot', options, SCAN);
    return this.view(keyspace).scan(options);
  }

  /**
   * Counts the keys of a range.
   * @throws Only the errors of every read.
   */
  async count<V>(keyspace: Keyspace<V>, options: ReadRange & CallOptions = NO_OPTIONS): Promise<number> {
    checkOptions('count of a snapshot', options, COUNT);
    return this.view(keyspace).count(options);
  }

  /** @internal */
  get isClosed(): boolean {
    return this.lease.isReleased;
  }

  /** Releases the snapshot. It throws nothing: after a failure, the snapshot expires within 60 s. */
  close(): Promise<void> {
    return this.lease.release();
  }

  /** See {@link close}. */
  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  private view<V>(handle: Keyspace<V>): Keyspace<V> {
    if (!handle?.requests) {
      throw check.wrongType('the first argument', 'a keyspace handle, as in s.get(keyspace, key)', handle);
    }
    return new Keyspace(new SnapshotRequests(this.core, handle.name, this), handle.codec);
  }
}

/** The reads of a snapshot. They have their own session, because their receipts say nothing about the default level. */
class SnapshotRequests extends Requests {
  /** A running scan keeps `snapshot` from the garbage collector, which would release it. */
  constructor(
    core: Core,
    keyspace: string,
    private readonly snapshot: Snapshot,
  ) {
    super(core, keyspace);
  }

  override readOptions(): v1.IReadOptions {
    if (!this.snapshot.isClosed) return { snapshot: this.snapshot.token };
    throw new InvalidError('SNAPSHOT_LOST', 'the snapshot is closed; nothing was read; await all reads before close');
  }
}

/** Renews a snapshot, without keeping it or the process alive. It ignores errors, because a read reports a loss. */
class SnapshotLease {
  private readonly timer: NodeJS.Timeout;
  private released?: Promise<void>;

  constructor(
    private readonly core: Core,
    private readonly begun: v1.BeginSnapshotResponse,
    snapshot: WeakRef<Snapshot>,
  ) {
    const renew = () => (snapshot.deref() ? this.send(rpc.keepSnapshot, begun.keepEveryMs) : this.release());
    this.timer = setInterval(() => outsideTrace(renew), begun.keepEveryMs).unref();
    core.leases.add(this);
  }

  get isReleased(): boolean {
    return this.released !== undefined;
  }

  async release(): Promise<void> {
    clearInterval(this.timer);
    this.released ??= this.send(rpc.endSnapshot, RELEASE_TIMEOUT_MS);
    await this.released;
    this.core.leases.delete(this);
  }

  private async send(method: typeof rpc.keepSnapshot, timeoutMs: number): Promise<void> {
    const request = { snapshot: this.begun.snapshot };
    await this.core.unary(method, request, new Retries(new Deadline(timeoutMs))).catch(() => {});
  }
}

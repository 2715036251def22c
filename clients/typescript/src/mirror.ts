// The reads of a mirror, and their choice between its copy and a router.

import * as check from './arguments.js';
import { checkOptions, NO_OPTIONS } from './arguments.js';
import type { CallOptions, Core } from './core.js';
import { now } from './deadline.js';
import { AbortError, FulcrumError, UnavailableError } from './errors.js';
import { copyKey, decodeKey, encodeKey, type Key, showKey, toBinary } from './keys.js';
import { Keyspace } from './keyspace.js';
import { isRejection, MirrorCopy, type Selection, type StoredRow, storedRowOf } from './mirror-copy.js';
import { rangeToWire, type ReadRange } from './options.js';
import { type Coverage, covering } from './read-set.js';
import { Requests } from './requests.js';
import { afterPrefix, fromBinary, spanOf, spanThrough } from './scanned.js';
import { enclosing, noteKeys, noteRange, outsideTransaction } from './scope.js';
import type { SnapshotScanOptions } from './snapshot.js';
import { bytes, type Codec, Entry, NO_VALUES, Row } from './values.js';
import { hasCode, invalid, type Receipt, receiptOf, type v1 } from './wire.js';

const MIN_STALE_MS = 1000;
const DEFAULT_MAX_BYTES = 64 << 20;
/** A read that the copy could serve beyond `maxStaleMs` waits this long for a router. */
const BEFORE_LOWERING_MS = 1000;

export interface MirrorOptions extends Pick<CallOptions, 'timeoutMs' | 'signal'> {
  /** Default: the whole keyspace. */
  prefix?: Key;
  /** Each read has every write that was acknowledged this many milliseconds before it. At least 1,000. */
  maxStaleMs: number;
  /** If no router can serve a read, the copy answers up to this age, with `lowered` in the receipt. Default: never. */
  ifUnreachableMs?: number;
  /** The limit of the copy. An entry counts with its key, its value and 100 bytes. Default: 64 MiB. */
  maxBytes?: number;
}

const MIRROR = {
  ...{ prefix: check.converted, maxStaleMs: check.duration, ifUnreachableMs: check.duration, maxBytes: check.count },
  ...{ timeoutMs: check.timeout, signal: check.signal },
};
const COUNT = { ...check.READ_RANGE, ...check.CALL };
const SCAN = { ...COUNT, limit: check.count, reverse: check.flag, keysOnly: check.flag };

type Bounds = ReturnType<typeof rangeToWire>;
/** The same read from both sources. `fromRouter` must tell the copy which versions it has seen. */
interface Read<T> {
  fromCopy(receipt: Receipt): T;
  fromRouter(view: Keyspace, options: CallOptions, begunAt: number): Promise<T>;
}

const collected = new FinalizationRegistry((copy: MirrorCopy) => copy.close());

/** Each read gets bytes of its own, which its caller may change. */
function valueOf({ value, version, expiresAtMs }: StoredRow) {
  return { value: fromBinary(value), version, expiresAtMs, writtenAtMs: 0 };
}

/**
 * A copy of a prefix in memory, which follows the cluster until it is closed or garbage collected. It does not keep the
 * process alive. Its reads are `bounded`, show this client's own writes, and can show a part of a transaction.
 *
 * A read that the copy cannot serve goes to a router, and can throw the errors of every call of a {@link Keyspace}. A
 * key or bound outside the prefix, and a read after {@link close}, throw an {@link InvalidError}.
 */
export class Mirror<V = Buffer> implements Disposable, AsyncDisposable {
  private constructor(
    private readonly copy: MirrorCopy,
    private readonly codec: Codec<V>,
    private readonly ifUnreachableMs: number,
  ) {
    collected.register(this, copy);
  }

  /** @internal */
  static async open<V>({ requests, codec, name }: Keyspace<V>, options: MirrorOptions): Promise<Mirror<V>> {
    options = checkOptions('mirror', options, MIRROR);
    check.duration(options.maxStaleMs, 'maxStaleMs');
    const maxStaleMs = Math.floor(options.maxStaleMs);
    const { ifUnreachableMs = maxStaleMs, maxBytes = DEFAULT_MAX_BYTES } = options;
    if (maxStaleMs < MIN_STALE_MS) throw invalid(`maxStaleMs is ${maxStaleMs}; use at least ${MIN_STALE_MS}`);
    if (ifUnreachableMs < maxStaleMs) throw invalid(`ifUnreachableMs is ${ifUnreachableMs}; use at least maxStaleMs`);

    const range = rangeToWire({ prefix: options.prefix });
    const settings = { keyspace: name, prefix: range.prefix, maxStaleMs, maxBytes };
    const copy = new MirrorCopy(requests.core, settings, spanOf(range));
    await copy.start(options);
    return new Mirror(copy, codec, Math.floor(ifUnreachableMs));
  }

  /**
   * Returns the entry of a key, or undefined if it has no value.
   * @throws {@link DecodeError} if the codec rejects the value.
   */
  async get(key: Key, options: CallOptions = NO_OPTIONS): Promise<Entry<V> | undefined> {
    options = checkOptions('get of a mirror', options, check.CALL);
    const encoded = copyKey(key);
    const name = this.nameOf(encoded, key);
    noteKeys(this.copy.settings.keyspace, [encoded]);

    const entryOf = (stored: StoredRow, receipt: Receipt) => new Entry(this.codec, encoded, valueOf(stored), receipt);
    return this.read({ keys: [name] }, options, {
      fromCopy: (receipt) => {
        const stored = this.copy.rows.get(name);
        return stored && entryOf(stored, receipt);
      },
      fromRouter: async (view, limits, begunAt) => {
        const found = await view.get(encoded, limits);
        const stored = found && storedRowOf(found);
        this.copy.noteRead(name, begunAt, stored);
        return stored && entryOf(stored, found.receipt);
      },
    });
  }

  /**
   * Reads any number of keys, and returns their rows in the same order.
   * @throws {@link DecodeError} if the codec rejects a value.
   */
  async getMany(keys: readonly Key[], options: CallOptions = NO_OPTIONS): Promise<(Row<V> | undefined)[]> {
    check.list(keys, 'the keys of getMany');
    options = checkOptions('getMany of a mirror', options, check.CALL);
    const encoded = [...keys].map(copyKey);
    const names = encoded.map((key, index) => this.nameOf(key, keys[index]!));
    noteKeys(this.copy.settings.keyspace, encoded);

    const rowOf = (stored: StoredRow | undefined, index: number) =>
      stored && new Row(this.codec, encoded[index]!, valueOf(stored));
    return this.read({ keys: names }, options, {
      fromCopy: () => names.map((name, index) => rowOf(this.copy.rows.get(name), index)),
      fromRouter: async (view, limits, begunAt) => {
        const stored = (await view.getMany(encoded, limits)).map((row) => row && storedRowOf(row));
        names.forEach((name, index) => this.copy.noteRead(name, begunAt, stored[index]));
        return stored.map(rowOf);
      },
    });
  }

  /**
   * Yields the keys of a range without their values.
   * @throws Only the errors of every read.
   */
  scan(options: SnapshotScanOptions & { keysOnly: true }): AsyncGenerator<Row<undefined>, void>;
  /**
   * Yields the keys of a range in order, as they are when the loop begins. The default prefix is that of the mirror.
   * @throws {@link DecodeError} from the loop, if the codec rejects a value.
   */
  scan(options?: SnapshotScanOptions): AsyncGenerator<Row<V>, void>;
  scan(options: SnapshotScanOptions = NO_OPTIONS): AsyncGenerator<Row<V | undefined>, void> {
    options = checkOptions('scan of a mirror', options, SCAN);
    const bounds = this.boundsOf(options);
    const rows = this.rows(bounds, options);
    if (enclosing().length === 0) return rows;

    const coverage: Coverage = { span: ['', ''] };
    noteRange(this.copy.settings.keyspace, coverage);
    return covering(rows, spanOf(bounds), options, coverage);
  }

  /**
   * Counts the keys that a scan would yield.
   * @throws Only the errors of every read.
   */
  async count(options: ReadRange & CallOptions = NO_OPTIONS): Promise<number> {
    const { timeoutMs, signal, onReceipt } = checkOptions('count of a mirror', options, COUNT);
    const bounds = this.boundsOf(options);
    const span = spanOf(bounds);
    noteRange(this.copy.settings.keyspace, { span });

    const read: Read<number> = {
      fromCopy: () => this.copy.keysIn(span).length,
      fromRouter: (view, limits) => view.count({ ...bounds, ...limits }),
    };
    return this.read({ span }, { timeoutMs, signal, onReceipt }, read);
  }

  /** Stops following the cluster, and frees the copy. It throws nothing. */
  async close(): Promise<void> {
    this.copy.close();
  }

  /** See {@link close}. */
  [Symbol.dispose](): void {
    this.copy.close();
  }

  /** See {@link close}. */
  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  private async *rows(bounds: Bounds, options: SnapshotScanOptions): AsyncGenerator<Row<V | undefined>, void> {
    const { limit, reverse, keysOnly, timeoutMs, signal, onReceipt } = options;
    const codec: Codec<V | undefined> = keysOnly ? NO_VALUES : this.codec;
    const span = spanOf(bounds);
    if (limit === 0) return;

    const rowOf = ([key, stored]: [string, StoredRow]) => new Row(codec, fromBinary(key), valueOf(stored));
    const read: Read<Iterable<Row<V | undefined>> | AsyncIterable<Row<V>>> = {
      fromCopy: () => {
        const keys = this.copy.keysIn(span, limit, reverse);
        const rows = keys.map((key): [string, StoredRow] => [key, this.copy.rows.get(key)!]);
        return rows.values().map(rowOf);
      },
      fromRouter: async (view, limits, begunAt) => {
        const range = { ...bounds, limit, reverse, keysOnly, ...limits };
        // A prefix that has outgrown the copy may not fit into memory.
        if (this.copy.hasEnded) return view.withCodec(this.codec).scan(range);

        const rows = new Map<string, StoredRow>();
        let covered = span;
        for await (const row of view.scan(range)) {
          rows.set(toBinary(row.key), storedRowOf(row));
          if (rows.size === limit) covered = spanThrough(span, row.key, reverse);
        }
        this.copy.noteRangeRead(covered, begunAt, rows);
        return rows.entries().map(rowOf);
      },
    };
    yield* await this.read({ span }, { timeoutMs, signal, onReceipt }, read);
  }

  private read<T>(selection: Selection, options: CallOptions, read: Read<T>): T | Promise<T> {
    const { copy } = this;
    if (copy.isClosed) throw invalid('the mirror is closed; nothing was read; open a new one');
    if (options.signal?.aborted) throw new AbortError(options.signal.reason);

    const ageMs = copy.ageMs(selection);
    const mayLower = ageMs <= this.ifUnreachableMs;
    if (ageMs <= copy.settings.maxStaleMs || (mayLower && copy.isOutage)) return this.readCopy(ageMs, options, read);
    return this.readRouter(selection, options, read, mayLower);
  }

  private readCopy<T>(ageMs: number, { onReceipt }: CallOptions, read: Read<T>): T {
    const receipt = receiptOf(this.copy.last.receipt);
    receipt.stalenessUs = Math.ceil(ageMs * 1000);
    if (ageMs > this.copy.settings.maxStaleMs) {
      receipt.achieved = { boundedMs: this.ifUnreachableMs };
      receipt.lowered = 'silence';
    }
    this.copy.reads[receipt.lowered ? 'lowered' : 'hits']++;

    const result = read.fromCopy(receipt);
    onReceipt?.(receipt);
    return result;
  }

  private async readRouter<T>(selection: Selection, options: CallOptions, read: Read<T>, mayLower: boolean) {
    const { copy } = this;
    const { core, last, settings } = copy;
    const silentGroups = mayLower ? last.silentGroups : [];
    const requests = new FallbackRequests(core, settings.keyspace, { ...last.fallback, silentGroups });
    const timeoutMs = Math.min(options.timeoutMs ?? core.timeoutMs, mayLower ? BEFORE_LOWERING_MS : Infinity);

    try {
      // The caller has noted the read on an enclosing transaction.
      const ask = () => read.fromRouter(new Keyspace(requests, bytes), { ...options, timeoutMs }, now());
      const result = await outsideTransaction(ask);
      copy.reads.misses++;
      return result;
    } catch (error) {
      const isSilentGroup = hasCode(error, 'GROUP_SILENT');
      const isServerFailure = error instanceof FulcrumError && error.details && !isRejection(error);
      if (isSilentGroup || isServerFailure || error instanceof UnavailableError) {
        // If the loop gets responses, only some groups have failed.
        copy.isOutage ||= mayLower && !isSilentGroup && copy.last === last;
        const ageMs = copy.ageMs(selection);
        if (ageMs <= this.ifUnreachableMs) return this.readCopy(ageMs, options, read);
      }
      copy.reads.misses++;
      throw error;
    }
  }

  /** Returns a key as a binary string. ASCII text is one already, and V8 keeps its hash. */
  private nameOf(key: Buffer, given: Key): string {
    const name = typeof given === 'string' && given.length === key.length ? given : toBinary(key);
    if (name === '') throw invalid('the key is empty; nothing was read');
    if (!name.startsWith(this.copy.span[0])) throw outside('key', key, this.copy.settings.prefix);
    return name;
  }

  /** Rejects the same bounds as a router. */
  private boundsOf(range: ReadRange): Bounds {
    const own = this.copy.settings.prefix;
    const bounds = rangeToWire({ ...range, prefix: range.prefix ?? own });
    const { prefix, start, end } = bounds;
    if (!hasPrefix(prefix, own)) throw outside('prefix', prefix, own);
    if (start.length > 0 && !hasPrefix(start, prefix)) throw outside('start', start, prefix);
    if (end.length === 0) return bounds;

    if (!hasPrefix(end, prefix) && !isJustAfter(end, prefix)) throw outside('end', end, prefix);
    if (start.compare(end) > 0) throw invalid('the start is greater than the end; nothing was read; swap them');
    return bounds;
  }
}

const hasPrefix = (key: Buffer, prefix: Buffer) => key.subarray(0, prefix.length).equals(prefix);

/** Whether no key lies between those of a prefix and `end`. That also holds for `['day', 9]` and `['day', 10]`. */
function isJustAfter(end: Buffer, prefix: Buffer): boolean {
  const parts = decodeKey(prefix) ?? [];
  const last = parts.at(-1);
  const isNextNumber = typeof last === 'number' && end.equals(encodeKey(parts.with(-1, BigInt(last) + 1n)));
  return isNextNumber || toBinary(end) === afterPrefix(toBinary(prefix));
}

function outside(role: string, key: Buffer, prefix: Buffer): FulcrumError {
  const reason = `the ${role} ${showKey(key)} lies outside the prefix ${showKey(prefix)}`;
  return invalid(`${reason}; nothing was read; pass a whole key that begins with the prefix`);
}

/** The reads that the copy cannot serve. They have their own session, as those of a snapshot do. */
class FallbackRequests extends Requests {
  constructor(
    core: Core,
    keyspace: string,
    private readonly options: v1.IReadOptions,
  ) {
    super(core, keyspace);
  }

  override readOptions(): v1.IReadOptions {
    return this.options;
  }
}

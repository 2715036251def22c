// The copy of a mirror: its rows, the proof of their age, and the loop that follows the router.
// internals/mirror.md describes the algorithm. Keys and values are binary strings, which no caller can change.

import { type CallOptions, type Core, Retries } from './core.js';
import { Deadline, now } from './deadline.js';
import { FulcrumError } from './errors.js';
import { showKey, toBinary } from './keys.js';
import { contains, type Span } from './scanned.js';
import { outsideTrace } from './trace.js';
import type { StoredValue } from './values.js';
import { bigintOf, invalid, numberOf, rpc, v1 } from './wire.js';

/** The allowed drift between two clocks. */
const DRIFT = 1.01;
const ENTRY_OVERHEAD_BYTES = 100;
const PENDING_MAX = 100_000;
/** Routers hold a call for at most 750 ms. */
const CALL_TIMEOUT_MS = 3000;
const FAILURES_OF_OUTAGE = 2;
const FIRST_PAUSE_MS = 100;
const LONGEST_PAUSE_MS = 2000;
/** After a response with more rows, sorting all keys again is cheaper than moving them for each row. */
const REORDERED_ROWS_MAX = 256;

export interface MirrorSettings {
  keyspace: string;
  prefix: Buffer;
  maxStaleMs: number;
  maxBytes: number;
}

export type StoredRow = { value: string; version: bigint; expiresAtMs: number };
/** The keys of a read. */
export type Selection = { keys: string[] } | { span: Span };
/** The copy has every write that was acknowledged until `provenMs` after the client sent a request. */
type Proof = { sentAt: number; sentAtWall: number; provenMs: number };

const sizeOf = (key: string, row?: StoredRow) => (row ? key.length + row.value.length + ENTRY_OVERHEAD_BYTES : 0);

/** The wall clock covers a suspend that stops the monotonic clock. It can only make a proof older. */
function ageMsOf({ sentAt, sentAtWall, provenMs }: Proof): number {
  return Math.max(DRIFT * Math.max(now() - sentAt, Date.now() - sentAtWall) - provenMs, 0);
}

/** Whether a router has rejected the request itself, for example its token. */
export const isRejection = (error: unknown) =>
  error instanceof FulcrumError && error.details?.action === v1.ErrorAction.ERROR_ACTION_FIX_REQUEST;

/** The position of the first key that is not below `key`. */
function positionOf(sorted: string[], key: string): number {
  let [low, high] = [0, sorted.length];
  while (low < high) {
    const middle = (low + high) >> 1;
    if (sorted[middle]! < key) low = middle + 1;
    else high = middle;
  }
  return low;
}

export class MirrorCopy {
  readonly rows = new Map<string, StoredRow>();
  /** The last response, without its rows. */
  last!: Pick<v1.MirrorResponse, 'receipt' | 'fallback' | 'silentGroups'>;
  /** The reads that no request has reported yet. */
  readonly reads = { hits: 0, lowered: 0, misses: 0 };
  /** Whether reads that may be lowered skip the router. */
  isOutage = false;
  isClosed = false;
  /** The keys of `rows` in order. Only a scan needs them. */
  private sorted?: string[];
  private bytes = 0;
  private token?: Uint8Array;
  private proof?: Proof;
  /** The copy has all that this client wrote or read before this time. */
  private clearedAt = -Infinity;
  /** The keys that this client has written, or of which it has seen a version that the copy may lack. */
  private readonly pending = new Map<string, { at: number; version?: bigint }>();
  /** Like the time in `pending`, for all keys. */
  private barrierAt = -Infinity;
  private readonly ending = new AbortController();

  constructor(
    readonly core: Core,
    readonly settings: MirrorSettings,
    readonly span: Span,
  ) {}

  get hasEnded(): boolean {
    return this.ending.signal.aborted;
  }

  /** Loads the prefix, and then follows it in the background. The time limit applies to each response with rows. */
  async start(options: CallOptions): Promise<void> {
    this.core.mirrors.add(this);
    try {
      for (let idle = this.core.deadline(options); !this.proof;) {
        if (idle.isOver) throw idle.error();
        if (await this.poll(this.core.deadline(options))) idle = this.core.deadline(options);
        if (this.bytes <= this.settings.maxBytes) continue;
        const advice = 'mirror a smaller prefix, or raise maxBytes';
        throw invalid(`the prefix has more than maxBytes (${this.settings.maxBytes}); ${advice}`);
      }
    } catch (error) {
      this.close();
      if (!(error as Error).message.includes('gRPC status 12')) throw error;
      throw invalid('the router does not serve mirrors; upgrade the cluster to 0.3.0');
    }
    void outsideTrace(() => this.follow());
  }

  close(): void {
    this.isClosed = true;
    this.core.mirrors.delete(this);
    this.end();
  }

  /** The proven age of some keys. It is infinite if the copy can lack what this client has written or read there. */
  ageMs(selection: Selection): number {
    if (!this.isComplete || (this.pending.size > 0 && this.hasPending(selection))) return Infinity;
    return ageMsOf(this.proof!);
  }

  /** The first keys of a range, in the direction of a scan. */
  keysIn([start, end]: Span, limit = Infinity, reverse = false): string[] {
    this.sorted ??= [...this.rows.keys()].sort();
    const [first, last] = [positionOf(this.sorted, start), positionOf(this.sorted, end)];
    if (reverse) return this.sorted.slice(Math.max(first, last - limit), last).reverse();
    return this.sorted.slice(first, Math.min(last, first + limit));
  }

  /** Sends the reads of a key to the router until the copy has a write of this client. */
  noteWrite(key: Uint8Array): void {
    const name = toBinary(key);
    if (contains(this.span, name)) this.addPending(name);
  }

  /** Like `noteWrite`, for a range. It affects all keys. */
  noteRangeWrite([start, end]: Span = this.span): void {
    if (start < this.span[1] && this.span[0] < end) this.barrierAt = now();
  }

  /** Sends the reads of a key to the router until the copy has the version that a router has returned. */
  noteRead(key: string, begunAt: number, seen?: StoredRow): void {
    const own = this.rows.get(key);
    const pending = this.pending.get(key);
    const isCovered = seen ? own && seen.version <= own.version : !own;
    if (!pending && this.isComplete && isCovered) return;

    // Versions can repeat after `HISTORY_LOST`, so the values must be equal too.
    const isSame = this.isComplete && seen && seen.version === own?.version && seen.value === own.value;
    if (isSame && pending!.at < begunAt) return void this.pending.delete(key);
    // A repeated version does not renew the entry, because a hot key would never return to memory.
    const version = seen?.version ?? 0n;
    if (pending?.version !== version) this.addPending(key, version);
  }

  /** Like `noteRead`, for all keys of a range. */
  noteRangeRead(span: Span, begunAt: number, seen: Map<string, StoredRow>): void {
    const pending = this.pending.keys().filter((key) => contains(span, key));
    const keys = new Set([...seen.keys(), ...this.keysIn(span), ...pending]);
    for (const key of keys) this.noteRead(key, begunAt, seen.get(key));
  }

  private get isComplete(): boolean {
    return this.proof !== undefined && this.barrierAt < this.clearedAt;
  }

  private hasPending(selection: Selection): boolean {
    if ('keys' in selection) return selection.keys.some((key) => this.pending.has(key));
    return this.pending.keys().some((key) => contains(selection.span, key));
  }

  private addPending(key: string, version?: bigint): void {
    if (this.hasEnded) return;
    this.pending.set(key, { at: now(), version });
    if (this.pending.size <= PENDING_MAX) return;
    this.pending.clear();
    this.barrierAt = now();
  }

  private clearUntil(time: number): void {
    if (time <= this.clearedAt) return;
    this.clearedAt = time;
    for (const [key, { at }] of this.pending) if (at < time) this.pending.delete(key);
  }

  private async follow(): Promise<void> {
    const { signal } = this.ending;
    for (let failures = 0; !this.hasEnded;) {
      try {
        await this.poll(Deadline.inBackground(this.proof ? CALL_TIMEOUT_MS : this.core.timeoutMs, signal));
        failures = 0;
      } catch (error) {
        if (isRejection(error)) this.drop();
        failures++;
        this.isOutage ||= failures >= FAILURES_OF_OUTAGE;
        // The pause is random, so that the mirrors of many processes do not reload together.
        const pauseMs = Math.random() * Math.min(FIRST_PAUSE_MS * 2 ** failures, LONGEST_PAUSE_MS);
        await Deadline.inBackground(pauseMs, signal).sleep(pauseMs);
      }
      if (this.bytes > this.settings.maxBytes) this.giveUp();
    }
  }

  /** Makes one call, and applies its response. Returns whether that had rows. */
  private async poll(deadline: Deadline): Promise<boolean> {
    const sent = { sentAt: now(), sentAtWall: Date.now() };
    if (!this.token) this.clearUntil(sent.sentAt);
    const { keyspace, prefix, maxStaleMs } = this.settings;
    const request = { keyspace, prefix, maxStaleMs, token: this.token, ...this.reads };
    const response = await this.core.unary(rpc.mirror, request, new Retries(deadline));
    if (this.hasEnded) return false;

    const { rows, token, provenUs, receipt, fallback, silentGroups } = response;
    this.apply(rows);
    // A slice would keep the whole response in memory.
    this.token = Buffer.from(token);
    this.last = { receipt, fallback, silentGroups };
    for (const kind of ['hits', 'lowered', 'misses'] as const) this.reads[kind] -= request[kind];
    this.isOutage = false;

    if (provenUs !== null) {
      const proof = { ...sent, provenMs: numberOf(provenUs) / 1000 };
      if (!this.proof || ageMsOf(proof) <= ageMsOf(this.proof)) this.proof = proof;
      // A positive part does not count, because a suspend could make a later write look earlier.
      this.clearUntil(sent.sentAt + Math.min(proof.provenMs, 0));
    }
    return rows.length > 0;
  }

  private apply(rows: v1.ScanPage.Row[]): void {
    if (rows.length > REORDERED_ROWS_MAX) this.sorted = undefined;
    for (const { key, value } of rows) {
      const name = toBinary(key);
      const old = this.rows.get(name);
      const row = value && storedRowOf(value);
      this.bytes += sizeOf(name, row) - sizeOf(name, old);

      if (row) this.rows.set(name, row);
      else this.rows.delete(name);
      if (row && !old) this.sorted?.splice(positionOf(this.sorted, name), 0, name);
      if (old && !row) this.sorted?.splice(positionOf(this.sorted, name), 1);
    }
  }

  private giveUp(): void {
    this.end();
    const { keyspace, prefix, maxBytes } = this.settings;
    const event = `the mirror of ${showKey(prefix)} in '${keyspace}' has outgrown maxBytes (${maxBytes})`;
    const advice = 'its reads now go to a router; raise the limit, or mirror a smaller prefix';
    process.emitWarning(`${event}; ${advice}`, 'FulcrumWarning');
  }

  private end(): void {
    this.ending.abort();
    this.pending.clear();
    this.drop();
  }

  private drop(): void {
    this.rows.clear();
    this.bytes = 0;
    this.sorted = undefined;
    this.token = undefined;
    this.proof = undefined;
  }
}

/** The row of a scan with `keysOnly` has no value. */
export function storedRowOf({ value, version, expiresAtMs }: StoredValue): StoredRow {
  return {
    value: value?.length ? toBinary(value) : '',
    version: bigintOf(version),
    expiresAtMs: numberOf(expiresAtMs),
  };
}

// What a client remembers between calls: its client id, and the session and causal contexts of each keyspace.

import { now } from './deadline.js';
import { bigintOf, type Bytes, numberOf, type Receipt, receiptOf, toBinary, v1 } from './wire.js';

/** Groups accept a client id for at least 30 minutes. */
const RENEW_ID_AFTER_MS = 60_000;
/** Approximate memory for the contexts of one keyspace. */
const CONTEXTS_MAX_BYTES = 16 << 20;
/** Approximate memory for one context, in addition to its bytes. */
const CONTEXT_OVERHEAD_BYTES = 200;

/** A client id and its sequence numbers. Groups keep the outcomes of all writes from the lowest unfinished one. */
export class ClientId {
  readonly unfinished = new Set<number>();
  private readonly receivedAt = now();
  private lastSequence = 0;
  private lowWater = 0;

  constructor(private readonly issued: Pick<v1.OpenSessionResponse, 'client' | 'issuedAtMs'>) {}

  get isFresh(): boolean {
    return now() - this.receivedAt < RENEW_ID_AFTER_MS;
  }

  /** Returns the idempotency key of a new write. Its number holds back the low-water mark while it is `unfinished`. */
  beginWrite() {
    this.lastSequence++;
    this.unfinished.add(this.lastSequence);
    while (!this.unfinished.has(this.lowWater)) this.lowWater++;

    const { client, issuedAtMs } = this.issued;
    return { client, sequence: this.lastSequence, issuedAtMs, lowWater: this.lowWater, tracked: true };
  }

  beginTransaction(): v1.ITransactionId {
    const begunAtMs = numberOf(this.issued.issuedAtMs) + Math.floor(now() - this.receivedAt);
    return { begunAtMs, client: this.issued.client, sequence: ++this.lastSequence };
  }
}

/** What this client has seen of one keyspace. A `session` read returns nothing older. */
export class Session {
  /** The mode in the last receipt. */
  mode = v1.Mode.MODE_UNSPECIFIED;
  /** Whether `session` may be the default level of the keyspace. */
  isDefaultLevel = true;
  /** Groups that have committed a write of this client at an unknown position. */
  readonly unknownGroups = new Set<number>();
  private mapVersion = 0;
  private readonly groups: Record<number, { epoch: number; index: number }> = {};
  private readonly clocks: Record<number, { dots: v1.Dot[] }> = {};
  /** The last causal contexts of leaderless keys. Forgetting one only costs a read. */
  private readonly contexts = new Map<string, Buffer>();
  private contextBytes = 0;

  /** Whether a replica can lack acknowledged writes. Writes then carry the token, and leases are not available. */
  get isWeak(): boolean {
    return this.mode === v1.Mode.MODE_ASYNC || this.mode === v1.Mode.MODE_LEADERLESS;
  }

  /** Without a token, the primaries serve the session. */
  token(): v1.ISessionToken | undefined {
    const { mapVersion, groups, clocks } = this;
    return mapVersion > 0 && this.unknownGroups.size === 0 ? { mapVersion, groups, clocks } : undefined;
  }

  /** Adds a receipt to the token, and returns it in the package's form. */
  observe(wire: v1.Receipt, options?: { onReceipt?: (receipt: Receipt) => void }): Receipt {
    const receipt = receiptOf(wire);
    const { group, epoch, index, role } = receipt;

    this.mode = wire.mode;
    this.mapVersion = Math.max(this.mapVersion, numberOf(wire.mapVersion));
    if (role === 'primary') this.unknownGroups.delete(group);

    const known = this.groups[group] ?? { epoch: 0, index: 0 };
    const isNewer = epoch > known.epoch || (epoch === known.epoch && index > known.index);
    if (isNewer) this.groups[group] = { epoch, index };
    for (const dot of wire.quorum?.clock ?? []) this.advanceClock(group, dot);

    options?.onReceipt?.(receipt);
    return receipt;
  }

  private advanceClock(group: number, dot: v1.Dot): void {
    this.clocks[group] ??= { dots: [] };
    const { dots } = this.clocks[group];

    const known = dots.find(({ actor }) => bigintOf(actor) === bigintOf(dot.actor));
    if (!known) dots.push(dot);
    else if (bigintOf(dot.counter) > bigintOf(known.counter)) known.counter = dot.counter;
  }

  /** Forgets a position that an `async` failover has lost. Requests would otherwise fail for ever. */
  forget(group: number): void {
    delete this.groups[group];
  }

  /** Removes and returns the context of a key. */
  takeContext(key: Bytes): Buffer | undefined {
    const context = this.contexts.size > 0 ? this.contexts.get(toBinary(key)) : undefined;
    if (context) this.contexts.delete(toBinary(key));
    return context;
  }

  rememberContext(key: Bytes, context: Uint8Array): void {
    this.contextBytes += key.length + context.length + CONTEXT_OVERHEAD_BYTES;
    if (this.contextBytes > CONTEXTS_MAX_BYTES) {
      this.contexts.clear();
      this.contextBytes = 0;
    }

    // A slice would keep the whole response, or Node's shared pool, in memory.
    this.contexts.set(toBinary(key), Buffer.from(new Uint8Array(context).buffer));
  }
}

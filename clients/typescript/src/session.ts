// What a client remembers about one keyspace: its session token, and causal contexts if it is leaderless.

import {
  bigintOf,
  bufferOf,
  type Bytes,
  type Level,
  type Mode,
  numberOf,
  type Receipt,
  receiptOf,
  toBinary,
  v1,
} from './wire.js';

/** Approximate memory for the contexts of one keyspace. */
const CONTEXTS_MAX_BYTES = 16 << 20;
/** Approximate memory of a context, in addition to its bytes and those of its key. */
const CONTEXT_OVERHEAD_BYTES = 96;

export class Session {
  /** The mode in the last receipt. */
  mode: Mode = 'unspecified';
  /** The level that the last read without a level has used. */
  defaultLevel?: Level;
  /** Groups that have committed a write of this client at an unknown position. Only primaries can serve the session. */
  readonly unknownGroups = new Set<number>();
  private readonly seen = {
    mapVersion: 0,
    groups: {} as Record<number, { epoch: number; index: number }>,
    clocks: {} as Record<number, { dots: v1.Dot[] }>,
  };

  /** Adds a receipt to the token, and returns it in the package's form. */
  observe(wire: v1.Receipt): Receipt {
    const receipt = receiptOf(wire);
    const { mode, group, epoch, index, role } = receipt;
    const known = this.seen.groups[group] ?? { epoch: 0, index: 0 };
    this.mode = mode;
    this.seen.mapVersion = Math.max(this.seen.mapVersion, numberOf(wire.mapVersion));
    if (role === 'primary') this.unknownGroups.delete(group);
    if (wire.quorum) this.observeClock(group, wire.quorum.clock);
    else if ((epoch - known.epoch || index - known.index) > 0) this.seen.groups[group] = { epoch, index };
    return receipt;
  }

  /** Forgets a position that an `async` failover has lost. Requests would otherwise fail for ever. */
  forget(group: number): void {
    delete this.seen.groups[group];
  }

  /** The token of a read. Other levels than `session` do not depend on it, and encoding it takes time. */
  readToken(level = this.defaultLevel ?? 'session'): v1.ISessionToken | undefined {
    return level === 'session' ? this.token() : undefined;
  }

  /** The token of a write. It reveals lost history, so modes that lose no acknowledged write do not need it. */
  writeToken(): v1.ISessionToken | undefined {
    return this.mode === 'async' || this.mode === 'leaderless' ? this.token() : undefined;
  }

  private token(): v1.ISessionToken | undefined {
    return this.seen.mapVersion > 0 && this.unknownGroups.size === 0 ? this.seen : undefined;
  }

  private observeClock(group: number, clock: v1.Dot[]): void {
    const { dots } = (this.seen.clocks[group] ??= { dots: [] });
    for (const dot of clock) {
      const known = dots.find(({ actor }) => bigintOf(actor) === bigintOf(dot.actor));
      if (!known) dots.push(dot);
      else if (bigintOf(dot.counter) > bigintOf(known.counter)) known.counter = dot.counter;
    }
  }
}

/** The last causal context of recently used keys. Forgetting a context only costs a read. */
export class Contexts {
  private readonly known = new Map<string, string>();
  private addedBytes = 0;

  /** Removes and returns a context. The write that follows makes it obsolete, even if its response is lost. */
  take(key: Bytes): Buffer | undefined {
    if (this.known.size === 0) return undefined;
    const name = toBinary(key);
    const context = this.known.get(name);
    this.known.delete(name);
    return context === undefined ? undefined : Buffer.from(context, 'latin1');
  }

  set(key: Bytes, context: Uint8Array): void {
    this.addedBytes += key.length + context.length + CONTEXT_OVERHEAD_BYTES;
    if (this.addedBytes > CONTEXTS_MAX_BYTES) {
      this.known.clear();
      this.addedBytes = 0;
    }
    this.known.set(toBinary(key), toBinary(bufferOf(context)));
  }

  /**
   * Records the context of a read. A read below `session` can be older than the client's last write, and a write with
   * its context would become a sibling of that write. The next write therefore reads the key again.
   */
  observe(key: Bytes, context: Uint8Array, receipt: Receipt | undefined): void {
    if (receipt?.mode === 'leaderless' && receipt.achieved === 'session') this.set(key, context);
    else this.take(key);
  }
}

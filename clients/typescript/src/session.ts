// What a client remembers between calls: the session and causal contexts of each keyspace.

import protobuf from 'protobufjs/minimal.js';
import { toBinary } from './keys.js';
import { bigintOf, decodeToken, encodeToken, invalid, numberOf, type Receipt, receiptOf, v1 } from './wire.js';

/** Approximate memory for the contexts of one keyspace. */
const CONTEXTS_MAX_BYTES = 16 << 20;
/** Approximate memory for one context, in addition to its bytes. */
const CONTEXT_OVERHEAD_BYTES = 200;
/** A session token is untrusted input, and its requests share their messages with those of other sessions. */
const TOKEN_MAX_LENGTH = 64 << 10;

function safeNumber(value: v1.SessionToken['mapVersion']): number {
  if (Number.isSafeInteger(numberOf(value))) return numberOf(value);
  throw invalid('the session token has an impossible number; nothing was sent; start without it');
}

/** The decoder names the entries of a map by the hash of their 64-bit keys. */
const groupOf = (hash: string) => safeNumber(protobuf.util.longFromHash(hash, true) as v1.SessionToken['mapVersion']);

/** What this client has seen of one keyspace. A `session` read returns nothing older. */
export class Session {
  /** All sessions of a keyspace share its mode, so that a new session need not ask for it. */
  private keyspace = { mode: v1.Mode.MODE_UNSPECIFIED };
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

  /** The mode in the last receipt. */
  get mode(): v1.Mode {
    return this.keyspace.mode;
  }

  set mode(mode: v1.Mode) {
    this.keyspace.mode = mode;
  }

  /** Returns another session of the same keyspace, with the state of an exported token. */
  import(text: string): Session {
    if (text.length > TOKEN_MAX_LENGTH) throw invalid('the text is too long for a session token; start without it');
    const token = decodeToken('session token', text, v1.SessionToken);
    const isEmpty = Object.keys(token.groups).length === 0 && numberOf(token.mapVersion) === 0;
    if (text && isEmpty) throw invalid('the text is not a session token; nothing was sent; start without it');

    const session = new Session();
    session.keyspace = this.keyspace;
    session.mapVersion = safeNumber(token.mapVersion);
    for (const [key, { epoch, index }] of Object.entries(token.groups)) {
      session.groups[groupOf(key)] = { epoch: safeNumber(epoch ?? 0), index: safeNumber(index ?? 0) };
    }
    for (const [key, { dots }] of Object.entries(token.clocks)) {
      session.clocks[groupOf(key)] = { dots: (dots ?? []).map(({ actor, counter }) => new v1.Dot({ actor, counter })) };
    }
    return session;
  }

  /** Returns the token as text. The position 0.0 marks a group whose position is unknown. */
  export(): string {
    const groups = { ...this.groups };
    for (const group of this.unknownGroups) groups[group] = { epoch: 0, index: 0 };
    return encodeToken(v1.SessionToken.encode({ mapVersion: this.mapVersion, groups, clocks: this.clocks }));
  }

  /** Whether a replica can lack acknowledged writes. Writes then carry the token, and leases are not available. */
  get isWeak(): boolean {
    return this.mode === v1.Mode.MODE_ASYNC || this.mode === v1.Mode.MODE_LEADERLESS;
  }

  /** Without a token, the primaries serve `session` reads. */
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

    // The position of a local read can precede acknowledged writes, so it must not be the first one. It leaves the
    // unknown position 0.0, which only the primary replaces.
    if (receipt.basis === 'read_lease') this.groups[group] ??= { epoch: 0, index: 0 };
    const staysUnknown = this.groups[group]?.index === 0 && role !== 'primary';
    const known = this.groups[group] ?? { epoch: 0, index: 0 };
    const isNewer = epoch > known.epoch || (epoch === known.epoch && index > known.index);
    if (isNewer && !staysUnknown) this.groups[group] = { epoch, index };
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
  takeContext(key: Uint8Array): Buffer | undefined {
    const context = this.contexts.size > 0 ? this.contexts.get(toBinary(key)) : undefined;
    if (context) this.contexts.delete(toBinary(key));
    return context;
  }

  rememberContext(key: Uint8Array, context: Uint8Array): void {
    this.contextBytes += key.length + context.length + CONTEXT_OVERHEAD_BYTES;
    if (this.contextBytes > CONTEXTS_MAX_BYTES) {
      this.contexts.clear();
      this.contextBytes = 0;
    }

    // A slice would keep the whole response, or Node's shared pool, in memory.
    this.contexts.set(toBinary(key), Buffer.from(new Uint8Array(context).buffer));
  }
}

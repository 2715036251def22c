// The client id, which numbers writes and transactions.

import { now } from './deadline.js';
import { numberOf, type v1 } from './wire.js';

/** Groups accept a client id for at least 30 minutes. */
const RENEW_ID_AFTER_MS = 60_000;
/** The client changes a connection in the last quarter of its time, at most this long before it retires. */
const CHANGE_AHEAD_MS = 5000;

/** A client id and its sequence numbers. Groups keep the outcomes of all writes from the lowest unfinished one. */
export class ClientId {
  readonly unfinished = new Set<number>();
  private readonly receivedAt = now();
  private lastSequence = 0;
  private lowWater = 0;

  constructor(private readonly issued: v1.OpenSessionResponse) {}

  get isRouterReady(): boolean {
    return !this.issued.notReady;
  }

  /** When to replace the connection that fetched this id. */
  get changeAt(): number {
    const retiresInMs = numberOf(this.issued.retiresInMs) || Infinity;
    return this.receivedAt + retiresInMs - Math.min(retiresInMs / 4, CHANGE_AHEAD_MS);
  }

  get isFresh(): boolean {
    return now() - this.receivedAt < RENEW_ID_AFTER_MS;
  }

  /** The cluster's time in milliseconds since the Unix epoch. It lags by the latency of one response. */
  get clusterTimeMs(): number {
    return numberOf(this.issued.issuedAtMs) + Math.floor(now() - this.receivedAt);
  }

  /** Returns the idempotency key of a new write. Its number holds back the low-water mark while it is `unfinished`. */
  beginWrite(): v1.IIdempotencyKey & { sequence: number } {
    this.lastSequence++;
    this.unfinished.add(this.lastSequence);
    while (!this.unfinished.has(this.lowWater)) this.lowWater++;

    const { client, issuedAtMs } = this.issued;
    return { client, sequence: this.lastSequence, issuedAtMs, lowWater: this.lowWater, tracked: true };
  }

  beginTransaction(): v1.ITransactionId {
    return { begunAtMs: this.clusterTimeMs, client: this.issued.client, sequence: ++this.lastSequence };
  }
}

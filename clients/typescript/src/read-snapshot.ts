// The snapshot that a router gives to one long scan, count or batch.
//
// Only the package knows how far the application has read, and whether all responses have arrived. It therefore renews
// and ends the snapshot. It ignores errors, because the read reports a loss, and an idle snapshot expires.

import { type Core, Retries } from './core.js';
import { Deadline, now } from './deadline.js';
import { rpc } from './wire.js';

const KEEP_EVERY_MS = 60_000;
/** Time limit of a release. A snapshot expires without it. */
export const RELEASE_TIMEOUT_MS = 2000;

export class ReadSnapshot implements Disposable {
  private token?: Uint8Array;
  private keptAt = 0;

  constructor(private readonly core: Core) {}

  /** Takes the field `snapshot` of a response. */
  observe(token: Uint8Array): void {
    if (token.length === 0) return;
    // A slice would keep the whole response in memory.
    this.token = Buffer.from(token);
    this.keptAt = now();
  }

  /** Renews the snapshot if that is due. There is no timer, so that the snapshot of an idle reader expires. */
  keep(): void {
    if (!this.token || now() < this.keptAt + KEEP_EVERY_MS) return;
    this.keptAt = now();
    const retries = new Retries(Deadline.inBackground(KEEP_EVERY_MS));
    this.core.unary(rpc.keepSnapshot, { snapshot: this.token }, retries).catch(() => {});
  }

  /** Releases the snapshot in the background. The client waits for that when it closes. */
  end(): void {
    if (!this.token) return;
    const retries = new Retries(new Deadline(RELEASE_TIMEOUT_MS));
    const ended = this.core.unary(rpc.endSnapshot, { snapshot: this.token }, retries).catch(() => {});
    this.token = undefined;

    const lease = { release: () => ended };
    this.core.leases.add(lease);
    void ended.then(() => this.core.leases.delete(lease));
  }

  [Symbol.dispose](): void {
    this.end();
  }
}

// Watches. A broken stream resumes from its token, so each change arrives once.

import protobuf from 'protobufjs/minimal.js';
import { Deadline, onAbort } from './deadline.js';
import { AbortError } from './errors.js';
import type { Requests } from './requests.js';
import { bigintOf, bufferOf, type Bytes, numberOf, rpc, toBuffer, v1, type Value, valueOf } from './wire.js';

export interface WatchOptions {
  /** Watches only this key. */
  key?: Bytes;
  /** Watches only the keys with this prefix. */
  prefix?: Bytes;
  /** Reports the current values first, and then one event `current_complete`. */
  includeCurrent?: boolean;
  /** Continues an earlier watch of the same keys. */
  resumeToken?: string;
  /** The watch fails if no router sends its progress for this many milliseconds. Default: 60,000. */
  timeoutMs?: number;
  /** Ends the watch with an `AbortError`. */
  signal?: AbortSignal;
}

/** An event of a watch. The changes of each key arrive in order. */
export type WatchEvent =
  | ({ kind: 'current' | 'put'; key: Buffer } & Value)
  | { kind: 'deleted' | 'expired'; key: Buffer; version: bigint }
  | { kind: 'current_complete' };

function eventOf({ key, put, deleted, expired }: v1.Change): WatchEvent {
  if (put) return { kind: 'put', key: bufferOf(key), ...valueOf(put) };
  return { kind: deleted === null ? 'expired' : 'deleted', key: bufferOf(key), version: bigintOf(deleted ?? expired!) };
}

/**
 * The events of a watch. Leaving the loop closes it. If the loop throws an error with the code `COMPACTED` or
 * `HISTORY_LOST`, start a new watch with `includeCurrent`.
 */
export class Watch implements AsyncIterable<WatchEvent>, AsyncDisposable {
  private token?: v1.IWatchToken;
  private readonly closing = new AbortController();
  private readonly responses: AsyncGenerator<v1.WatchResponse>;
  private readonly events = this.run();
  private first?: Promise<IteratorResult<v1.WatchResponse>>;
  private readonly stopListening?: () => void;

  /** @internal */
  constructor(
    { core, keyspace }: Requests,
    private readonly options: WatchOptions,
  ) {
    const [key, prefix] = [options.key, options.prefix].map((bytes) => (bytes === undefined ? bytes : toBuffer(bytes)));
    const { includeCurrent, resumeToken, timeoutMs = 60_000, signal } = options;
    if (resumeToken) this.token = v1.WatchToken.decode(Buffer.from(resumeToken, 'base64url'));
    const request = () => ({ keyspace, key, prefix, from: this.token, includeCurrent: includeCurrent && !this.token });
    this.responses = core.stream(rpc.watch, request, () => new Deadline(timeoutMs, this.closing.signal), 'events');
    this.stopListening = signal && onAbort(signal, () => void this.end(signal.reason));
    if (signal?.aborted) this.closing.abort(signal.reason);
  }

  /** The position after the events so far. A watch that resumes during the current values can repeat some of them. */
  get resumeToken(): string | undefined {
    return this.token && toBuffer(v1.WatchToken.encode(this.token).finish()).toString('base64url');
  }

  /** Starts the watch now, instead of in the loop. It reports every write that begins after this call has returned. */
  async start(): Promise<this> {
    const { value } = await (this.first ??= this.responses.next());
    this.token ??= value?.start;
    return this;
  }

  /** Closes the watch, which ends its loop without an error. */
  close(): Promise<void> {
    return this.end(this);
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  [Symbol.asyncIterator](): AsyncIterator<WatchEvent> {
    return this.events;
  }

  private async end(reason: unknown): Promise<void> {
    this.stopListening?.();
    this.closing.abort(reason);
    await this.responses.return(undefined);
  }

  private async *run(): AsyncGenerator<WatchEvent, void> {
    let awaitsCurrent = this.options.includeCurrent;
    const { signal } = this.closing;
    try {
      for (let next = await (this.first ??= this.responses.next()); !next.done; next = await this.responses.next()) {
        yield* this.eventsOf(next.value);
        if (!awaitsCurrent || !next.value.currentComplete || signal.aborted) continue;
        awaitsCurrent = false;
        yield { kind: 'current_complete' };
      }
      throw new AbortError(signal.reason);
    } catch (error) {
      if (signal.reason !== this) throw error;
    } finally {
      await this.close();
    }
  }

  /** Yields the events of a message, and advances the token with them. */
  private *eventsOf({ start, group, current, changes, position, mapVersion }: v1.WatchResponse) {
    if (start) this.token = start;
    if (!this.token || !position) return;
    // The decoder names the entries of a map by the hash of their 64-bit keys.
    const [groups, id] = [this.token.groups!, protobuf.util.longToHash(group)];
    this.token.mapVersion = Math.max(numberOf(this.token.mapVersion!), numberOf(mapVersion));
    for (const { key, value } of current) {
      if (this.closing.signal.aborted) return;
      yield { kind: 'current', key: bufferOf(key), ...valueOf(value) } satisfies WatchEvent;
    }
    for (const change of changes) {
      if (this.closing.signal.aborted) return;
      // A message with current values advances the token only as a whole.
      if (current.length === 0) groups[id] = { ...position, position: change.position, part: change.ordinal + 1 };
      yield eventOf(change);
    }
    groups[id] = position;
  }
}

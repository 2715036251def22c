// Watches. A broken stream resumes from its token, so each change arrives once.

import protobuf from 'protobufjs/minimal.js';
import { type Core, Retries } from './core.js';
import { Deadline } from './deadline.js';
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
  /** The watch fails after so many milliseconds without progress, which routers send within 10 s. Default: 60,000. */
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
  private readonly closing = new AbortController();
  private readonly signal: AbortSignal;
  /** The token is part of the request, so a new stream continues after the last event. */
  private readonly request: v1.IWatchRequest;
  private readonly responses: AsyncGenerator<v1.WatchResponse, void>;
  private readonly events: AsyncGenerator<WatchEvent, void>;
  private first?: Promise<IteratorResult<v1.WatchResponse, void>>;

  /** @internal */
  constructor({ core, keyspace }: Requests, options: WatchOptions) {
    const key = options.key === undefined ? undefined : toBuffer(options.key);
    const prefix = options.prefix === undefined ? undefined : toBuffer(options.prefix);
    const { includeCurrent, resumeToken, timeoutMs = 60_000, signal } = options;
    const from = resumeToken ? v1.WatchToken.decode(Buffer.from(resumeToken, 'base64url')) : undefined;
    this.request = { keyspace, key, prefix, from, includeCurrent: includeCurrent && !from };

    this.signal = AbortSignal.any(signal ? [signal, this.closing.signal] : [this.closing.signal]);
    this.signal.addEventListener('abort', () => void this.responses.return());

    this.responses = this.receive(core, timeoutMs);
    this.events = this.run(includeCurrent);
  }

  /** The position after the events so far. A watch that resumes during the current values can repeat some of them. */
  get resumeToken(): string | undefined {
    const { from } = this.request;
    return from ? toBuffer(v1.WatchToken.encode(from).finish()).toString('base64url') : undefined;
  }

  /** Starts the watch now, instead of in the loop. It reports every write that begins after this call has returned. */
  async start(): Promise<this> {
    await this.firstResponse();
    return this;
  }

  /** Closes the watch, which ends its loop without an error. */
  async close(): Promise<void> {
    // The reason lets `run` tell this from an abort by the caller's signal.
    this.closing.abort(this);
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  [Symbol.asyncIterator](): AsyncIterator<WatchEvent> {
    return this.events;
  }

  /** Opens the stream once, for both `start` and the loop. */
  private firstResponse(): Promise<IteratorResult<v1.WatchResponse, void>> {
    this.first ??= this.responses.next();
    return this.first;
  }

  private async *receive(core: Core, timeoutMs: number): AsyncGenerator<v1.WatchResponse, void> {
    const retries = new Retries(new Deadline(timeoutMs, this.signal));
    for await (const response of core.stream(rpc.watch, this.request, retries)) {
      if (response.start) Object.assign(this.request, { from: response.start, includeCurrent: false });
      const { leftMs } = retries.deadline;
      yield response;

      // Only the progress of a group shows that a resumed watch works. A slow reader is no failure.
      if (response.start) retries.deadline = new Deadline(leftMs, this.signal);
      else retries.restart(new Deadline(timeoutMs, this.signal));
    }
  }

  private async *run(awaitsCurrent: boolean | undefined): AsyncGenerator<WatchEvent, void> {
    try {
      for (let next = await this.firstResponse(); !next.done; next = await this.responses.next()) {
        const response = next.value;
        if (response.position) yield* this.eventsOf(response);

        if (awaitsCurrent && response.currentComplete && !this.signal.aborted) {
          awaitsCurrent = false;
          yield { kind: 'current_complete' };
        }
      }
      throw new AbortError(this.signal.reason);
    } catch (error) {
      if (this.signal.reason !== this) throw error;
    } finally {
      await this.close();
    }
  }

  /** Yields the events of a message, and advances the token with them. */
  private *eventsOf({ group, current, changes, position, mapVersion }: v1.WatchResponse): Generator<WatchEvent> {
    // The decoder names the entries of a map by the hash of their 64-bit keys.
    const id = protobuf.util.longToHash(group);
    const token = this.request.from!;
    token.mapVersion = Math.max(numberOf(token.mapVersion!), numberOf(mapVersion));

    for (const { key, value } of current) {
      if (this.signal.aborted) return;
      yield { kind: 'current', key: bufferOf(key), ...valueOf(value) };
    }

    for (const change of changes) {
      if (this.signal.aborted) return;
      // A message with current values advances the token only as a whole.
      if (!current.length) token.groups![id] = { ...position, position: change.position, part: change.ordinal + 1 };
      yield eventOf(change);
    }
    token.groups![id] = position;
  }
}

// Watches. A broken stream resumes from its token, so each change arrives once.

import protobuf from 'protobufjs/minimal.js';
import * as check from './arguments.js';
import { type Core, Retries } from './core.js';
import { Deadline } from './deadline.js';
import { AbortError } from './errors.js';
import { copyKey, type Key } from './keys.js';
import type { Requests } from './requests.js';
import { type Codec, KeyVersion, Row } from './values.js';
import { bigintOf, bufferOf, decodeToken, encodeToken, invalid, numberOf, rpc, v1 } from './wire.js';

export interface WatchOptions {
  /** Watches only this key. */
  key?: Key;
  /** Watches only the keys with this prefix. */
  prefix?: Key;
  /** Reports the current values first, and then one event `current_complete`. */
  includeCurrent?: boolean;
  /** Continues an earlier watch of the same keys. */
  resumeToken?: string;
  /** The watch fails after so many milliseconds without progress, which routers send within 10 s. Default: 60,000. */
  timeoutMs?: number;
  /** Ends the watch with an `AbortError`. */
  signal?: AbortSignal;
}

const WATCH = {
  ...{ prefix: check.converted, key: check.converted, includeCurrent: check.flag, resumeToken: check.string },
  ...{ timeoutMs: check.timeout, signal: check.signal },
};

/** An event of a watch. The changes of each key arrive in order. */
export type WatchEvent<V = Buffer> =
  | ({ kind: 'current' | 'put' } & Row<V>)
  | ({ kind: 'deleted' | 'expired' } & KeyVersion)
  | { kind: 'current_complete' };

function eventOf<V>(codec: Codec<V>, { key, put, deleted, expired }: v1.Change): WatchEvent<V> {
  if (put) return Object.assign(new Row(codec, bufferOf(key), put), { kind: 'put' } as const);
  const kind = deleted === null ? 'expired' : 'deleted';
  return Object.assign(new KeyVersion(bufferOf(key), bigintOf(deleted ?? expired!)), { kind } as const);
}

/**
 * The events of a watch. Leaving the loop closes it. The loop throws these errors:
 * - {@link InvalidError}. After the codes `COMPACTED` and `HISTORY_LOST`, start a new watch with `includeCurrent`.
 * - {@link DecodeError} if the codec rejects a value. `resumeToken` then lies before that value.
 * - {@link UnavailableError} after `timeoutMs` without progress, and {@link AbortError} after `signal`.
 */
export class Watch<V = Buffer> implements AsyncIterable<WatchEvent<V>>, AsyncDisposable {
  private readonly closing = new AbortController();
  private readonly signal: AbortSignal;
  /** The token is part of the request, so a new stream continues after the last event. */
  private readonly request: v1.IWatchRequest;
  private readonly responses: AsyncGenerator<v1.WatchResponse, void>;
  private readonly events: AsyncGenerator<WatchEvent<V>, void>;
  private first?: Promise<IteratorResult<v1.WatchResponse, void>>;

  /** @internal */
  constructor(
    { core, keyspace }: Requests,
    private readonly codec: Codec<V>,
    options: WatchOptions,
  ) {
    check.checkOptions('watch', options, WATCH);
    if (options.key !== undefined && options.prefix !== undefined) throw invalid('watch either a key or a prefix');

    const key = options.key === undefined ? undefined : copyKey(options.key);
    const prefix = options.prefix === undefined ? undefined : copyKey(options.prefix);
    const { includeCurrent, resumeToken, timeoutMs = 60_000, signal } = options;
    const from = resumeToken ? decodeToken('watch token', resumeToken, v1.WatchToken) : undefined;
    this.request = { keyspace, key, prefix, from, includeCurrent: includeCurrent && !from };

    this.signal = AbortSignal.any(signal ? [signal, this.closing.signal] : [this.closing.signal]);
    this.signal.addEventListener('abort', () => void this.responses.return());

    this.responses = this.receive(core, timeoutMs);
    this.events = this.run(includeCurrent);
  }

  /** The position after the events so far. A watch that resumes during the current values can repeat some of them. */
  get resumeToken(): string | undefined {
    const { from } = this.request;
    return from ? encodeToken(v1.WatchToken.encode(from)) : undefined;
  }

  /**
   * Starts the watch now, instead of in the loop. It reports every write that begins after this call has returned.
   * @throws {@link InvalidError}, {@link UnavailableError} or {@link AbortError}, like the loop.
   */
  async start(): Promise<this> {
    await this.firstResponse();
    return this;
  }

  /** Closes the watch, which ends its loop without an error. */
  async close(): Promise<void> {
    // The reason lets `run` tell this from an abort by the caller's signal.
    this.closing.abort(this);
  }

  /** See {@link close}. */
  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  [Symbol.asyncIterator](): AsyncIterator<WatchEvent<V>> {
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

  private async *run(awaitsCurrent: boolean | undefined): AsyncGenerator<WatchEvent<V>, void> {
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
  private *eventsOf({ group, current, changes, position, mapVersion }: v1.WatchResponse): Generator<WatchEvent<V>> {
    // The decoder names the entries of a map by the hash of their 64-bit keys.
    const id = protobuf.util.longToHash(group);
    const token = this.request.from!;
    token.mapVersion = Math.max(numberOf(token.mapVersion!), numberOf(mapVersion));

    for (const { key, value } of current) {
      if (this.signal.aborted) return;
      yield Object.assign(new Row(this.codec, bufferOf(key), value), { kind: 'current' } as const);
    }

    for (const change of changes) {
      if (this.signal.aborted) return;
      const event = eventOf(this.codec, change);
      // A message with current values advances the token only as a whole.
      if (!current.length) token.groups![id] = { ...position, position: change.position, part: change.ordinal + 1 };
      yield event;
    }
    token.groups![id] = position;
  }
}

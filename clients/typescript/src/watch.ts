// Watches. A broken stream resumes from its token, so each change arrives once.

import protobuf from 'protobufjs/minimal.js';
import * as check from './arguments.js';
import { type Core, Retries } from './core.js';
import { Deadline } from './deadline.js';
import { AbortError } from './errors.js';
import { copyKey, type Key } from './keys.js';
import type { Requests } from './requests.js';
import type { Snapshot } from './snapshot.js';
import { bytes, type Codec, KeyVersion, Row } from './values.js';
import { bigintOf, bufferOf, decodeToken, encodeToken, hasCode, invalid, numberOf, rpc, v1 } from './wire.js';

export interface WatchOptions<Progress extends boolean = false> {
  /** Watches only this key. */
  key?: Key;
  /** Watches only the keys with this prefix. */
  prefix?: Key;
  /** Reports the current values first, and then one event `current_complete`. */
  includeCurrent?: boolean;
  /** Reports exactly the changes that this snapshot lacks. */
  after?: Snapshot;
  /**
   * Reports only the changes that this snapshot contains, and then ends the loop. The token then continues after the
   * snapshot, which may be closed. It needs an earlier `after` or `resumeToken`.
   */
  until?: Snapshot;
  /** Continues an earlier watch of the same keys. It overrides `includeCurrent` and `after`. */
  resumeToken?: string;
  /**
   * Adds an event `progress` after each batch of changes, and at least every 10 s. Store `resumeToken` then, or that of
   * quiet keys becomes older than the history.
   */
  progress?: Progress;
  /** The watch fails after so many milliseconds without progress, which routers send within 10 s. Default: 60,000. */
  timeoutMs?: number;
  /** Ends the watch with an `AbortError`. */
  signal?: AbortSignal;
}

const snapshot = check.is('the result of `await db.snapshot(...)`', (value) => ArrayBuffer.isView(value?.token));

const WATCH = {
  ...{ prefix: check.converted, key: check.converted, includeCurrent: check.flag, resumeToken: check.string },
  ...{ progress: check.flag, timeoutMs: check.timeout, signal: check.signal },
  ...{ after: snapshot, until: snapshot },
};

/** Where a change comes from. */
export interface ChangeOrigin {
  /** The shard group. Only the changes of one group are in order. */
  group: number;
  /** The group's time of the change, in milliseconds since the Unix epoch. */
  timeMs: number;
  /** The id of the transaction that made the change. It is the same in all groups. A plain write has none. */
  transaction?: string;
  /** Whether this is the last change of its log entry that the watch reports. */
  endsEntry: boolean;
}

/** An event of a watch. The changes of each key arrive in order. */
export type WatchEvent<V = Buffer, Progress extends boolean = false> =
  | ({ kind: 'current'; group: number } & Row<V>)
  | ({ kind: 'put' } & Row<V> & ChangeOrigin)
  | ({ kind: 'deleted' | 'expired' } & KeyVersion & ChangeOrigin)
  | { kind: 'current_complete' }
  | (Progress extends true ? { kind: 'progress'; group?: number; timeMs?: number; stalenessUs?: number } : never);

function eventOf<V>(codec: Codec<V>, group: number, change: v1.Change): WatchEvent<V> {
  const { key, put, deleted, expired, endsEntry, transaction: id } = change;
  const transaction = id ? [id.begunAtMs, id.client, id.sequence].map((part) => bigintOf(part!)).join('-') : undefined;
  const origin = { group, timeMs: numberOf(change.timeMs), transaction, endsEntry };
  if (put) return Object.assign(new Row(codec, bufferOf(key), put), { kind: 'put' } as const, origin);
  const kind = deleted === null ? 'expired' : 'deleted';
  return Object.assign(new KeyVersion(bufferOf(key), bigintOf(deleted ?? expired!)), { kind } as const, origin);
}

function progressOf({ group, timeMs, stalenessUs }: v1.WatchResponse): WatchEvent<never, true> {
  return {
    kind: 'progress',
    group: numberOf(group) || undefined,
    timeMs: numberOf(timeMs) || undefined,
    stalenessUs: stalenessUs === null ? undefined : numberOf(stalenessUs),
  };
}

/**
 * The events of a watch. Leaving the loop closes it. The loop throws these errors:
 * - {@link InvalidError}. After the codes `COMPACTED` and `HISTORY_LOST`, start a new watch with `includeCurrent`.
 * - {@link DecodeError} if the codec rejects a value. `resumeToken` then lies before that value.
 * - {@link UnavailableError} after `timeoutMs` without progress, and {@link AbortError} after `signal`.
 */
export class Watch<V = Buffer, Progress extends boolean = false>
  implements AsyncIterable<WatchEvent<V, Progress>>, AsyncDisposable
{
  private readonly closing = new AbortController();
  private readonly signal: AbortSignal;
  /** The token is part of the request, so a new stream continues after the last event. */
  private readonly request: v1.IWatchRequest;
  private readonly responses: AsyncGenerator<v1.WatchResponse, void>;
  private readonly events: AsyncGenerator<WatchEvent<V, true>, void>;
  private first?: Promise<IteratorResult<v1.WatchResponse, void>>;

  /** @internal */
  constructor(
    { core, keyspace }: Requests,
    private readonly codec: Codec<V>,
    options: WatchOptions<Progress>,
    currentAfter?: Buffer,
  ) {
    check.checkOptions('watch', options, WATCH);
    if (options.key !== undefined && options.prefix !== undefined) throw invalid('watch either a key or a prefix');

    const key = options.key === undefined ? undefined : copyKey(options.key);
    const prefix = options.prefix === undefined ? undefined : copyKey(options.prefix);
    const { includeCurrent, resumeToken, timeoutMs = 60_000, signal } = options;
    const from = resumeToken ? decodeToken('watch token', resumeToken, v1.WatchToken) : undefined;
    // A session token can be decoded too, but its groups then have no position.
    if (from && Object.values(from.groups).some(({ position }) => !position)) {
      throw invalid('the text is not a watch token; nothing was sent; use the resumeToken of a watch');
    }
    const start = from ? { from } : { includeCurrent, currentAfter, afterSnapshot: options.after?.token };
    this.request = { keyspace, key, prefix, untilSnapshot: options.until?.token, ...start };

    this.signal = AbortSignal.any(signal ? [signal, this.closing.signal] : [this.closing.signal]);
    this.signal.addEventListener('abort', () => void this.responses.return());

    this.responses = this.receive(core, timeoutMs);
    this.events = this.run(includeCurrent, options.progress);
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

  [Symbol.asyncIterator](): AsyncIterator<WatchEvent<V, Progress>> {
    return this.events as AsyncIterator<WatchEvent<V, Progress>>;
  }

  /** Opens the stream once, for both `start` and the loop. */
  private firstResponse(): Promise<IteratorResult<v1.WatchResponse, void>> {
    this.first ??= this.responses.next();
    return this.first;
  }

  private async *receive(core: Core, timeoutMs: number): AsyncGenerator<v1.WatchResponse, void> {
    const retries = new Retries(new Deadline(timeoutMs, this.signal));
    for await (const response of core.stream(rpc.watch, this.request, retries)) {
      if (response.start)
        Object.assign(this.request, {
          from: response.start,
          includeCurrent: false,
          currentAfter: null,
          afterSnapshot: null,
        });
      const { leftMs } = retries.deadline;
      yield response;

      // Only the progress of a group shows that a resumed watch works. A slow reader is no failure.
      if (response.start) retries.deadline = new Deadline(leftMs, this.signal);
      else retries.restart(new Deadline(timeoutMs, this.signal));
    }
  }

  private async *run(awaitsCurrent = false, reportsProgress = false): AsyncGenerator<WatchEvent<V, true>, void> {
    try {
      for (let next = await this.firstResponse(); !next.done; next = await this.responses.next()) {
        const response = next.value;
        if (response.position) yield* this.eventsOf(response);

        if (awaitsCurrent && response.currentComplete && !this.signal.aborted) {
          awaitsCurrent = false;
          yield { kind: 'current_complete' };
        }
        if (reportsProgress && !this.signal.aborted) yield progressOf(response);
        if (response.ended && !this.signal.aborted) return;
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
      yield Object.assign(new Row(this.codec, bufferOf(key), value), {
        kind: 'current',
        group: numberOf(group),
      } as const);
    }

    for (const change of changes) {
      if (this.signal.aborted) return;
      const event = eventOf(this.codec, numberOf(group), change);
      // A message with current values advances the token only as a whole.
      if (!current.length) token.groups![id] = { ...position, position: change.position, part: change.ordinal + 1 };
      yield event;
    }
    token.groups![id] = position;
  }
}

/** An append adds so many bytes to its prefix. */
const SUFFIX_BYTES = 17;
const NO_FEED =
  'the prefix has keys of other feeds, which have no common order; follow the prefix of the appends, or watch';

/** Yields the rows of a feed after the key `last`. It decodes only these rows, so that no other value can fail it. */
export async function* follow<V>(requests: Requests, codec: Codec<V>, options: WatchOptions, last: Buffer) {
  const keyBytesMax = copyKey(options.prefix ?? '').length + SUFFIX_BYTES;
  for (;;) {
    try {
      for await (const event of new Watch(requests, bytes, { ...options, includeCurrent: true }, last)) {
        if (!('value' in event)) continue;
        if (event.key.length > keyBytesMax) throw invalid(NO_FEED);
        if (event.key.compare(last) <= 0) continue;
        last = copyKey(event.key);
        yield new Row(codec, event.key, event);
      }
    } catch (error) {
      if (!hasCode(error, 'COMPACTED')) throw error;
    }
  }
}

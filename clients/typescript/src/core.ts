// The state that all calls of a client share: routers, retries and the client id.

import { Connection, type Stream, type TlsOptions } from './connection.js';
import { backoffMs, Deadline, now } from './deadline.js';
import * as errors from './errors.js';
import { Pipeline } from './pipeline.js';
import type { Session } from './session.js';
import { type Method, numberOf, type Receipt, rpc, v1 } from './wire.js';

/** Age at which the client requests a new client id, and asks for the mode of a keyspace again. */
const CACHE_MS = 60_000;
/** The routers have already waited for replicas before they return these errors. */
const REPLICAS_MISSING = ['NOT_ENOUGH_REPLICAS', 'NO_MAJORITY', 'NO_QUORUM'];
/** Groups store these errors as the outcome of a request, so they also settle its earlier attempts. */
const SETTLING = ['ABORTED', 'NOT_INCREMENTED'];

/** Options of every call. */
export interface CallOptions {
  /** Time limit in milliseconds, including all retries. Default: that of the client. */
  timeoutMs?: number;
  /** Cancels the call. A write that was already sent fails with `UnknownOutcomeError`. */
  signal?: AbortSignal;
  /** Receives each receipt of the call. */
  onReceipt?: (receipt: Receipt) => void;
}

/** The connection to one router, with its two pipelines. */
export class Router extends Connection {
  readonly keys = new Pipeline(this, rpc.keyPipeline);
  readonly transactions = new Pipeline(this, rpc.transactionPipeline);
}

/** A response that is valid for 60 s. Concurrent calls share one request for it. */
export class Cached<T> {
  private request?: { at: number; promise: Promise<T>; value?: T };

  constructor(private readonly load: (deadline: Deadline) => Promise<T>) {}

  peek(): T | undefined {
    return this.request && now() - this.request.at < CACHE_MS ? this.request.value : undefined;
  }

  /** Returns a response that was requested at or after `since`. */
  async get(deadline: Deadline, since = now() - CACHE_MS): Promise<T> {
    while (this.request && this.request.at >= since) {
      try {
        return this.request.value ?? (await deadline.race(this.request.promise));
      } catch (error) {
        // The deadline of the call that sent the request does not limit this call.
        const isTransient = error instanceof errors.UnavailableError || error instanceof errors.AbortError;
        if (deadline.isOver || !isTransient) throw error;
      }
    }
    const request: typeof this.request = { at: now(), promise: this.load(deadline) };
    this.request = request;
    try {
      return (request.value = await request.promise);
    } catch (error) {
      if (this.request === request) this.request = undefined;
      throw error;
    }
  }

  /** Discards the response. With `value`, it keeps a newer response that has replaced that one. */
  discard(value?: T): void {
    if (!value || this.request?.value === value) this.request = undefined;
  }
}

/** A client id, and the sequence numbers that were issued under it. */
export class ClientId {
  private readonly receivedAt = now();
  private lastSequence = 0;
  /** All lower sequence numbers have finished. Groups forget their outcomes, and reject late attempts. */
  private lowWater = 1;
  private readonly finished = new Set<number>();

  constructor(private readonly issued: Pick<v1.OpenSessionResponse, 'client' | 'issuedAtMs'>) {}

  /** Returns the idempotency key of a new write. */
  begin() {
    const { client, issuedAtMs } = this.issued;
    return { client, sequence: ++this.lastSequence, issuedAtMs, lowWater: this.lowWater, tracked: true };
  }

  finish(sequence: number): void {
    if (sequence !== this.lowWater) return void this.finished.add(sequence);
    do this.lowWater++;
    while (this.finished.delete(this.lowWater));
  }

  transactionId(): v1.ITransactionId {
    const { client, sequence, issuedAtMs } = this.begin();
    this.finish(sequence);
    return { begunAtMs: numberOf(issuedAtMs) + Math.floor(now() - this.receivedAt), client, sequence };
  }
}

/** Marks a request as a write. Tells whether the client may send it again after an attempt with an unknown outcome. */
export type MayRepeat = () => Promise<boolean>;

/** The failed attempts of one request. After an attempt that may have been applied, later errors prove nothing. */
class Retries {
  private failures = 0;
  private isInDoubt = false;
  private previous?: errors.FulcrumError;

  constructor(
    private readonly core: Core,
    private readonly deadline: Deadline,
    private readonly mayRepeat?: MayRepeat,
  ) {}

  /** Waits until the next attempt is due, or throws the request's final error. */
  async after(error: unknown, router: Router): Promise<void> {
    if (!(error instanceof errors.FulcrumError)) throw this.isInDoubt ? this.final(error as Error) : error;
    const isLost = error.code === 'UNKNOWN';
    this.isInDoubt ||= isLost && this.mayRepeat !== undefined;
    if (error.code === 'HISTORY_LOST')
      this.core.sessions.forEach((session) => session.forget(numberOf(error.details!.group)));
    const isTransient = error instanceof errors.UnavailableError && !REPLICAS_MISSING.includes(error.code);
    if (!isLost && !isTransient) throw this.final(error);
    if (this.deadline.signal?.aborted) throw this.final(this.deadline.error());
    if (isLost || errors.hasCode(error, 'UNREACHABLE', 'STOPPED')) this.core.avoid(router);
    // The last attempt often just runs out of time, so the one before it tells more.
    if (this.deadline.isOver) throw this.final(this.previous ?? error);
    this.previous = error;
    await this.deadline.sleep(backoffMs(++this.failures));
    if (isLost && (await this.mayRepeat?.().catch(() => false)) === false) throw this.final(error);
    if (this.deadline.isOver) throw this.final(this.deadline.signal?.aborted ? this.deadline.error() : error);
  }

  private final(cause: Error): Error {
    if (this.isInDoubt && !SETTLING.includes((cause as errors.FulcrumError).code)) {
      const reason = cause.message.split(';')[0];
      const message = `the request may have been applied (${reason}); read its keys before you repeat it`;
      return new errors.UnknownOutcomeError(message, { cause });
    }
    return errors.hasCode(cause, 'UNKNOWN') ? errors.notSent(cause.message) : cause;
  }
}

export class Core {
  readonly clientId = new Cached(async (deadline) => new ClientId(await this.unary(rpc.openSession, {}, deadline)));
  /** The session of each keyspace, by name. A token then contains only the groups that its request can reach. */
  readonly sessions = new Map<string, Session>();
  readonly leases = new Set<{ release(): Promise<unknown> }>();
  private readonly routers: Router[];
  private current = 0;
  private isClosed = false;

  constructor(
    urls: URL[],
    private readonly timeoutMs: number,
    tls: TlsOptions | undefined,
    token: (() => string) | undefined,
  ) {
    this.routers = urls.map((url) => new Router(url, tls, token));
  }

  deadline(options?: CallOptions): Deadline {
    return new Deadline(options?.timeoutMs ?? this.timeoutMs, options?.signal);
  }

  /** Switches to the next router, unless another call has already done so. */
  avoid(router: Router): void {
    if (this.routers[this.current] === router) this.current = (this.current + 1) % this.routers.length;
  }

  /** Repeats `attempt` until it succeeds, fails for good, or the deadline passes. */
  async call<T>(attempt: (router: Router) => Promise<T>, deadline: Deadline, mayRepeat?: MayRepeat): Promise<T> {
    if (deadline.isOver) throw deadline.error();
    for (let retries: Retries | undefined; ;) {
      const router = this.routers[this.current]!;
      try {
        this.checkOpen();
        return await attempt(router);
      } catch (error) {
        retries ??= new Retries(this, deadline, mayRepeat);
        await retries.after(error, router);
      }
    }
  }

  unary<Q, R>(method: Method<Q, R>, request: NoInfer<Q>, deadline: Deadline, mayRepeat?: MayRepeat): Promise<R> {
    return this.call((router) => router.unary(method, request, deadline), deadline, mayRepeat);
  }

  /**
   * Yields the responses of a stream until the caller stops. Each response has its own deadline. If the stream breaks,
   * a new one starts with the current result of `request`. Routers receive the deadline only for 'reads'.
   */
  async *stream<Q, R>(method: Method<Q, R>, request: () => NoInfer<Q>, nextDeadline: () => Deadline, kind: StreamKind) {
    let router = this.routers[this.current]!;
    let stream: Stream<R> | undefined;
    const next = async (deadline: Deadline): Promise<R> => {
      if (deadline.isOver) throw deadline.error();
      for (const retries = new Retries(this, deadline, kind === 'writes' ? async () => true : undefined); ;) {
        try {
          this.checkOpen();
          if (!stream) router = this.routers[this.current]!;
          stream ??= await router.stream(method, request(), deadline, kind === 'reads');
          return await stream.next(deadline);
        } catch (error) {
          stream = undefined;
          await retries.after(error, router);
        }
      }
    };
    try {
      for (;;) yield await next(nextDeadline());
    } finally {
      stream?.cancel();
    }
  }

  async close(): Promise<void> {
    await Promise.all([...this.leases].map((lease) => lease.release()));
    this.isClosed = true;
    for (const router of this.routers) router.close();
  }

  private checkOpen(): void {
    if (this.isClosed) throw new errors.InvalidError('CLOSED', 'the client is closed; connect again');
  }
}

/** What a stream returns: pages that were read, pages that were written, or events without an end. */
type StreamKind = 'reads' | 'writes' | 'events';

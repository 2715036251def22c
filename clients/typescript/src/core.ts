// Retries and client ids. Every request goes through this module.

import type { ClientId } from './client-id.js';
import { backoffMs, Deadline } from './deadline.js';
import * as errors from './errors.js';
import { type History, stateAfter, stateAfterBatch } from './history.js';
import { toBinary } from './keys.js';
import type { MirrorCopy } from './mirror-copy.js';
import { type Router, type Routers, TIMEOUT_MARGIN_MS } from './routers.js';
import { afterPrefix, type Span } from './scanned.js';
import type { Session } from './session.js';
import { hasCode, type Method, notSent, numberOf, type Receipt, retired, rpc, type v1 } from './wire.js';

/** The routers have already waited for replicas before they return these errors. */
const FINAL_CODES = ['NOT_ENOUGH_REPLICAS', 'NO_MAJORITY', 'AWAITS_NODES', 'NO_QUORUM'];
/** Groups store these errors as the outcome of a request, so they also settle its earlier attempts. */
const OUTCOME_CODES = ['ABORTED', 'NOT_INCREMENTED'];
/** These errors reject an idempotency key. A write that is not in doubt can start again under a new client id. */
export const NEW_ID_CODES = ['OUTCOME_EXPIRED', 'IDEMPOTENCY_KEY_REUSED'];
/**
 * Routers report the progress of a watch within 10 s. Behind a proxy that answers pings, only this limit shows a frozen
 * router. It applies once until the next progress, so that a slow message still arrives.
 */
const WATCH_SILENCE_MS = 12_000;

/** Options of every call. */
export interface CallOptions {
  /** Time limit in milliseconds, including all retries. Default: that of the client. */
  timeoutMs?: number;
  /** Cancels the call. A write that was already sent fails with `UnknownOutcomeError`. */
  signal?: AbortSignal;
  /** Receives each receipt of the call. */
  onReceipt?: (receipt: Receipt) => void;
}

type Attempt<T> = (router: Router, history: v1.ICallHistory | undefined) => Promise<T>;

/** The failed attempts of one request. After an attempt that may have been applied, later errors prove nothing. */
export class Retries {
  isInDoubt = false;
  /** Whether an attempt has failed for another reason than the deadline. */
  hasFailedEarly = false;
  failures = 0;
  /** The router whose stream the next attempt continues. */
  router?: Router;
  /** Whether the request can time out at a healthy router, like the wait for a lock. */
  expectsTimeout = false;
  private hasReconnected = false;
  private first?: errors.FulcrumError;
  private previous?: errors.FulcrumError;
  private readonly mayRepeat?: () => boolean | Promise<boolean>;
  private readonly session?: Session;

  /**
   * A write has `mayRepeat`, which decides whether to send it again after an attempt with an unknown outcome. `session`
   * is the session whose token the request carries. A request has a `history` if routers count its call.
   */
  constructor(
    public deadline: Deadline,
    request?: { mayRepeat?: () => boolean | Promise<boolean>; session?: Session },
    readonly history?: History,
  ) {
    this.mayRepeat = request?.mayRepeat;
    this.session = request?.session;
  }

  /** The error that the attempts so far would end with. */
  get failure(): errors.FulcrumError | undefined {
    return this.previous && (this.final(this.previous) as errors.FulcrumError);
  }

  /** Begins the attempts for the next response of a stream. */
  restart(deadline: Deadline): void {
    this.deadline = deadline;
    this.isInDoubt = false;
    this.failures = 0;
    this.hasReconnected = false;
    this.first = undefined;
    this.previous = undefined;
  }

  /** Waits until the next attempt is due, or throws the request's final error. */
  async after(error: unknown): Promise<void> {
    if (hasCode(error, 'RECONNECT') && !this.hasReconnected && !this.deadline.isOver) {
      this.hasReconnected = true;
      return;
    }
    if (hasCode(error, 'HISTORY_LOST')) this.session?.forget(numberOf(error.details?.group ?? 0));

    this.hasFailedEarly ||= this.deadline.leftMs > TIMEOUT_MARGIN_MS;
    const isLost = hasCode(error, 'UNKNOWN');
    this.isInDoubt ||= isLost && this.mayRepeat !== undefined;
    const isTransient = error instanceof errors.UnavailableError && !FINAL_CODES.includes(error.code);
    if (!isLost && !isTransient) throw this.final(error as Error);

    // The last attempt often just runs out of time, so the one before it tells more.
    const isTimeout = this.deadline.isOver || error.code === 'DEADLINE_EXCEEDED';
    if (!isTimeout || !this.previous) this.previous = error;
    this.first ??= error;

    this.failures++;
    await this.deadline.sleep(backoffMs(this.failures));

    let isAllowed = true;
    if (isLost && this.mayRepeat && !this.deadline.isOver) isAllowed = await this.mayRepeat();
    if (this.deadline.signal?.aborted) throw this.final(this.deadline.error());
    if (this.deadline.isOver || !isAllowed) throw this.final(this.previous);
  }

  /** The error for the caller. It states what all attempts together may have applied, and their first failure. */
  final(cause: Error): Error {
    const reason = this.withFirstCause(errors.reasonOf(cause));
    if (this.isInDoubt && !OUTCOME_CODES.includes((cause as errors.FulcrumError).code)) {
      const message = `the request may have been applied (${reason}); check that before a retry`;
      return new errors.UnknownOutcomeError(message, { cause });
    }
    if (hasCode(cause, 'UNKNOWN')) return notSent(reason);
    if (!(cause instanceof errors.UnavailableError) || reason === errors.reasonOf(cause)) return cause;

    // Concurrent calls can share an error, so it is not modified.
    const message = reason + cause.message.slice(errors.reasonOf(cause).length);
    return new errors.UnavailableError(cause.code, message, { cause: this.first });
  }

  private withFirstCause(reason: string): string {
    const first = this.first && errors.reasonOf(this.first);
    return first && !reason.includes(first) ? `${reason}, after: ${first}` : reason;
  }
}

/** A request for which several calls wait. It ends with the last one, so that it does not keep the process alive. */
class SharedRequest<T> {
  private readonly ending = new AbortController();
  private readonly retries: Retries;
  private readonly result: Promise<T>;
  private waiters = 0;

  constructor(load: (retries: Retries) => Promise<T>, timeoutMs: number) {
    this.retries = new Retries(new Deadline(timeoutMs, this.ending.signal));
    this.result = load(this.retries).finally(() => this.ending.abort());
  }

  get isRunning(): boolean {
    return !this.ending.signal.aborted;
  }

  async wait(deadline: Deadline): Promise<T> {
    const error = () => (deadline.signal?.aborted ? undefined : this.retries.failure) ?? deadline.error();
    this.waiters++;
    try {
      return await deadline.race(this.result, error);
    } finally {
      this.waiters--;
      if (this.waiters === 0) this.ending.abort();
    }
  }
}

/** Sends each request to the current router, and retries it. */
export class Core {
  /** The leases that may have keys, and those of snapshots. */
  readonly leases = new Set<{ release(): Promise<unknown> }>();
  readonly mirrors = new Set<MirrorCopy>();
  private readonly renewId = this.shared((retries) => this.takeClientId(retries));
  private isClosed = false;

  constructor(
    private readonly routers: Routers,
    readonly timeoutMs: number,
  ) {}

  deadline(options?: CallOptions): Deadline {
    return new Deadline(options?.timeoutMs ?? this.timeoutMs, options?.signal);
  }

  /**
   * Tells the mirrors about writes. Call it when a request has ended, and before the caller continues. Omit the writes
   * that certainly were not applied, or their keys would fail during an outage. A renewal never reaches a mirror.
   * An append stands for its whole prefix, so pass its key instead if that is known.
   */
  noteWrites(keyspace: string, writes: v1.IWrite[]): void {
    for (const mirror of this.mirrors) {
      if (mirror.settings.keyspace !== keyspace) continue;
      for (const { key, renew, append } of writes) {
        if (append) mirror.noteRangeWrite([toBinary(key!), afterPrefix(toBinary(key!))]);
        else if (!renew) mirror.noteWrite(key!);
      }
    }
  }

  /** Like `noteWrites`, for a range or the whole keyspace. */
  noteRangeWrite(keyspace: string, span?: Span): void {
    for (const mirror of this.mirrors) if (mirror.settings.keyspace === keyspace) mirror.noteRangeWrite(span);
  }

  /** Returns a function whose concurrent calls share one request. A call with a short deadline does not end it. */
  shared<T>(load: (retries: Retries) => Promise<T>): (deadline: Deadline) => Promise<T> {
    let current: SharedRequest<T> | undefined;
    return (deadline) => {
      if (!current?.isRunning) current = new SharedRequest(load, Math.max(deadline.leftMs, this.timeoutMs));
      return current.wait(deadline);
    };
  }

  /** Returns the id for a new call. */
  clientId(deadline: Deadline): ClientId | Promise<ClientId> {
    const id = this.routers.use().usableId;
    return id?.isFresh ? id : this.renewId(deadline);
  }

  takeClientId(retries: Retries): Promise<ClientId> {
    return this.call((router) => router.fetchId(retries.deadline), retries);
  }

  /** Repeats `attempt` until it succeeds, fails for good, or the deadline passes. */
  async call<T>(attempt: Attempt<T>, retries: Retries, stateOf?: (result: T) => v1.CallHistory.State): Promise<T> {
    if (retries.deadline.isOver) throw retries.deadline.error();

    for (;;) {
      const router = (retries.router ?? this.routers.use()).hold();
      const sent = retries.history?.beginRequest();
      try {
        if (this.isClosed) throw new errors.InvalidError('CLOSED', 'the client is closed; connect again');
        const result = await attempt(router, sent);
        retries.history?.endRequest(sent, stateOf?.(result));
        return result;
      } catch (error) {
        retries.history?.endRequest(sent, stateAfter(error instanceof errors.FulcrumError ? error.details : undefined));
        if (error instanceof errors.FulcrumError) this.observe(error.code, router, retries);
        await retries.after(error);
      } finally {
        router.release();
      }
    }
  }

  /** Like `call`, for an operation of `Kv.Pipeline`. The response to a batch reports its failures per item. */
  callKeys(request: v1.IPipelineOp, retries: Retries): Promise<v1.PipelineAnswer> {
    const { deadline } = retries;
    if (!request.batchGet && !request.batchWrite) {
      return this.call((router, history) => router.keys.send(request, deadline, history), retries);
    }

    const attempt: Attempt<v1.PipelineAnswer> = async (router, history) => {
      const answer = await router.keys.send(request, deadline, history);
      for (const { error } of (answer.batchGet ?? answer.batchWrite)!.items) {
        if (error) this.observe(error.code, router, retries);
      }
      return answer;
    };
    return this.call(attempt, retries, stateAfterBatch);
  }

  /** Stops using the router or the client id that caused an error. */
  private observe(code: string, router: Router, { deadline, expectsTimeout }: Retries): void {
    if (NEW_ID_CODES.includes(code)) router.forgetId();
    if (expectsTimeout && code === 'UNKNOWN' && deadline.leftMs <= TIMEOUT_MARGIN_MS) return;
    this.routers.leaveIfAtFault(router, code, deadline);
  }

  async unary<Q, R>(method: Method<Q, R>, request: NoInfer<Q>, retries: Retries): Promise<R> {
    const responses = this.stream(method, request, retries);
    const first = await responses.next().finally(() => responses.return());
    return first.value as R;
  }

  /**
   * Yields responses until the caller stops. After a failure, it sends `request` again. The caller keeps the position
   * in `request` up to date, and restarts `retries` after each progress.
   */
  async *stream<Q, R>(method: Method<Q, R>, request: NoInfer<Q>, retries: Retries): AsyncGenerator<R, void> {
    let responses: AsyncGenerator<R, void> | undefined;
    const limit = { deadline: retries.deadline };
    const end = async () => {
      await responses?.return();
      responses = undefined;
      retries.router?.release();
      retries.router = undefined;
    };

    const attempt: Attempt<R> = async (router, history) => {
      // Routers count only the first response of a stream.
      if (responses) retries.history?.endRequest(history);
      const isRunningWatch = responses && method.path === rpc.watch.path;
      const { deadline, failures } = retries;
      const limitsSilence = isRunningWatch && failures === 0 && deadline.leftMs > WATCH_SILENCE_MS;
      limit.deadline = limitsSilence ? new Deadline(WATCH_SILENCE_MS, deadline.signal) : deadline;

      retries.router ??= router.hold();
      responses ??= router.responses(method, request, limit, history);
      try {
        if (isRunningWatch && this.routers.hasReturnedFrom(router)) throw retired();
        return (await responses.next()).value as R;
      } catch (error) {
        // The next attempt opens a new stream.
        await end();
        throw error;
      }
    };

    try {
      for (;;) yield await this.call(attempt, retries);
    } finally {
      await end();
    }
  }

  async close(): Promise<void> {
    for (const mirror of this.mirrors) mirror.close();
    await Promise.all([...this.leases].map((lease) => lease.release()));
    this.isClosed = true;
    this.routers.close();
  }
}

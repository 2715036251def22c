// The state that all calls of a client share: routers, retries and the client id.

import { Connection } from './connection.js';
import { backoffMs, Deadline, now } from './deadline.js';
import * as errors from './errors.js';
import { type History, stateAfter, stateAfterBatch } from './history.js';
import { Pipeline } from './pipeline.js';
import { ClientId, type Session } from './session.js';
import { hasCode, type Method, notSent, numberOf, type Receipt, rpc, type v1 } from './wire.js';

/** The routers have already waited for replicas before they return these errors. */
const FINAL_CODES = ['NOT_ENOUGH_REPLICAS', 'NO_MAJORITY', 'AWAITS_NODES', 'NO_QUORUM'];
/** Groups store these errors as the outcome of a request, so they also settle its earlier attempts. */
const OUTCOME_CODES = ['ABORTED', 'NOT_INCREMENTED'];
/** The router is silent, is stopping, or gets no response from the nodes. */
const ROUTER_FAILURE_CODES = ['UNKNOWN', 'UNREACHABLE', 'STOPPED'];
/** The group is unavailable, at least on this router's side of a partition. */
const GROUP_UNAVAILABLE_CODES = [
  'DEADLINE_EXCEEDED',
  'WRONG_GROUP',
  'NOT_PRIMARY',
  'CANNOT_SERVE',
  'NOT_READY',
  'FENCED',
  'NOT_ENOUGH_REPLICAS',
  'NO_MAJORITY',
  'AWAITS_NODES',
  'NO_QUORUM',
];
/**
 * A timeout counts against a router only if its deadline was at least this long after the last switch. A retry in the
 * last moments of a call would otherwise lead back to the faulty router.
 */
const TRIAL_MS = 250;
/** An error this close to the deadline is a timeout. Routers reserve that time for their response. */
const TIMEOUT_MARGIN_MS = 50;
/** For this long after a router has failed, the errors of an unavailable group do not lead to it. */
const AVOID_MS = 30_000;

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
  failedAt = -Infinity;
}

type Attempt<T> = (router: Router, history: v1.ICallHistory | undefined) => Promise<T>;

/** The failed attempts of one request. After an attempt that may have been applied, later errors prove nothing. */
export class Retries {
  isInDoubt = false;
  /** Whether an attempt has failed for another reason than the deadline. */
  hasFailedEarly = false;
  private failures = 0;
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
    this.first = undefined;
    this.previous = undefined;
  }

  /** Waits until the next attempt is due, or throws the request's final error. */
  async after(error: unknown): Promise<void> {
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
  private id?: ClientId;
  private readonly renewId = this.shared((retries) => this.takeClientId(retries));
  private isClosed = false;
  private switchedAt = -Infinity;

  /** The client uses the first router until it fails. */
  constructor(
    private readonly routers: Router[],
    private readonly timeoutMs: number,
  ) {}

  deadline(options?: CallOptions): Deadline {
    return new Deadline(options?.timeoutMs ?? this.timeoutMs, options?.signal);
  }

  /** Returns a function whose concurrent calls share one request. A call with a short deadline does not end it. */
  shared<T>(load: (retries: Retries) => Promise<T>): (deadline: Deadline) => Promise<T> {
    let current: SharedRequest<T> | undefined;
    return (deadline) => {
      if (!current?.isRunning) current = new SharedRequest(load, Math.max(deadline.leftMs, this.timeoutMs));
      return current.wait(deadline);
    };
  }

  clientId(deadline: Deadline): ClientId | Promise<ClientId> {
    return this.id?.isFresh ? this.id : this.renewId(deadline);
  }

  async takeClientId(retries: Retries): Promise<ClientId> {
    const issued = await this.unary(rpc.openSession, {}, retries);
    this.id = new ClientId(issued);
    return this.id;
  }

  /** Repeats `attempt` until it succeeds, fails for good, or the deadline passes. */
  async call<T>(attempt: Attempt<T>, retries: Retries, stateOf?: (result: T) => v1.CallHistory.State): Promise<T> {
    if (retries.deadline.isOver) throw retries.deadline.error();

    for (;;) {
      const router = this.routers[0]!;
      const sent = retries.history?.beginRequest();
      try {
        if (this.isClosed) throw new errors.InvalidError('CLOSED', 'the client is closed; connect again');
        const result = await attempt(router, sent);
        retries.history?.endRequest(sent, stateOf?.(result));
        return result;
      } catch (error) {
        retries.history?.endRequest(sent, stateAfter(error instanceof errors.FulcrumError ? error.details : undefined));
        this.observeError(error, router, retries.deadline);
        await retries.after(error);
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
        if (error) this.switchIfAtFault(router, error.code, deadline);
      }
      return answer;
    };
    return this.call(attempt, retries, stateAfterBatch);
  }

  private switchIfAtFault(router: Router, code: string, deadline: Deadline): void {
    const lackedTime = deadline.leftMs <= TIMEOUT_MARGIN_MS && deadline.at < this.switchedAt + TRIAL_MS;
    // A concurrent call may have switched already.
    if (lackedTime || deadline.signal?.aborted || this.routers[0] !== router) return;

    if (ROUTER_FAILURE_CODES.includes(code)) {
      router.failedAt = now();
      this.advance(1);
    } else if (GROUP_UNAVAILABLE_CODES.includes(code)) {
      const steps = this.routers.findIndex((other) => other !== router && now() >= other.failedAt + AVOID_MS);
      if (steps > 0) this.advance(steps);
    }
  }

  private advance(steps: number): void {
    this.routers.push(...this.routers.splice(0, steps));
    this.switchedAt = now();
  }

  /** Stops using the router or the client id that caused an error. */
  private observeError(error: unknown, router: Router, deadline: Deadline): void {
    if (error instanceof errors.FulcrumError) this.switchIfAtFault(router, error.code, deadline);
    if (hasCode(error, 'OUTCOME_EXPIRED')) this.id = undefined;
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
    const attempt: Attempt<R> = async (router, history) => {
      // Routers count only the first response of a stream.
      if (responses) retries.history?.endRequest(history);
      const current = responses ?? router.responses(method, request, retries, history);
      // If the read fails, the next attempt opens a new stream.
      responses = undefined;
      const { value } = await current.next();
      responses = current;
      return value as R;
    };

    try {
      for (;;) yield await this.call(attempt, retries);
    } finally {
      await responses?.return();
    }
  }

  async close(): Promise<void> {
    await Promise.all([...this.leases].map((lease) => lease.release()));
    this.isClosed = true;
    for (const router of this.routers) router.close();
  }
}

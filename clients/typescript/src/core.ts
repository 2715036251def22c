// The state that all calls of a client share: routers, retries and the client id.

import { Connection } from './connection.js';
import { backoffMs, Deadline } from './deadline.js';
import * as errors from './errors.js';
import { Pipeline } from './pipeline.js';
import { ClientId, type Session } from './session.js';
import { hasCode, type Method, notSent, numberOf, type Receipt, rpc } from './wire.js';

/** The routers have already waited for replicas before they return these errors. */
const FINAL_CODES = ['NOT_ENOUGH_REPLICAS', 'NO_MAJORITY', 'NO_QUORUM'];
/** Groups store these errors as the outcome of a request, so they also settle its earlier attempts. */
const OUTCOME_CODES = ['ABORTED', 'NOT_INCREMENTED'];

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

/** The failed attempts of one request. After an attempt that may have been applied, later errors prove nothing. */
export class Retries {
  isInDoubt = false;
  private failures = 0;
  private previous?: errors.FulcrumError;

  /** A write has `mayRepeat`, which decides whether to send it again after an attempt with an unknown outcome. */
  constructor(
    public deadline: Deadline,
    private readonly mayRepeat?: () => boolean | Promise<boolean>,
  ) {}

  /** Begins the attempts for the next response of a stream. */
  restart(deadline: Deadline): void {
    this.deadline = deadline;
    this.isInDoubt = false;
    this.failures = 0;
    this.previous = undefined;
  }

  /** Waits until the next attempt is due, or throws the request's final error. */
  async after(error: unknown): Promise<void> {
    const isLost = hasCode(error, 'UNKNOWN');
    this.isInDoubt ||= isLost && this.mayRepeat !== undefined;
    const isTransient = error instanceof errors.UnavailableError && !FINAL_CODES.includes(error.code);
    if (!isLost && !isTransient) throw this.final(error as Error);

    // The last attempt often just runs out of time, so the one before it tells more.
    const isTimeout = this.deadline.isOver || error.code === 'DEADLINE_EXCEEDED';
    if (!isTimeout || !this.previous) this.previous = error;

    this.failures++;
    await this.deadline.sleep(backoffMs(this.failures));

    let isAllowed = true;
    if (isLost && this.mayRepeat && !this.deadline.isOver) isAllowed = await this.mayRepeat();
    if (this.deadline.signal?.aborted) throw this.final(this.deadline.error());
    if (this.deadline.isOver || !isAllowed) throw this.final(this.previous);
  }

  /** The error for the caller. It states what all attempts together may have applied. */
  final(cause: Error): Error {
    if (this.isInDoubt && !OUTCOME_CODES.includes((cause as errors.FulcrumError).code)) {
      const message = `the request may have been applied (${cause.message.split(';')[0]}); check that before a retry`;
      return new errors.UnknownOutcomeError(message, { cause });
    }
    return hasCode(cause, 'UNKNOWN') ? notSent(cause.message) : cause;
  }
}

/** Sends each request to the current router, and retries it. */
export class Core {
  /** The session of each keyspace, by name. A token then contains only the groups that its request can reach. */
  readonly sessions = new Map<string, Session>();
  readonly leases = new Set<{ release(): Promise<unknown> }>();
  private id?: ClientId;
  private readonly renewId = this.shared((deadline) => this.takeClientId(deadline));
  private isClosed = false;

  /** The client uses the first router until it fails. */
  constructor(
    private readonly routers: Router[],
    private readonly timeoutMs: number,
  ) {}

  deadline(options?: CallOptions): Deadline {
    return new Deadline(options?.timeoutMs ?? this.timeoutMs, options?.signal);
  }

  /** Returns a function whose concurrent calls share one request. A call with a short deadline does not end it. */
  shared<T>(load: (deadline: Deadline) => Promise<T>): (deadline: Deadline) => Promise<T> {
    let request: Promise<T> | undefined;
    return (deadline) => {
      request ??= load(new Deadline(Math.max(deadline.leftMs, this.timeoutMs))).finally(() => (request = undefined));
      return deadline.race(request);
    };
  }

  clientId(deadline: Deadline): ClientId | Promise<ClientId> {
    return this.id?.isFresh ? this.id : this.renewId(deadline);
  }

  async takeClientId(deadline: Deadline): Promise<ClientId> {
    const issued = await this.unary(rpc.openSession, {}, new Retries(deadline));
    this.id = new ClientId(issued);
    return this.id;
  }

  /** Repeats `attempt` until it succeeds, fails for good, or the deadline passes. */
  async call<T>(attempt: (router: Router) => Promise<T>, retries: Retries): Promise<T> {
    if (retries.deadline.isOver) throw retries.deadline.error();

    for (;;) {
      const router = this.routers[0]!;
      try {
        if (this.isClosed) throw new errors.InvalidError('CLOSED', 'the client is closed; connect again');
        return await attempt(router);
      } catch (error) {
        this.observeError(error, router, retries.deadline);
        await retries.after(error);
      }
    }
  }

  /** Stops using the router, the session position or the client id that caused an error. */
  private observeError(error: unknown, router: Router, deadline: Deadline): void {
    if (hasCode(error, 'UNKNOWN', 'UNREACHABLE', 'STOPPED') && !deadline.signal?.aborted) {
      // A concurrent call may have changed the router already.
      if (this.routers[0] === router) this.routers.push(this.routers.shift()!);
    } else if (hasCode(error, 'HISTORY_LOST')) {
      for (const session of this.sessions.values()) session.forget(numberOf(error.details!.group));
    } else if (hasCode(error, 'OUTCOME_EXPIRED')) {
      this.id = undefined;
    }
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
    const attempt = async (router: Router) => {
      const current = responses ?? router.responses(method, request, retries);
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

// The connections to one router. There is one, unless a proxy limits its streams.
//
// An attempt fails with `notSent` if the router has certainly not received it. It fails with `UnknownOutcomeError` if
// its response was lost.

import type { OutgoingHttpHeaders } from 'node:http2';
import { Call, PREFIX_BYTES } from './call.js';
import type { Credentials } from './credentials.js';
import { type Deadline, now } from './deadline.js';
import { type FulcrumError, UnavailableError, UnknownOutcomeError } from './errors.js';
import { dial, type Link } from './link.js';
import { traceparent } from './trace.js';
import { hasCode, invalid, type Method, notSent, v1 } from './wire.js';

/** Routers reject requests with more than 8 MiB of keys and values. A message above 16 MiB would end a pipeline. */
const REQUEST_MAX_BYTES = 12 << 20;
/** Failures cause at most one new connection in this time. */
export const CONNECT_EVERY_MS = 1000;
const CLOSED = 'the client is closed';

/** Routers accept deadlines up to 60 s. The value 0 would select their default. */
export const wireTimeoutMs = (leftMs: number) => Math.min(Math.max(Math.ceil(leftMs), 1), 60_000);

export function encode<Request>(method: Method<Request, unknown>, request: Request): Buffer {
  const bytes = method.encode(request);
  if (bytes.length > REQUEST_MAX_BYTES) throw invalid('the request exceeds 12 MiB; it was not sent; split it');
  return bytes;
}

export class Connection {
  connectedAt = -Infinity;
  protected links: Link[] = [];
  private failedDial?: { begunAt: number; error: unknown };
  private dialing?: Promise<void>;
  private isClosed = false;

  constructor(
    private readonly url: URL,
    private readonly credentials: Credentials,
  ) {}

  /** Whether `start` can be called. */
  get isReady(): boolean {
    return this.links.some((link) => link.hasRoom);
  }

  get isConnected(): boolean {
    return this.links.some((link) => !link.isDestroyed);
  }

  get acceptsCalls(): boolean {
    return this.links.some((link) => link.acceptsCalls);
  }

  /** Adds a connection. Concurrent callers share it, and can use up its streams. */
  connect(): Promise<void> {
    const begunAt = now();
    if (this.failedDial && begunAt < this.failedDial.begunAt + CONNECT_EVERY_MS) {
      return Promise.reject(this.failedDial.error);
    }

    const remember = (error: unknown) => {
      this.failedDial = { begunAt, error };
      throw error;
    };
    this.dialing ??= this.addLink()
      .catch(remember)
      .finally(() => (this.dialing = undefined));
    return this.dialing;
  }

  start(path: string, headers: OutgoingHttpHeaders = {}): Call {
    const link = this.links.find((each) => each.hasRoom);
    if (!link) throw notSent(`${this.url.host} accepts no further stream`);
    return new Call(link, this.url.host, { ':path': path, ...headers }, this.credentials.token?.());
  }

  /** Starts a call with one request. Its declared size lets a proxy reject it before the router has seen any of it. */
  startWith(path: string, request: Uint8Array, headers?: OutgoingHttpHeaders): Call {
    const call = this.start(path, { 'content-length': PREFIX_BYTES + request.length, ...headers });
    call.write(request, { isLast: true });
    return call;
  }

  /** Yields the responses of a call. Each must arrive before the current deadline in `limit`. */
  async *responses<Q, R>(
    method: Method<Q, R>,
    request: Q,
    limit: { deadline: Deadline },
    history?: v1.ICallHistory,
  ): AsyncGenerator<R, void> {
    const bytes = encode(method, request);
    while (!this.isReady) await limit.deadline.race(this.connect(), () => this.notConnected(limit.deadline));

    const timeout = method.isEndless ? undefined : `${wireTimeoutMs(limit.deadline.leftMs)}m`;
    const call = this.startWith(method.path, bytes, {
      'grpc-timeout': timeout,
      traceparent: traceparent(),
      'fulcrum-call-bin': history && Buffer.from(v1.CallHistory.encode(history).finish()).toString('base64'),
    });
    const responses = call.responses(method.decode);

    try {
      for (;;) yield (await limit.deadline.race(responses.next(), () => this.noResponse())).value;
    } catch (error) {
      throw this.allowNewToken(error as FulcrumError, call);
    } finally {
      call.cancel();
    }
  }

  hasOldToken(call: Call): boolean {
    return call.token !== this.credentials.token?.();
  }

  /** Makes the rejection of a token transient if the token has been replaced since. */
  allowNewToken(error: FulcrumError, call: Call): FulcrumError {
    if (!hasCode(error, 'UNAUTHENTICATED') || !this.hasOldToken(call)) return error;
    return new UnavailableError('UNAUTHENTICATED', error.message);
  }

  noResponse(): FulcrumError {
    return new UnknownOutcomeError(`${this.url.host}: no response before the deadline`);
  }

  notConnected(deadline: Deadline): FulcrumError {
    return deadline.signal?.aborted ? deadline.error() : notSent(`${this.url.host}: no connection before the deadline`);
  }

  close(): void {
    this.isClosed = true;
    for (const link of this.links) link.destroy(CLOSED);
  }

  private async addLink(): Promise<void> {
    if (this.isClosed) throw notSent(CLOSED);
    const link = await dial(this.url, this.credentials);
    this.connectedAt = now();
    this.links = [...this.links.filter((each) => !each.isDestroyed), link];

    if (this.isClosed) link.destroy(CLOSED);
    if (link.hasRoom) return;
    link.destroy('it accepts no streams');
    throw notSent(`${this.url.host}: ${link.failure}`);
  }
}

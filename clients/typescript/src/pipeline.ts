// Sends concurrent calls on one stream. The calls of one iteration of the event loop share a message.

import type { ClientDuplexStream, StatusObject } from '@grpc/grpc-js';
import protobuf from 'protobufjs/minimal.js';
import { type Connection, encode, errorOfStatus, noResponse, wireTimeoutMs } from './connection.js';
import { type Deadline, now, onAbort } from './deadline.js';
import { InvalidError, UnknownOutcomeError } from './errors.js';
import { errorOf, type Method, notSent, numberOf, type v1 } from './wire.js';

const MESSAGE_CALLS = 1024;
/** A message takes no further call above this size. Its batches then fit the router's limit for decoded lists. */
const MESSAGE_BYTES = 256 << 10;
/** Interval between checks of the deadlines. A timer for each call would cost more than the call. */
const SWEEP_MS = 100;
/** Tag of the list of calls in a request message. */
const CALLS_TAG = 10;

type AnyRequest = Pick<v1.IPipelineOp, 'id' | 'deadlineMs'>;

interface PendingCall<Request, Answer> {
  request: Request;
  deadline: Deadline;
  resolve(answer: Answer): void;
  reject(error: unknown): void;
  stopListening: (() => void) | undefined;
}

/** `Kv.Pipeline` or `Transactions.Pipeline` at one router. */
export class Pipeline<Request extends AnyRequest, Answer extends Pick<v1.PipelineAnswer, 'id' | 'error'>> {
  /** Calls by id. They stay unencoded until the stream has room. */
  private readonly waiting = new Map<number, PendingCall<Request, Answer>>();
  private readonly inFlight = new Map<number, PendingCall<Request, Answer>>();
  private lastId = 0;
  private stream?: ClientDuplexStream<Buffer, { answers: Answer[] }>;
  private isOpening = false;
  private sweeper?: NodeJS.Timeout;

  constructor(
    private readonly connection: Connection,
    private readonly method: Method<Request, { answers: Answer[] }>,
  ) {}

  /** Makes one attempt of a call. */
  send(request: Request, deadline: Deadline): Promise<Answer> {
    return new Promise((resolve, reject) => {
      const id = ++this.lastId;
      const stopListening = deadline.signal && onAbort(deadline.signal, () => this.expire(id));
      this.waiting.set(id, { request, deadline, resolve, reject, stopListening });

      this.sweeper ??= setInterval(() => this.sweep(), SWEEP_MS);
      if (!this.stream && !this.isOpening) void this.open();
      if (this.waiting.size === 1) setImmediate(() => this.flush());
    });
  }

  private async open(): Promise<void> {
    this.isOpening = true;
    try {
      await this.connection.connect();
      const stream = this.connection.start(this.method, {});
      this.stream = stream;

      let isAccepted = false;
      stream.on('metadata', () => (isAccepted = true));
      stream.on('drain', () => this.flush());
      stream.on('data', ({ answers }) => this.deliver(answers));
      stream.on('status', (status) => {
        if (this.stream === stream) this.onStreamEnd(status, isAccepted);
      });

      this.sweeper ??= setInterval(() => this.sweep(), SWEEP_MS);
      this.flush();
    } catch (error) {
      this.rejectAll(this.waiting, error);
    }
    this.isOpening = false;
  }

  private deliver(answers: Answer[]): void {
    for (const answer of answers) {
      const call = this.take(numberOf(answer.id));
      if (answer.error) call?.reject(errorOf(answer.error));
      else call?.resolve(answer);
    }
  }

  /** The status of a stream does not show which calls the router executed, unless the router rejected the stream. */
  private onStreamEnd(status: StatusObject, wasAccepted: boolean): void {
    const error = errorOfStatus(status);
    const isRejected = !wasAccepted && error instanceof InvalidError;

    this.stream = undefined;
    this.rejectAll(this.inFlight, isRejected ? error : new UnknownOutcomeError(error.message));
    this.rejectAll(this.waiting, isRejected ? error : notSent(error.message));
  }

  private flush(): void {
    while (this.waiting.size > 0 && this.stream?.writableNeedDrain === false) {
      this.stream.write(this.takeMessage());
    }
  }

  /** Encodes waiting calls one by one, so that an oversized call fails alone. */
  private takeMessage(): Buffer {
    const writer = protobuf.Writer.create();
    const time = now();
    let count = 0;
    let bytes = 0;

    for (const [id, call] of this.waiting) {
      call.request.id = id;
      call.request.deadlineMs = wireTimeoutMs(call.deadline.at - time);

      try {
        if (call.deadline.at <= time) throw call.deadline.error();
        const encoded = encode(this.method, call.request);
        writer.uint32(CALLS_TAG).bytes(encoded);
        bytes += encoded.length;
        this.waiting.delete(id);
        this.inFlight.set(id, call);
      } catch (error) {
        this.take(id)?.reject(error);
      }

      count++;
      if (count === MESSAGE_CALLS || bytes >= MESSAGE_BYTES) break;
    }
    return writer.finish() as Buffer;
  }

  private take(id: number): PendingCall<Request, Answer> | undefined {
    const call = this.inFlight.get(id) ?? this.waiting.get(id);
    if (!this.inFlight.delete(id)) this.waiting.delete(id);
    call?.stopListening?.();
    return call;
  }

  private rejectAll(calls: Map<number, unknown>, error: unknown): void {
    for (const id of calls.keys()) this.take(id)?.reject(error);
  }

  private expire(id: number): void {
    const wasSent = this.inFlight.has(id);
    const call = this.take(id);
    call?.reject(wasSent ? noResponse() : call.deadline.error());
  }

  /** Fails the calls whose deadline has passed. Closes an idle stream, because it would keep the process alive. */
  private sweep(): void {
    const time = now();
    for (const [id, call] of [...this.inFlight, ...this.waiting]) {
      if (call.deadline.at <= time) this.expire(id);
    }
    if (this.inFlight.size + this.waiting.size > 0) return;

    clearInterval(this.sweeper);
    this.stream?.cancel();
    this.sweeper = undefined;
    this.stream = undefined;
  }
}

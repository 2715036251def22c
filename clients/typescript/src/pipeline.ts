// Sends concurrent calls on one stream. The calls of one iteration of the event loop share a message.
//
// A proxy limits the bytes of all requests of a stream. The pipeline therefore continues on a new stream before that
// limit, and closes the old one after its last response.

import { clearInterval, setImmediate, setInterval } from 'node:timers';
import protobuf from 'protobufjs/minimal.js';
import { type Call, PREFIX_BYTES } from './call.js';
import { type Connection, encode, wireTimeoutMs } from './connection.js';
import { type Deadline, now, onAbort } from './deadline.js';
import { type FulcrumError, UnknownOutcomeError } from './errors.js';
import { traceBytes } from './trace.js';
import { errorOf, type Method, numberOf, type v1 } from './wire.js';

const MESSAGE_CALLS = 1024;
/** A message takes no further call above this size. Its batches then fit the router's limit for decoded lists. */
const MESSAGE_BYTES = 256 << 10;
/** The default of `client_max_body_size` in nginx. A larger call gets a stream of its own. */
const STREAM_BYTES = 1 << 20;
/** A router slows a client down by not reading a stream. Without this limit, new streams would evade that. */
const MAX_STREAMS = 16;
/** Interval between checks of the deadlines. A timer for each call would cost more than the call. */
const SWEEP_MS = 100;
const TOKEN_CHECK_MS = 1000;
/** After these errors, all further calls of the stream would fail too. */
const STREAM_CODES = ['UNAUTHENTICATED', 'RECONNECT'];
/** Tag of the list of calls in a request message. With the length of a call, it takes at most 5 bytes. */
const CALLS_TAG = 10;
const CALL_OVERHEAD_BYTES = 5;

type AnyRequest = Pick<v1.IPipelineOp, 'id' | 'deadlineMs' | 'trace' | 'history'>;

interface Stream {
  call: Call;
  /** The number of calls that wait for a response on this stream. */
  inFlight: number;
}

interface PendingCall<Request, Answer> {
  request: Request;
  deadline: Deadline;
  resolve(answer: Answer): void;
  reject(error: unknown): void;
  stopListening: (() => void) | undefined;
  stream: Stream | undefined;
}

/** `Kv.Pipeline` or `Transactions.Pipeline` at one router. */
export class Pipeline<Request extends AnyRequest, Answer extends Pick<v1.PipelineAnswer, 'id' | 'error'>> {
  /** Calls by id. They stay unencoded until the stream has room. */
  private readonly waiting = new Map<number, PendingCall<Request, Answer>>();
  private readonly inFlight = new Map<number, PendingCall<Request, Answer>>();
  private lastId = 0;
  private readonly streams = new Set<Stream>();
  /** The stream that takes new calls. */
  private current?: Stream;
  private isConnecting = false;
  private sweeper?: NodeJS.Timeout;
  private tokenCheckedAt = 0;

  constructor(
    private readonly connection: Connection,
    private readonly method: Method<Request, { answers: Answer[] }>,
  ) {}

  /** Makes one attempt of a call. */
  send(request: Request, deadline: Deadline, history?: v1.ICallHistory): Promise<Answer> {
    const trace = traceBytes();
    if (trace) request.trace = trace;
    if (history) request.history = history;

    return new Promise((resolve, reject) => {
      const id = ++this.lastId;
      const stopListening = deadline.signal && onAbort(deadline.signal, () => this.expire(id));
      this.waiting.set(id, { request, deadline, resolve, reject, stopListening, stream: undefined });

      this.sweeper ??= setInterval(() => this.sweep(), SWEEP_MS);
      if (this.waiting.size === 1) this.flushSoon();
    });
  }

  private flushSoon(): void {
    setImmediate(() => this.flush());
  }

  private flush(): void {
    while (this.waiting.size > 0 && !this.current?.call.isFull && this.streams.size < MAX_STREAMS) {
      if (!this.connection.isReady) return this.connect();

      const { message, ids } = this.encodeMessage();
      try {
        if (ids.length > 0) this.markSent(ids, this.write(message));
      } catch (error) {
        this.rejectAll(ids, error);
      }
    }
  }

  private connect(): void {
    if (this.isConnecting) return;
    this.isConnecting = true;

    const connecting = this.connection.connect().finally(() => (this.isConnecting = false));
    connecting.then(
      () => this.flush(),
      (error) => this.rejectAll([...this.waiting.keys()], error),
    );
  }

  /** Encodes waiting calls one by one, so that an oversized call fails alone. */
  private encodeMessage(): { message: Uint8Array; ids: number[] } {
    const writer = protobuf.Writer.create();
    const time = now();
    const ids: number[] = [];
    let bytes = PREFIX_BYTES;

    for (const [id, call] of this.waiting) {
      call.request.id = id;
      call.request.deadlineMs = wireTimeoutMs(call.deadline.at - time);

      try {
        if (call.deadline.at <= time) throw call.deadline.error();
        const encoded = encode(this.method, call.request);
        bytes += CALL_OVERHEAD_BYTES + encoded.length;
        if (bytes > STREAM_BYTES && ids.length > 0) break;
        writer.uint32(CALLS_TAG).bytes(encoded);
        ids.push(id);
      } catch (error) {
        this.take(id)?.reject(error);
      }
      if (ids.length === MESSAGE_CALLS || bytes >= MESSAGE_BYTES) break;
    }
    return { message: writer.finish(), ids };
  }

  /** Sends a message on a stream that has room for it, and returns that stream. */
  private write(message: Uint8Array): Stream {
    const bytes = PREFIX_BYTES + message.length;
    if (this.current && this.current.call.bytes + bytes > STREAM_BYTES) this.retire();
    if (bytes > STREAM_BYTES) return this.follow(this.connection.startWith(this.method.path, message));

    const stream = this.current ?? this.follow(this.connection.start(this.method.path));
    stream.call.write(message, { isLast: false });
    return stream;
  }

  private markSent(ids: number[], stream: Stream): void {
    for (const id of ids) {
      const call = this.waiting.get(id)!;
      call.stream = stream;
      this.waiting.delete(id);
      this.inFlight.set(id, call);
    }
    stream.inFlight += ids.length;
  }

  /** Makes a new call the current stream, and receives its responses. */
  private follow(call: Call): Stream {
    const stream = { call, inFlight: 0 };
    this.streams.add(stream);
    this.current = stream;
    call.onDrain = () => this.flush();
    this.receive(stream).catch((error) => this.onStreamEnd(stream, error));
    return stream;
  }

  private async receive(stream: Stream): Promise<void> {
    for await (const { answers } of stream.call.responses(this.method.decode)) {
      for (const answer of answers) {
        const call = this.take(numberOf(answer.id));
        if (!answer.error) call?.resolve(answer);
        else call?.reject(this.connection.allowNewToken(errorOf(answer.error), stream.call));

        if (answer.error && STREAM_CODES.includes(answer.error.code) && stream === this.current) {
          this.retire();
          this.flushSoon();
        }
      }
    }
  }

  /** The end of a stream does not show which calls the router executed, unless it was rejected or retired. */
  private onStreamEnd(stream: Stream, end: FulcrumError): void {
    if (!this.streams.has(stream)) return;
    this.close(stream);

    const isRejected = end.code === 'RECONNECT' || (!stream.call.wasAccepted && end.nothingApplied);
    const error = isRejected ? this.connection.allowNewToken(end, stream.call) : new UnknownOutcomeError(end.message);
    for (const [id, call] of this.inFlight) {
      if (call.stream === stream) this.take(id)?.reject(error);
    }
  }

  /** Sends no further calls on the current stream. */
  private retire(): void {
    if (this.current?.inFlight === 0) this.close(this.current);
    this.current = undefined;
  }

  private close(stream: Stream): void {
    if (!this.streams.delete(stream)) return;
    if (stream === this.current) this.current = undefined;
    stream.call.cancel();
    if (this.waiting.size > 0) this.flushSoon();
  }

  private take(id: number): PendingCall<Request, Answer> | undefined {
    const call = this.inFlight.get(id) ?? this.waiting.get(id);
    if (!this.inFlight.delete(id)) this.waiting.delete(id);
    call?.stopListening?.();
    if (!call?.stream) return call;

    call.stream.inFlight--;
    if (call.stream.inFlight === 0 && call.stream !== this.current) this.close(call.stream);
    return call;
  }

  private rejectAll(ids: number[], error: unknown): void {
    for (const id of ids) this.take(id)?.reject(error);
  }

  private expire(id: number): void {
    const call = this.take(id);
    if (call?.stream) call.reject(this.connection.noResponse());
    else call?.reject(this.isConnecting ? this.connection.notConnected(call.deadline) : call.deadline.error());
  }

  /** Fails the calls whose deadline has passed. Closes an idle stream, because a proxy would end it at any moment. */
  private sweep(): void {
    const time = now();
    for (const [id, call] of [...this.inFlight, ...this.waiting]) {
      if (call.deadline.at <= time) this.expire(id);
    }

    // The revocation of the old token would leave the calls in flight with an unknown outcome.
    if (this.current && time >= this.tokenCheckedAt + TOKEN_CHECK_MS) {
      this.tokenCheckedAt = time;
      if (this.connection.hasOldToken(this.current.call)) this.retire();
      this.flush();
    }
    if (this.inFlight.size + this.waiting.size > 0) return;

    clearInterval(this.sweeper);
    this.sweeper = undefined;
    this.retire();
  }
}

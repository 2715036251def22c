// The gRPC channel to one router.
//
// An attempt fails with `notSent` if the router has certainly not received it. It fails with `UnknownOutcomeError` if
// its response was lost. A channel keeps the process alive only while it has calls.

import type { EventEmitter } from 'node:events';
import { isIP } from 'node:net';
import { checkServerIdentity, createSecureContext, type SecureContextOptions } from 'node:tls';
import grpc from '@grpc/grpc-js';
import type { Deadline } from './deadline.js';
import { errorFromWire, FulcrumError, invalid, notSent, UnknownOutcomeError } from './errors.js';
import { type Method, v1 } from './wire.js';

const CONNECT_TIMEOUT_MS = 2000;
/** Routers reject requests with more than 8 MiB of keys and values. A message above 16 MiB would end a pipeline. */
const REQUEST_MAX_BYTES = 12 << 20;
const { INVALID_ARGUMENT, PERMISSION_DENIED, UNIMPLEMENTED, UNAUTHENTICATED } = grpc.status;

const CHANNEL_OPTIONS: grpc.ChannelOptions = {
  'grpc.keepalive_time_ms': 1000,
  'grpc.keepalive_timeout_ms': 1500,
  'grpc.max_receive_message_length': 16 << 20,
  'grpc-node.flow_control_window': 4 << 20,
  'grpc.use_local_subchannel_pool': 1,
  'grpc.service_config_disable_resolution': 1,
  'grpc.enable_channelz': 0,
  'grpc.enable_retries': 0,
};

/** TLS settings in PEM format: `ca` to verify routers, and `cert` and `key` if routers require a client certificate. */
export interface TlsOptions extends SecureContextOptions {
  /** The name in the routers' certificates. Default: the host in the address. */
  servername?: string;
}

/** Routers accept deadlines up to 60 s. The value 0 would select their default. */
export const wireTimeoutMs = (leftMs: number) => Math.min(Math.max(Math.ceil(leftMs), 1), 60_000);

export const noResponse = () => new UnknownOutcomeError('no response before the deadline');

export function encode<Request>(method: Method<Request, unknown>, request: Request): Buffer {
  const bytes = method.encode(request);
  if (bytes.length > REQUEST_MAX_BYTES) throw invalid('the request exceeds 12 MiB; it was not sent; split it');
  return bytes;
}

export function errorOf({ code, details, metadata }: grpc.StatusObject): FulcrumError {
  const [envelope] = metadata.get('grpc-status-details-bin');
  const found = envelope && v1.RpcStatus.decode(envelope as Buffer).details[0];
  if (found && found.typeUrl.endsWith('/fulcrum.v1.Error')) return errorFromWire(v1.Error.decode(found.value));
  const isRejected = [INVALID_ARGUMENT, PERMISSION_DENIED, UNIMPLEMENTED, UNAUTHENTICATED].includes(code);
  const reason = `gRPC status ${grpc.status[code]}: ${details}`;
  return isRejected ? invalid(reason) : new UnknownOutcomeError(reason);
}

/** Waits for a response of a call that was sent. Cancels the call after a failure. */
async function response<T>(call: grpc.Call, promise: Promise<T>, deadline: Deadline): Promise<T> {
  try {
    return await deadline.race(promise);
  } catch (error) {
    call.cancel();
    throw error instanceof FulcrumError ? noResponse() : errorOf(error as grpc.ServiceError);
  }
}

/** The responses of a call. Every end of the call is an error, because callers know which response is the last. */
export interface Stream<Response> {
  next(deadline: Deadline): Promise<Response>;
  cancel(): void;
}

const unchanged = (bytes: Buffer) => bytes;

function newClient({ protocol, hostname, port }: URL, tls: TlsOptions | undefined): grpc.Client {
  if (protocol === 'http:')
    return new grpc.Client(`${hostname}:${port || 80}`, grpc.credentials.createInsecure(), CHANNEL_OPTIONS);
  const name = tls?.servername ?? hostname.replace(/^\[|\]$/g, '');
  const credentials = grpc.credentials.createFromSecureContext(createSecureContext(tls), {
    checkServerIdentity: (_, certificate) => checkServerIdentity(name, certificate),
  });
  // The server name in a TLS handshake must not be an IP address. The check above still uses the address.
  const options = { ...CHANNEL_OPTIONS, 'grpc.ssl_target_name_override': isIP(name) ? 'fulcrum' : name };
  return new grpc.Client(`${hostname}:${port || 443}`, credentials, options);
}

export class Connection {
  private client?: grpc.Client;
  private connecting?: Promise<grpc.Client>;
  private readonly calls = new Set<grpc.Call>();

  constructor(
    private readonly url: URL,
    private readonly tls: TlsOptions | undefined,
    private readonly token: (() => string) | undefined,
  ) {}

  /** Makes one attempt of a call with one response. */
  async unary<Q, R>(method: Method<Q, R>, request: Q, deadline: Deadline): Promise<R> {
    const [bytes, client] = [encode(method, request), this.ready() ?? (await deadline.race(this.connect()))];
    const [metadata, options] = [this.metadata(), { deadline: Date.now() + wireTimeoutMs(deadline.leftMs) }];
    let call!: grpc.ClientUnaryCall;
    const promise = new Promise<R>((resolve, reject) => {
      const done = (error: unknown, result?: R) => (error ? reject(error) : resolve(result!));
      call = client.makeUnaryRequest(method.path, unchanged, method.decode, bytes, metadata, options, done);
    });
    return response(this.track(call), promise, deadline);
  }

  /** Starts a call with many responses. With `isTimed`, the router receives the deadline. */
  async stream<Q, R>(method: Method<Q, R>, request: Q, deadline: Deadline, isTimed: boolean): Promise<Stream<R>> {
    const [bytes, client] = [encode(method, request), this.ready() ?? (await deadline.race(this.connect()))];
    const options = isTimed ? { deadline: Date.now() + wireTimeoutMs(deadline.leftMs) } : {};
    const call = client.makeServerStreamRequest(method.path, unchanged, method.decode, bytes, this.metadata(), options);
    const responses = this.track(call)[Symbol.asyncIterator]();
    const next = async (deadline: Deadline) => {
      const { done, value } = await response(call, responses.next(), deadline);
      if (done) throw new UnknownOutcomeError('the router ended the call');
      return value;
    };
    return { next, cancel: () => call.cancel() };
  }

  /** Starts a call with many requests, which the caller encodes. */
  async duplex<R>(method: Method<never, R>): Promise<grpc.ClientDuplexStream<Buffer, R>> {
    const client = this.ready() ?? (await this.connect());
    return this.track(client.makeBidiStreamRequest(method.path, unchanged, method.decode, this.metadata()));
  }

  close(): void {
    for (const call of this.calls) call.cancel();
    this.client?.close();
    this.client = undefined;
  }

  private track<Call extends grpc.Call>(call: Call): Call {
    this.calls.add(call);
    const events: EventEmitter = call;
    events.on('error', () => {}).on('status', () => this.calls.delete(call));
    return call;
  }

  private metadata(): grpc.Metadata {
    return grpc.Metadata.fromHttp2Headers(this.token ? { authorization: `Bearer ${this.token().trim()}` } : {});
  }

  private ready(): grpc.Client | undefined {
    const state = this.client?.getChannel().getConnectivityState(false);
    return state === grpc.connectivityState.READY ? this.client : undefined;
  }

  /** Connects with a health check. A failed request would not show whether it has left the client. */
  private connect(): Promise<grpc.Client> {
    this.connecting ??= new Promise<grpc.Client>((resolve, reject) => {
      // A new channel connects at once. The old one would wait for its backoff, or for a silent router.
      this.client?.close();
      const client = (this.client = newClient(this.url, this.tls));
      const done = (error: grpc.ServiceError | null) =>
        this.ready() ? resolve(client) : reject(notSent(`${this.url.host}: ${error?.details}`));
      const [path, options] = ['/grpc.health.v1.Health/Check', { deadline: Date.now() + CONNECT_TIMEOUT_MS }];
      this.track(client.makeUnaryRequest(path, unchanged, unchanged, Buffer.alloc(0), options, done));
    }).finally(() => (this.connecting = undefined));
    return this.connecting;
  }
}

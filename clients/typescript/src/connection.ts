// The gRPC channel to one router.
//
// An attempt fails with `notSent` if the router has certainly not received it. It fails with `UnknownOutcomeError` if
// its response was lost. A channel keeps the process alive only while it has calls.

import { isIP } from 'node:net';
import { checkServerIdentity, createSecureContext, type SecureContextOptions } from 'node:tls';
import grpc from '@grpc/grpc-js';
import type { Deadline } from './deadline.js';
import { FulcrumError, UnknownOutcomeError } from './errors.js';
import { errorOf, invalid, type Method, notSent, v1 } from './wire.js';

const CONNECT_TIMEOUT_MS = 2000;
const HEALTH_CHECK_PATH = '/grpc.health.v1.Health/Check';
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

/** Returns the router's own error if the status contains one. Otherwise, the gRPC code decides. */
export function errorOfStatus({ code, details, metadata }: grpc.StatusObject): FulcrumError {
  const [envelope] = metadata.get('grpc-status-details-bin');
  const found = envelope && v1.RpcStatus.decode(envelope as Buffer).details[0];
  if (found && found.typeUrl.endsWith('/fulcrum.v1.Error')) return errorOf(v1.Error.decode(found.value));

  const isRejected = [INVALID_ARGUMENT, PERMISSION_DENIED, UNIMPLEMENTED, UNAUTHENTICATED].includes(code);
  const reason = `gRPC status ${grpc.status[code]}: ${details}`;
  return isRejected ? invalid(reason) : new UnknownOutcomeError(reason);
}

const unchanged = (bytes: Buffer) => bytes;

function newClient({ protocol, hostname, port }: URL, tls: TlsOptions | undefined): grpc.Client {
  const address = `${hostname}:${port || (protocol === 'http:' ? 80 : 443)}`;
  if (protocol === 'http:') return new grpc.Client(address, grpc.credentials.createInsecure(), CHANNEL_OPTIONS);

  const name = tls?.servername ?? hostname.replace(/^\[|\]$/g, '');
  const credentials = grpc.credentials.createFromSecureContext(createSecureContext(tls), {
    checkServerIdentity: (_, certificate) => checkServerIdentity(name, certificate),
  });

  // The server name in a TLS handshake must not be an IP address. The check above still uses the address.
  const options = { ...CHANNEL_OPTIONS, 'grpc.ssl_target_name_override': isIP(name) ? 'fulcrum' : name };
  return new grpc.Client(address, credentials, options);
}

export class Connection {
  private client?: grpc.Client;
  private connecting?: Promise<void>;
  private readonly calls = new Set<grpc.Call>();

  constructor(
    private readonly url: URL,
    private readonly options: { tls?: TlsOptions; token?: string | (() => string) },
  ) {}

  /**
   * Yields the responses of a call. Its end is an error, because callers know which response is the last. Each response
   * must arrive before the current deadline in `limit`.
   */
  async *responses<Q, R>(method: Method<Q, R>, request: Q, limit: { deadline: Deadline }) {
    const bytes = encode(method, request);
    await limit.deadline.race(this.connect());

    const deadline = method.isEndless ? undefined : Date.now() + wireTimeoutMs(limit.deadline.leftMs);
    const call = this.start(method, { deadline });
    const responses: AsyncIterator<R> = call.end(bytes)[Symbol.asyncIterator]();

    try {
      for (;;) {
        const next = await limit.deadline.race(responses.next());
        if (next.done) break;
        yield next.value;
      }
    } catch (error) {
      throw error instanceof FulcrumError ? noResponse() : errorOfStatus(error as grpc.ServiceError);
    } finally {
      call.cancel();
    }
    throw new UnknownOutcomeError('the router ended the call');
  }

  /** Starts a call after `connect`. The caller encodes the requests. */
  start<R>({ path, decode }: Method<never, R>, options: grpc.CallOptions): grpc.ClientDuplexStream<Buffer, R> {
    const token = typeof this.options.token === 'function' ? this.options.token() : this.options.token;
    const metadata = grpc.Metadata.fromHttp2Headers(token ? { authorization: `Bearer ${token.trim()}` } : {});
    if (!this.client) throw notSent('the client is closed');

    const call = this.client.makeBidiStreamRequest(path, unchanged, decode, metadata, options);
    this.calls.add(call);
    return call.on('error', () => {}).on('status', () => this.calls.delete(call));
  }

  /** Connects with a health check. A failed request would not show whether it has left the client. */
  async connect(): Promise<void> {
    if (this.isReady()) return;

    this.connecting ??= this.openChannel().finally(() => {
      this.connecting = undefined;
    });
    await this.connecting;
  }

  private isReady(): boolean {
    return this.client?.getChannel().getConnectivityState(false) === grpc.connectivityState.READY;
  }

  /** A new channel connects at once. The old one would wait for its backoff, or for a silent router. */
  private openChannel(): Promise<void> {
    return new Promise((resolve, reject) => {
      this.client?.close();
      this.client = newClient(this.url, this.options.tls);

      const options = { deadline: Date.now() + CONNECT_TIMEOUT_MS };
      this.client.makeUnaryRequest(HEALTH_CHECK_PATH, unchanged, unchanged, Buffer.alloc(0), options, (error) => {
        if (this.isReady()) resolve();
        else reject(notSent(`${this.url.host}: ${error?.details}`));
      });
    });
  }

  close(): void {
    for (const call of this.calls) call.cancel();
    this.client?.close();
    this.client = undefined;
  }
}

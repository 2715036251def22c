// One gRPC call on an HTTP/2 stream: its framing, and the meaning of its end.

import http2 from 'node:http2';
import { type FulcrumError, UnknownOutcomeError } from './errors.js';
import type { Link } from './link.js';
import { errorOf, invalid, notSent, retired, v1 } from './wire.js';

/** A message starts with a flag for compression, and its length. */
export const PREFIX_BYTES = 5;
const RESPONSE_MAX_BYTES = 16 << 20;
/** `INVALID_ARGUMENT`, `PERMISSION_DENIED`, `UNIMPLEMENTED` and `UNAUTHENTICATED`. */
const REJECTING_GRPC_CODES = ['3', '7', '12', '16'];
const REJECTING_HTTP_CODES = [400, 401, 403, 404];
const { HTTP_STATUS_PAYLOAD_TOO_LARGE, NGHTTP2_CANCEL, NGHTTP2_REFUSED_STREAM } = http2.constants;

type Headers = http2.IncomingHttpHeaders & http2.IncomingHttpStatusHeader;

/** Returns the router's own error if the status contains one. Otherwise, the gRPC code decides. */
function errorOfStatus(host: string, status: Headers): FulcrumError {
  const code = `${status['grpc-status']}`;
  let message = `${status['grpc-message'] ?? ''}`;
  try {
    const envelope = Buffer.from(`${status['grpc-status-details-bin'] ?? ''}`, 'base64');
    const found = v1.RpcStatus.decode(envelope).details[0];
    if (found?.typeUrl.endsWith('/fulcrum.v1.Error')) return errorOf(v1.Error.decode(found.value));
    message = decodeURIComponent(message);
  } catch {
    // The code still counts if the rest is malformed.
  }

  const reason = code === '0' ? `${host} ended the call` : `${host} returned gRPC status ${code}: ${message}`;
  return REJECTING_GRPC_CODES.includes(code) ? invalid(reason) : new UnknownOutcomeError(reason);
}

export class Call {
  /** Called when `isFull` may have become false. */
  onDrain = () => {};
  /** The size of all requests so far. */
  bytes = 0;
  private requests = 0;
  private readonly stream: http2.ClientHttp2Stream;
  private readonly unsent: Buffer[] = [];
  private isWriting = false;
  private isComplete = false;
  private headers?: Headers;
  private trailers?: Headers;

  constructor(
    private readonly link: Link,
    private readonly host: string,
    headers: http2.OutgoingHttpHeaders,
    readonly token: string | undefined,
  ) {
    this.stream = link.openStream({
      ':method': 'POST',
      // Node's default lacks the brackets of an IPv6 address.
      ':authority': host,
      'content-type': 'application/grpc',
      te: 'trailers',
      ...(token && { authorization: `Bearer ${token}` }),
      ...headers,
    });
    this.stream.on('response', (received) => (this.headers = received));
    this.stream.on('trailers', (received) => (this.trailers = received));
    this.stream.on('error', () => {});
  }

  /** Whether earlier requests wait for the connection. */
  get isFull(): boolean {
    return this.unsent.length > 0;
  }

  /** Whether the peer has started to serve the call. An error then does not show which requests it executed. */
  get wasAccepted(): boolean {
    return this.headers?.[':status'] === 200 && this.headers['grpc-status'] === undefined;
  }

  write(message: Uint8Array, { isLast }: { isLast: boolean }): void {
    const framed = Buffer.allocUnsafe(PREFIX_BYTES + message.length);
    framed[0] = 0;
    framed.writeUInt32BE(message.length, 1);
    framed.set(message, PREFIX_BYTES);

    this.unsent.push(framed);
    this.bytes += framed.length;
    this.requests++;
    this.isComplete = isLast;
    if (!this.isWriting) this.writeNextPart();
  }

  /** Yields the responses. The end of the call is an error, because callers know which response is the last. */
  async *responses<R>(decode: (bytes: Buffer) => R): AsyncGenerator<R, never> {
    let reason = 'the stream was closed';
    try {
      for await (const message of this.messages()) yield decode(message);
    } catch (error) {
      reason = (error as Error).message;
    }
    throw this.errorAtEnd(reason);
  }

  cancel(): void {
    if (!this.stream.destroyed) this.stream.close(NGHTTP2_CANCEL);
    this.stream.destroy();
  }

  private writeNextPart(): void {
    const message = this.unsent.shift();
    this.isWriting = message !== undefined;
    if (!message || !this.stream.writable) return;

    const part = message.subarray(0, this.link.partBytes);
    if (part.length < message.length) this.unsent.unshift(message.subarray(part.length));
    if (this.isComplete && !this.isFull) return void this.stream.end(part);

    this.stream.write(part, (error) => {
      if (error) return;
      this.link.countUpload(part.length);
      this.writeNextPart();
      if (!this.isFull) this.onDrain();
    });
  }

  private async *messages(): AsyncGenerator<Buffer, void> {
    let chunks: Buffer[] = [];
    let available = 0;
    let needed = PREFIX_BYTES;

    for await (const chunk of this.stream.iterator({ destroyOnReturn: false })) {
      if (!this.wasAccepted) return;
      chunks.push(chunk);
      available += chunk.length;
      if (available < needed) continue;

      let rest: Buffer = chunks.length === 1 ? chunk : Buffer.concat(chunks);
      for (;;) {
        needed = PREFIX_BYTES + (rest.length < PREFIX_BYTES ? 0 : rest.readUInt32BE(1));
        if (needed > PREFIX_BYTES + RESPONSE_MAX_BYTES) throw new RangeError('a response exceeds 16 MiB');
        if (rest.length < needed) break;
        yield rest.subarray(PREFIX_BYTES, needed);
        rest = rest.subarray(needed);
      }
      chunks = rest.length > 0 ? [rest] : [];
      available = rest.length;
    }
  }

  private errorAtEnd(reason: string): FulcrumError {
    // Node drops unread messages when a stream breaks. `RECONNECT` would then deny calls that were answered.
    const hasLostMessages = this.wasAccepted && this.stream.readableLength > 0;
    if (hasLostMessages) return new UnknownOutcomeError(`${this.host}: ${this.link.failure ?? reason}`);

    const status = this.trailers ?? this.headers;
    if (status?.['grpc-status'] !== undefined) return errorOfStatus(this.host, status);
    if (this.stream.rstCode === NGHTTP2_REFUSED_STREAM) {
      return this.link.acceptsCalls ? notSent(`${this.host} refused the stream`) : retired();
    }

    const code = this.headers?.[':status'] ?? 200;
    if (code === 200) return new UnknownOutcomeError(`${this.host}: ${this.link.failure ?? reason}`);

    // Only a proxy or another kind of server responds without a gRPC status.
    const response = `${this.host} returned HTTP status ${code}`;
    if (code === HTTP_STATUS_PAYLOAD_TOO_LARGE && this.requests === 1) {
      const advice = "nothing was applied; raise the proxy's limit, which is client_max_body_size in nginx";
      return Object.assign(invalid(`${response} for a request of ${this.bytes} bytes; ${advice}`), {
        isTooLarge: true,
      });
    }
    return REJECTING_HTTP_CODES.includes(code) ? invalid(response) : new UnknownOutcomeError(response);
  }
}

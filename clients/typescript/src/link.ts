// One HTTP/2 connection to a router or a proxy: how it is established, and how the client notices its death.
//
// Sockets never keep the process alive. The timers of waiting calls do.

import { lookup } from 'node:dns/promises';
import http2 from 'node:http2';
import net from 'node:net';
import { clearInterval, clearTimeout, setInterval, setTimeout } from 'node:timers';
import tls from 'node:tls';
import type { Credentials } from './credentials.js';
import { Deadline } from './deadline.js';
import { notSent } from './wire.js';

/** Time limit for each step of the handshake: TCP, TLS and HTTP/2. */
const HANDSHAKE_STEP_MS = 2000;
/** The client also tries the next address of a name if an address has not answered in this time. */
const NEXT_ADDRESS_MS = 250;
const WINDOW_BYTES = 4 << 20;
/** The router writes each frame with a system call of its own. The default size is 16 KiB. */
const FRAME_BYTES_MAX = 256 << 10;

/** Silence is counted in ticks, so that a blocked event loop does not count against the peer. */
const TICK_MS = 500;
const PING_AFTER_TICKS = 2;
const DEAD_AFTER_TICKS = 5;
/** A second silence of this length within `RELAPSE_TICKS` also ends the connection. */
const LAPSE_TICKS = 3;
const RELAPSE_TICKS = 60;
/** Node cannot ping a peer that has sent GOAWAY. A watch still receives a message every 10 s. */
const DRAINING_DEAD_AFTER_TICKS = 30;
const MIN_PART_BYTES = 16 << 10;
const MAX_PART_BYTES = 256 << 10;
/** A part was fast if its ping returns in this time. */
const FAST_PART_MS = 100;
/** The size of a part as a share of the recent fast uploads. It is small, because a slow link can allow a burst. */
const PART_SHARE = 1 / 16;

const SESSION_OPTIONS = {
  settings: { enablePush: false, initialWindowSize: WINDOW_BYTES, maxFrameSize: FRAME_BYTES_MAX },
  maxOutstandingPings: 1024,
  // In megabytes. The windows bound the memory. Node's default of 10 would reject streams beside a large scan.
  maxSessionMemory: 1 << 20,
};

export class Link {
  /** Resolves when the peer has sent its settings. */
  readonly established: Promise<void>;
  /** The first reason why the connection has failed. */
  failure?: string;
  private readonly session: http2.ClientHttp2Session;
  private streams = 0;
  private maxStreams = 0;
  private bytesRead = 0;
  private silentTicks = 0;
  private ticksSinceLapse = Infinity;
  private bytesSincePing = 0;
  /** The bytes of all parts since the last slow one. */
  private fastBytes = 0;

  constructor(
    url: URL,
    private readonly socket: net.Socket,
  ) {
    socket.unref().on('error', (error) => (this.failure ??= error.message.trim()));
    this.session = http2.connect(url, { ...SESSION_OPTIONS, createConnection: () => socket });
    this.session.on('error', (error) => (this.failure ??= error.message.trim()));
    this.session.on('remoteSettings', (settings) => (this.maxStreams = settings.maxConcurrentStreams ?? Infinity));
    this.established = this.handshake();
  }

  get isDestroyed(): boolean {
    return this.session.destroyed;
  }

  /** False after GOAWAY. */
  get acceptsCalls(): boolean {
    return !this.session.closed && !this.session.destroyed;
  }

  /** Whether the peer accepts another stream. A proxy limits the concurrent streams, and their total. */
  get hasRoom(): boolean {
    return this.streams < this.maxStreams && this.acceptsCalls;
  }

  /**
   * A ping follows each part of an upload. On a slow link, the answers then keep arriving, whereas a single ping would
   * wait behind the whole upload. On a fast link, larger parts save CPU time.
   */
  get partBytes(): number {
    return Math.min(Math.max(Math.floor(this.fastBytes * PART_SHARE), MIN_PART_BYTES), MAX_PART_BYTES);
  }

  openStream(headers: http2.OutgoingHttpHeaders): http2.ClientHttp2Stream {
    const stream = this.session.request(headers);
    this.streams++;
    return stream.on('close', () => this.streams--);
  }

  /** Records that a stream has passed bytes to the socket. */
  countUpload(bytes: number): void {
    this.bytesSincePing += bytes;
    if (this.bytesSincePing >= this.partBytes) this.ping();
  }

  destroy(reason: string): void {
    this.failure ??= reason;
    this.session.destroy();
    this.socket.destroy();
  }

  private handshake(): Promise<void> {
    const timer = setTimeout(() => this.destroy(`no answer within ${HANDSHAKE_STEP_MS} ms`), HANDSHAKE_STEP_MS).unref();
    this.socket.on('connect', () => timer.refresh()).on('secureConnect', () => timer.refresh());

    return new Promise<void>((resolve, reject) => {
      this.socket.once('close', () => reject(this.failure ?? 'closed during the handshake, so it may require TLS'));
      this.session.once('remoteSettings', () => {
        if (this.isDestroyed) return;
        this.session.setLocalWindowSize(WINDOW_BYTES);
        const ticker = setInterval(() => this.tick(), TICK_MS).unref();
        this.socket.once('close', () => clearInterval(ticker));
        resolve();
      });
    }).finally(() => clearTimeout(timer));
  }

  /** Any received byte is a sign of life, because the answer to a ping can wait behind a long download. */
  private tick(): void {
    const isSilent = this.streams > 0 && this.socket.bytesRead === this.bytesRead;
    this.bytesRead = this.socket.bytesRead;
    this.silentTicks = isSilent ? this.silentTicks + 1 : 0;

    const limit = this.session.closed ? DRAINING_DEAD_AFTER_TICKS : DEAD_AFTER_TICKS;
    if (this.silentTicks >= limit) this.destroy(`the connection was silent for ${limit * TICK_MS} ms`);
    else if (this.silentTicks === PING_AFTER_TICKS) this.ping();

    this.ticksSinceLapse++;
    if (this.silentTicks !== LAPSE_TICKS || this.session.closed) return;
    if (this.ticksSinceLapse < RELAPSE_TICKS) this.destroy('the router has stalled again');
    this.ticksSinceLapse = 0;
  }

  private ping(): void {
    if (this.isDestroyed) return;
    const bytes = this.bytesSincePing;
    this.bytesSincePing = 0;
    this.session.ping((error, ms) => (this.fastBytes = !error && ms <= FAST_PART_MS ? this.fastBytes + bytes : 0));
  }
}

/** Returns a function that opens a socket to an address of the host. */
function socketOpener(url: URL, hostname: string, credentials: Credentials): (address: string) => net.Socket {
  const isEncrypted = url.protocol === 'https:';
  const port = Number(url.port || (isEncrypted ? 443 : 80));
  if (!isEncrypted) return (host) => net.connect({ host, port });

  const name = credentials.tls?.servername ?? hostname;
  const options: tls.ConnectionOptions = {
    secureContext: credentials.secureContext(),
    ALPNProtocols: ['h2'],
    rejectUnauthorized: true,
    // The server name in a TLS handshake must not be an IP address. The check still uses the address.
    servername: net.isIP(name) ? undefined : name,
    checkServerIdentity: (_, certificate) => tls.checkServerIdentity(name, certificate),
  };
  return (host) => tls.connect({ ...options, host, port });
}

/** Connects to the first address of the host that completes the handshake, and ends the other attempts. */
export async function dial(url: URL, credentials: Credentials): Promise<Link> {
  const hostname = url.hostname.replace(/^\[|\]$/g, '');
  const openSocket = socketOpener(url, hostname, credentials);
  const addresses = await lookup(hostname, { all: true }).catch((error) => {
    throw notSent(`${url.host}: ${error.message}`);
  });

  const links: Link[] = [];
  const attempts: Promise<Link>[] = [];
  for (const { address } of addresses) {
    const link = new Link(url, openSocket(address));
    links.push(link);
    attempts.push(link.established.then(() => link));

    // The wait ends when any attempt has succeeded, or this one has failed.
    const progress = Promise.race([Promise.any(attempts), link.established]);
    await new Deadline(NEXT_ADDRESS_MS).race(progress).catch(() => {});
    if (links.some((each) => each.hasRoom)) break;
  }

  const winner = await Promise.any(attempts).catch(({ errors }: AggregateError) => {
    throw notSent(`${url.host}: ${errors.join(', ')}`);
  });
  for (const link of links) if (link !== winner) link.destroy('another address has answered');
  return winner;
}

// Scripted gRPC servers that take the place of the routers.

import { once } from 'node:events';
import http2 from 'node:http2';
import type net from 'node:net';
import type { TestContext } from 'node:test';
import { connect } from 'fulcrum-client';
import { numberOf, v1 } from '#dist/wire.js';

export const BUSY = { error: { code: 'OVERLOADED', action: v1.ErrorAction.ERROR_ACTION_RETRY } };
export const STOPPED = { error: { code: 'STOPPED', action: v1.ErrorAction.ERROR_ACTION_RETRY } };
export const UNKNOWN = { error: { code: 'UNKNOWN', action: v1.ErrorAction.ERROR_ACTION_CHECK_OUTCOME } };
export const EXPIRED = { error: { code: 'OUTCOME_EXPIRED', action: v1.ErrorAction.ERROR_ACTION_FIX_REQUEST } };
export const ABORTED = { error: { code: 'ABORTED', action: v1.ErrorAction.ERROR_ACTION_RESTART_TRANSACTION } };
export const REJECTED = { error: { code: 'UNAUTHENTICATED', action: v1.ErrorAction.ERROR_ACTION_FIX_REQUEST } };
export const RECONNECT = { error: { code: 'RECONNECT', action: v1.ErrorAction.ERROR_ACTION_RETRY } };
export const GOT = { get: { receipt: {} } };
export const WRITTEN = { write: { outcome: { applied: { version: 1 } }, receipt: {} } };
export const READ = { read: { observed: [{}] } };
export const COMMITTED = { commit: { committed: {} } };
/** Ends the stream without a response. */
export const LOST = {};
/** Ends the stream with the status `RECONNECT`. */
export const RETIRED = {};

/** `client` and `sequence` are the idempotency key of a put. */
type Arrival = { router: number; connection: http2.Http2Session; client: number; sequence: number };

function send(stream: http2.ServerHttp2Stream, message: { finish(): Uint8Array }): void {
  const bytes = message.finish();
  const prefix = Buffer.alloc(5);
  prefix.writeUInt32BE(bytes.length, 1);
  stream.write(Buffer.concat([prefix, bytes]));
}

function endWith(stream: http2.ServerHttp2Stream, { error }: typeof BUSY): void {
  const details = [{ typeUrl: '/fulcrum.v1.Error', value: v1.Error.encode(error).finish() }];
  const status = Buffer.from(v1.RpcStatus.encode({ details }).finish()).toString('base64');
  stream.on('wantTrailers', () => stream.sendTrailers({ 'grpc-status': 14, 'grpc-status-details-bin': status })).end();
}

/** Gives each request the next response of a script, and records its history. */
class Routers {
  readonly histories: (v1.CallHistory | null)[] = [];
  readonly gets: v1.GetRequest[] = [];
  readonly batches: v1.BatchGetRequest[] = [];
  /** The scans that have opened a stream. */
  readonly scans: v1.ScanRequest[] = [];
  /** The script has a list for each watch: its messages, and then its error. */
  readonly watches: v1.WatchRequest[] = [];
  /** Each `KeepSnapshot` and `EndSnapshot`, as in `keep TOKEN`. They fail, which no read may notice. */
  readonly snapshotCalls: string[] = [];
  readonly ports: number[] = [];
  readonly arrivals: Arrival[] = [];
  readonly idRequests: Arrival[] = [];
  /** Further fields of each `OpenSessionResponse`. */
  idFields: v1.IOpenSessionResponse = {};

  /** Receives each call of `Kv.Mirror`. Without it, the servers act like those of 0.2.0. */
  onMirror?: (request: v1.MirrorRequest, respond: (response: v1.IMirrorResponse | typeof BUSY) => void) => void;

  constructor(readonly script: object[]) {}

  get states(): string {
    const names = this.histories.map((history) => (history ? v1.CallHistory.State[history.state] : 'none'));
    return names.join(' ').replaceAll('STATE_', '');
  }

  serve(stream: http2.ServerHttp2Stream, headers: http2.IncomingHttpHeaders): void {
    let unread = Buffer.alloc(0);
    stream.on('error', () => {}).respond({}, { waitForTrailers: true });
    stream.on('data', (chunk: Buffer) => {
      unread = Buffer.concat([unread, chunk]);
      while (unread.length >= 5 && unread.length >= 5 + unread.readUInt32BE(1)) {
        const end = 5 + unread.readUInt32BE(1);
        this.respond(stream, headers, unread.subarray(5, end));
        unread = unread.subarray(end);
      }
    });
  }

  private respond(stream: http2.ServerHttp2Stream, headers: http2.IncomingHttpHeaders, request: Buffer): void {
    const path = headers[':path']!;
    if (path.endsWith('/OpenSession')) {
      this.idRequests.push(this.arrival(stream));
      return send(stream, v1.OpenSessionResponse.encode({ client: this.idRequests.length, ...this.idFields }));
    }
    if (path.endsWith('/GetKeyspace'))
      return send(stream, v1.Keyspace.encode({ options: { mode: v1.Mode.MODE_SYNC }, mayRepeatPuts: true }));
    if (path.endsWith('/Mirror')) {
      if (!this.onMirror) return void stream.on('wantTrailers', () => stream.sendTrailers({ 'grpc-status': 12 })).end();
      return this.onMirror(v1.MirrorRequest.decode(request), (response) =>
        'error' in response ? endWith(stream, response) : send(stream, v1.MirrorResponse.encode(response)),
      );
    }
    if (path.endsWith('/Watch')) {
      this.watches.push(v1.WatchRequest.decode(request));
      const messages = this.next(null) as object[];
      for (const message of messages.slice(0, -1)) send(stream, v1.WatchResponse.encode(message));
      return endWith(stream, messages.at(-1) as typeof BUSY);
    }
    if (path.endsWith('/KeepSnapshot') || path.endsWith('/EndSnapshot')) {
      const verb = path.endsWith('/KeepSnapshot') ? 'keep' : 'end';
      this.snapshotCalls.push(`${verb} ${v1.KeepSnapshotRequest.decode(request).snapshot}`);
      return endWith(stream, EXPIRED);
    }
    if (path.endsWith('/Scan') || path.endsWith('/GetOutcome')) {
      if (path.endsWith('/Scan')) this.scans.push(v1.ScanRequest.decode(request));
      const header = headers['fulcrum-call-bin'];
      const response = this.next(header ? v1.CallHistory.decode(Buffer.from(`${header}`, 'base64')) : null);
      const type = path.endsWith('/Scan') ? v1.ScanPage : v1.TransactionOutcomeResponse;
      if (response !== BUSY) send(stream, type.encode(response));
      return endWith(stream, BUSY);
    }

    const isKv = path.endsWith('Kv/Pipeline');
    const calls = isKv ? v1.PipelineRequest.decode(request).ops : v1.TransactionPipelineRequest.decode(request).calls;
    for (const call of calls) {
      const { id, history } = call;
      this.arrivals.push(this.arrival(stream, (call as v1.PipelineOp).put?.idempotency));
      if ('get' in call && call.get) this.gets.push(call.get);
      if ('batchGet' in call && call.batchGet) this.batches.push(call.batchGet);
      const answer = this.next(history);
      if (answer === LOST) return void stream.on('wantTrailers', () => stream.sendTrailers({})).end();
      if (answer === RETIRED) return endWith(stream, RECONNECT);
      send(
        stream,
        (isKv ? v1.PipelineResponse : v1.TransactionPipelineResponse).encode({ answers: [{ id, ...answer }] }),
      );
    }
  }

  private arrival({ session }: http2.ServerHttp2Stream, key?: v1.IdempotencyKey | null): Arrival {
    const router = this.ports.indexOf(session!.socket.localPort!);
    return { router, connection: session!, client: numberOf(key?.client ?? 0), sequence: numberOf(key?.sequence ?? 0) };
  }

  private next(history: v1.CallHistory | null): object {
    this.histories.push(history);
    return this.script.shift()!;
  }
}

export const scripted = (t: TestContext, ...script: object[]) => scriptedAt(t, 'A,B', script);

/** In `listed`, the letters A and B stand for the addresses of the two servers. */
export async function scriptedAt(t: TestContext, listed: string, script: object[]) {
  const routers = new Routers(script);
  for (const server of [http2.createServer(), http2.createServer()]) {
    server.on('stream', routers.serve.bind(routers));
    await once(server.listen(0, '127.0.0.1'), 'listening');
    routers.ports.push((server.address() as net.AddressInfo).port);
    t.after(() => server.close());
  }
  const addresses = listed.replace(/[AB]/g, (letter) => `127.0.0.1:${routers.ports['AB'.indexOf(letter)]}`);
  const db = connect(addresses, { timeoutMs: 30_000 });
  t.after(() => db.close());
  return { db, keyspace: db.keyspace('a'), routers };
}

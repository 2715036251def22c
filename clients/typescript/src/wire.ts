// The package's data types, and the conversion of these types and of errors to and from the generated messages.
//
// An absent message field is null at run time, although the generated types do not say so.

import { isUint8Array } from 'node:util/types';
import Long from 'long';
import protobuf from 'protobufjs/minimal.js';
import { fulcrum } from '../generated/wire.js';
import { wrongType } from './arguments.js';
import * as errors from './errors.js';
import { type Bytes, copyKey, encodeText } from './keys.js';

export import v1 = fulcrum.v1;

/** Consistency level of a read. `{ boundedMs }` allows a value that is at most this many milliseconds stale. */
export type Level = 'linearizable' | 'session' | 'eventual' | { boundedMs: number };

/** The names of enum values, by their numbers. */
const MODES = ['unspecified', 'sync', 'async', 'raft', 'paxos', 'leaderless'] as const;
const ROLES = ['unspecified', 'primary', 'backup', 'learner', 'peer'] as const;
const LOWERED_BY = [undefined, 'distance', 'lag', 'silence'] as const;
const BASES = [
  'unspecified',
  'lease',
  'confirming_round',
  'heartbeat_ack',
  'quorum',
  'repair',
  'read_lease',
  'mirror',
] as const;

/** Replication mode of a keyspace. */
export type Mode = (typeof MODES)[number];

/** States which consistency level a response achieved, and how. See `Receipt` in the API reference. */
export type Receipt = ReturnType<typeof receiptOf>;

export const numberOf = (value: number | Long): number => (typeof value === 'number' ? value : value.toNumber());

export const bigintOf = (value: number | bigint | Long): bigint =>
  typeof value === 'object' ? value.toBigInt() : BigInt(value);

/** Empty bytes are decoded as an array, and all others as a `Buffer`. */
export const bufferOf = (bytes: Uint8Array): Buffer => (bytes.length > 0 ? (bytes as Buffer) : Buffer.alloc(0));

function levelOf(level: v1.Consistency | null): Level | 'snapshot' {
  if (level?.linearizable) return 'linearizable';
  if (level?.session) return 'session';
  if (level?.snapshot) return 'snapshot';
  return level?.boundedMs == null ? 'eventual' : { boundedMs: numberOf(level.boundedMs) };
}

export function receiptOf(receipt: v1.Receipt) {
  return {
    mode: MODES[receipt.mode] ?? 'unspecified',
    asked: levelOf(receipt.asked),
    achieved: levelOf(receipt.achieved),
    lowered: LOWERED_BY[receipt.lowered],
    stalenessUs: receipt.stalenessUs === null ? undefined : numberOf(receipt.stalenessUs),
    basis: BASES[receipt.basis],
    group: numberOf(receipt.group),
    replica: numberOf(receipt.replica),
    zone: receipt.zone || undefined,
    role: ROLES[receipt.role],
    epoch: numberOf(receipt.epoch),
    index: numberOf(receipt.index),
    acknowledgedBy: receipt.acknowledgedBy.map(numberOf),
    durable: receipt.durable,
    /** Whether a batch or a scan shows no part of a transaction. That holds only if all its receipts say so. */
    whole: receipt.whole,
    rounds: receipt.rounds,
    elapsedUs: numberOf(receipt.elapsedUs),
    mapVersion: numberOf(receipt.mapVersion),
    quorum: receipt.quorum ? { required: receipt.quorum.required, siblings: receipt.quorum.siblings } : undefined,
  };
}

// The encoder accepts any input without an error, so the functions below check their arguments.

export function toBytes(bytes: Bytes): Uint8Array {
  if (typeof bytes === 'string') return encodeText(bytes, 'a value');
  if (isUint8Array(bytes)) return bytes;
  throw wrongType('a value', 'a string or bytes, unless the keyspace handle has a codec such as json()', bytes);
}

export function toLong(value: bigint | number): Long {
  if (BigInt.asIntN(64, BigInt(value)) === BigInt(value)) return Long.fromBigInt(BigInt(value));
  throw new RangeError(`${value} does not fit into 64 bits`);
}

export function errorOf(details: v1.Error): errors.FulcrumError {
  const { code } = details;
  const message = code === 'NOT_WHOLE' ? details.message.replace('allow_torn', 'allowTorn') : details.message;
  const action = v1.ErrorAction[details.action]?.replace('ERROR_ACTION_', '');

  let error: errors.FulcrumError = new errors.UnknownOutcomeError(message);
  if (code === 'ABORTED') error = new errors.TransactionAbortedError(code, message);
  else if (action === 'FIX_REQUEST' || action === 'OPERATOR') error = new errors.InvalidError(code, message);
  else if (action === 'RETRY' || action === 'REDIRECT') error = new errors.UnavailableError(code, message);
  return Object.assign(error, { code, details });
}

export function failedCondition(
  keyspace: string,
  key: Uint8Array,
  { currentVersion, expiresAtMs }: v1.WriteOutcome.IConditionFailed,
) {
  const version = currentVersion == null ? undefined : bigintOf(currentVersion);
  return new errors.ConditionFailedError(keyspace, copyKey(key), version, numberOf(expiresAtMs ?? 0));
}

/** Returns the key that a write has affected. The request of an append has only the prefix. */
export const writtenKey = (key: Buffer, outcome?: v1.WriteOutcome | null): Buffer =>
  outcome?.appended ? Buffer.concat([key, outcome.appended.suffix]) : key;

/** The error of an attempt that did not leave the client. */
export function notSent(reason: string): errors.FulcrumError {
  const advice = 'check the router address, or start a local cluster with `fulcrum dev`';
  return new errors.UnavailableError('UNREACHABLE', `no router responded (${reason}); nothing was applied; ${advice}`);
}

/** The error of an attempt that must continue on another connection. */
export function retired(): errors.FulcrumError {
  return new errors.UnavailableError('RECONNECT', 'the connection is retiring; nothing was applied; retry the request');
}

export const invalid = (reason: string) => new errors.InvalidError('INVALID', reason);

/** A watch token must keep the fields that a newer router has added. */
function keepingUnknownFields(bytes: Uint8Array): protobuf.Reader {
  return Object.assign(protobuf.Reader.create(bytes), { discardUnknown: false });
}

/** Decodes a token that has left the process as text. */
export function decodeToken<T>(what: string, text: string, type: { decode(reader: protobuf.Reader): T }): T {
  try {
    const bytes = Buffer.from(text, 'base64url');
    if (bytes.toString('base64url') !== text) throw new TypeError('it is not base64url');
    return type.decode(keepingUnknownFields(bytes));
  } catch (error) {
    throw invalid(`the text is not a ${what} (${(error as Error).message}); nothing was sent; start without it`);
  }
}

export const encodeToken = (message: protobuf.Writer): string => Buffer.from(message.finish()).toString('base64url');

export function hasCode(error: unknown, ...codes: string[]): error is errors.FulcrumError {
  return error instanceof errors.FulcrumError && codes.includes(error.code);
}

/** A gRPC method. The requests of a pipeline are its single calls. */
export interface Method<Request, Response> {
  path: string;
  /** The router receives no deadline. Other streams resume when their deadline ends them. */
  isEndless?: boolean;
  encode(request: Request): Buffer;
  decode(bytes: Buffer): Response;
}

function method<Request, Response>(
  name: string,
  request: { encode(request: Request): protobuf.Writer },
  response: { new (): Response; decode(bytes: Uint8Array): NoInfer<Response> },
): Method<Request, Response> {
  const encode = (message: Request) => request.encode(message).finish() as Buffer;
  return { path: `/fulcrum.v1.${name}`, encode, decode: (bytes) => response.decode(bytes) };
}

/** @internal */
export const rpc = {
  openSession: method('Kv/OpenSession', v1.OpenSessionRequest, v1.OpenSessionResponse),
  keyPipeline: method('Kv/Pipeline', v1.PipelineOp, v1.PipelineResponse),
  scan: method('Kv/Scan', v1.ScanRequest, v1.ScanPage),
  deleteRange: { ...method('Kv/DeleteRange', v1.DeleteRangeRequest, v1.DeleteRangeProgress), isEndless: true },
  awaitLock: { ...method('Kv/AwaitLock', v1.AwaitLockRequest, v1.AwaitLockResponse), isEndless: true },
  getLock: method('Kv/GetLock', v1.GetLockRequest, v1.GetLockResponse),
  getOutcome: method('Kv/GetOutcome', v1.GetOutcomeRequest, v1.GetOutcomeResponse),
  listLocks: method('Kv/ListLocks', v1.ListLocksRequest, v1.ListLocksResponse),
  watch: {
    ...method('Kv/Watch', v1.WatchRequest, v1.WatchResponse),
    decode: (bytes: Buffer): v1.WatchResponse => v1.WatchResponse.decode(keepingUnknownFields(bytes)),
    isEndless: true,
  },
  mirror: method('Kv/Mirror', v1.MirrorRequest, v1.MirrorResponse),
  beginSnapshot: method('Kv/BeginSnapshot', v1.BeginSnapshotRequest, v1.BeginSnapshotResponse),
  keepSnapshot: method('Kv/KeepSnapshot', v1.KeepSnapshotRequest, v1.KeepSnapshotResponse),
  endSnapshot: method('Kv/EndSnapshot', v1.EndSnapshotRequest, v1.EndSnapshotResponse),
  transactionPipeline: method('Transactions/Pipeline', v1.TransactionCall, v1.TransactionPipelineResponse),
  transactionOutcome: method('Transactions/GetOutcome', v1.TransactionOutcomeRequest, v1.TransactionOutcomeResponse),
  createKeyspace: method('Admin/CreateKeyspace', v1.CreateKeyspaceRequest, v1.Keyspace),
  getKeyspace: method('Admin/GetKeyspace', v1.GetKeyspaceRequest, v1.Keyspace),
  dropKeyspace: method('Admin/DropKeyspace', v1.DropKeyspaceRequest, v1.DropKeyspaceResponse),
};

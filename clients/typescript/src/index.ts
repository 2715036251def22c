/**
 * The client library for the Fulcrum key-value store. Start with {@link connect}.
 * @module fulcrum-client
 */

export {
  type Client,
  connect,
  type ConnectOptions,
  type CreateKeyspaceOptions,
  type KeyspaceOptions,
} from './client.js';
export type { CallOptions } from './core.js';
export type { SecurityOptions, TlsOptions } from './credentials.js';
export {
  AbortError,
  BatchError,
  ConditionFailedError,
  ConflictError,
  DecodeError,
  FulcrumError,
  InvalidError,
  LeaseLostError,
  TransactionAbortedError,
  UnavailableError,
  UnknownOutcomeError,
} from './errors.js';
export {
  type Bytes,
  decodeKey,
  encodeKey,
  type Float,
  float,
  type Key,
  type KeyPart,
  type Partition,
  partition,
  type Tuple,
  type Uuid,
  uuid,
} from './keys.js';
export { type Counter, DELETE_KEY, type Keyspace, type Merge, type Siblings } from './keyspace.js';
export type { Lease, LeaseOptions, Lock, LockOptions } from './lease.js';
export type { Mirror, MirrorOptions } from './mirror.js';
export type {
  AppendOptions,
  BatchOptions,
  Condition,
  Deleted,
  DeleteOptions,
  DeleteRangeOptions,
  ExpiryOptions,
  FollowOptions,
  IncrementOptions,
  KeyRange,
  PutManyOptions,
  PutOptions,
  ReadOptions,
  ReadRange,
  ScanOptions,
  WriteOptions,
} from './options.js';
export { outsideTransaction } from './scope.js';
export type { Snapshot, SnapshotOptions, SnapshotScanOptions } from './snapshot.js';
export type { RangeOptions, Transaction } from './transaction.js';
export {
  bytes,
  type Codec,
  type Entry,
  type Input,
  json,
  type KeyVersion,
  type HeldLock,
  type Row,
  text,
  type Written,
} from './values.js';
export type { ChangeOrigin, Watch, WatchEvent, WatchOptions } from './watch.js';
export type { Level, Mode, Receipt } from './wire.js';

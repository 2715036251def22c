// The public API of the package.

export { type Client, connect, type ConnectOptions, type CreateKeyspaceOptions } from './client.js';
export type { TlsOptions } from './connection.js';
export type { CallOptions } from './core.js';
export {
  AbortError,
  BatchError,
  ConditionFailedError,
  ConflictError,
  FulcrumError,
  InvalidError,
  LeaseLostError,
  TransactionAbortedError,
  UnavailableError,
  UnknownOutcomeError,
} from './errors.js';
export type * from './keyspace.js';
export type * from './lease.js';
export type { ReadOptions } from './requests.js';
export type * from './transaction.js';
export type * from './watch.js';
export type { Bytes, Condition, KeyRange, Level, Mode, Receipt, Value } from './wire.js';

// The public API of the package.

export { type Client, connect, type ConnectOptions, type CreateKeyspaceOptions } from './client.js';
export type { TlsOptions } from './connection.js';
export type { CallOptions } from './core.js';
export * from './errors.js';
export type * from './keyspace.js';
export type { Lease, LeaseOptions, Lock, LockOptions } from './lease.js';
export type { ReadOptions } from './requests.js';
export type { RangeOptions, Transaction } from './transaction.js';
export type * from './watch.js';
export type { Bytes, Condition, KeyRange, Level, Mode, Receipt, Value, Written } from './wire.js';

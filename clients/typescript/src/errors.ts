// The errors of the package. The client has already repeated every attempt that was safe to repeat.

import type { fulcrum } from '../generated/wire.js';
import { showKey } from './keys.js';

/** Base class of all errors of the package. */
export class FulcrumError extends Error {
  override name = this.constructor.name;
  /** Whether it is certain that the call changed nothing. */
  readonly nothingApplied: boolean = true;
  /** @internal The server's description, if a server reported the error. */
  declare details?: fulcrum.v1.Error;
  /** @internal Whether a proxy has rejected the request for its size. */
  declare isTooLarge?: boolean;

  /** `code` is a short stable name, such as `UNKNOWN_KEYSPACE`. */
  constructor(
    readonly code: string,
    message: string,
    options?: ErrorOptions,
  ) {
    super(message, options);
  }

  /** Returns the fields for `JSON.stringify`. */
  toJSON(): object {
    const { name, code, message, nothingApplied } = this;
    return { name, code, message, nothingApplied };
  }
}

/** What has failed, without the message's statement on the outcome and its advice. */
export const reasonOf = (error: Error): string => error.message.split('; ')[0]!;

/** Whether a request may have changed data although it has failed with this error. */
export const mayBeApplied = (error: unknown): boolean => !(error instanceof FulcrumError && error.nothingApplied);

/** The request was rejected, and would fail again, except after `NOT_WHOLE`. `code` gives the reason. */
export class InvalidError extends FulcrumError {}

/** The cluster could not serve the request in time. A later call can succeed. */
export class UnavailableError extends FulcrumError {}

/** Every attempt of a transaction was aborted, and its time limit has passed. */
export class TransactionAbortedError extends FulcrumError {}

/** A key of a leaderless keyspace has siblings. Read them with `siblings`, or merge them with `update`. */
export class ConflictError extends FulcrumError {}

/** The `signal` of the call was aborted. `cause` is the signal's reason. */
export class AbortError extends FulcrumError {
  constructor(cause: unknown) {
    super('CANCELLED', 'the call was cancelled; nothing was applied', { cause });
  }
}

/** A condition or a bound did not hold. */
export class ConditionFailedError extends FulcrumError {
  /**
   * `currentVersion` is undefined if the key had no value. `expiresAtMs` is the expiry of the counter whose bound has
   * refused a plain increment, in milliseconds since the Unix epoch. It is 0 for no expiry, and for other failures.
   */
  constructor(
    readonly keyspace: string,
    readonly key: Buffer,
    readonly currentVersion?: bigint,
    readonly expiresAtMs = 0,
  ) {
    super('CONDITION_FAILED', `the condition on ${showKey(key)} in '${keyspace}' does not hold; nothing was written`);
  }
}

/** The codec has rejected a stored value. `cause` is the codec's error. */
export class DecodeError extends FulcrumError {
  constructor(
    readonly key: Buffer,
    cause: unknown,
  ) {
    super('CODEC', `cannot decode the value of ${showKey(key)} (${cause}); read it with the codec bytes`, { cause });
  }
}

/** The write or the commit may have been applied. */
export class UnknownOutcomeError extends FulcrumError {
  override readonly nothingApplied = false;
  /**
   * Asks whether the transaction or the write was applied. Undefined means still unknown. The lookup aborts an undecided
   * transaction, but a write that has not arrived can still be applied. Batches, range deletes, locks and leaderless
   * writes have no lookup, and also give undefined.
   */
  lookUp: () => Promise<boolean | undefined> = async () => undefined;

  constructor(message: string, options?: ErrorOptions) {
    super('UNKNOWN', message, options);
  }
}

/** A lease or a lock has ended without a release. Another client may hold its keys now. */
export class LeaseLostError extends FulcrumError {
  /** `nothingApplied` is set if the fence of a transaction has noticed the loss. */
  constructor(
    reason: string,
    override readonly nothingApplied = false,
  ) {
    super('LEASE_LOST', `the lease was lost: ${reason}; stop the work that it protects`);
  }
}

/** Some writes or conditions of a batch failed. `errors` has one item per write: undefined if it was applied. */
export class BatchError extends FulcrumError {
  override readonly nothingApplied: boolean;

  constructor(readonly errors: (FulcrumError | undefined)[]) {
    const failed = errors.filter((error) => error !== undefined);
    super(failed[0]!.code, `${failed.length} of ${errors.length} writes failed; the first: ${failed[0]!.message}`);
    this.nothingApplied = errors.every((error) => error?.nothingApplied);
  }

  override toJSON(): object {
    return { ...super.toJSON(), errors: this.errors };
  }
}

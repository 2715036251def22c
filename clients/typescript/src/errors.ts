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

/** A condition or a lower bound did not hold. */
export class ConditionFailedError extends FulcrumError {
  /** `currentVersion` is undefined if the key had no value. */
  constructor(
    readonly keyspace: string,
    readonly key: Buffer,
    readonly currentVersion?: bigint,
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
  /** Asks whether a transaction has committed, and aborts it if it is undecided. Undefined means still unknown. */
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

/** Some writes of a batch failed. `errors` has one item per write, which is undefined if the write was applied. */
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

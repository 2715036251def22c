// Runs the attempts of a transaction, and sends each commit until its outcome is known.

import type { CallOptions, Core, Router } from './core.js';
import { backoffMs, Deadline, now } from './deadline.js';
import { failedCondition, hasCode, TransactionAbortedError, UnknownOutcomeError } from './errors.js';
import { Transaction } from './transaction.js';
import { numberOf, receiptOf, rpc, v1 } from './wire.js';

/** Groups reject attempts above this age. */
const ATTEMPT_MAX_MS = 30_000;
/** The end of the time limit is reserved for looking up an unknown outcome: a quarter of it, and at most this much. */
const LOOK_UP_MAX_MS = 1000;

type Work<T> = (t: Transaction) => T | Promise<T>;

/** Whether a new attempt can commit after this error. The abort of an operator is final. */
function canRestart(error: unknown): boolean {
  if (error instanceof TransactionAbortedError) return error.details?.abort?.kind !== v1.AbortCause.Kind.KIND_OPERATOR;
  return hasCode(error, 'OUTCOME_EXPIRED');
}

export async function transact<T>(core: Core, work: Work<T>, options: CallOptions | undefined): Promise<T> {
  const final = core.deadline(options);
  const deadline = new Deadline(final.leftMs - Math.min(final.leftMs / 4, LOOK_UP_MAX_MS), options?.signal);
  let firstAttempt: v1.ITransactionId | undefined;
  for (let count = 1; ; count++) {
    const clientId = await core.clientId.get(deadline);
    const id = clientId.transactionId();
    const attempt = new Attempt(core, id, firstAttempt, deadline, final, options);
    try {
      return await attempt.run(work);
    } catch (cause) {
      if (!attempt.mustRestart) throw cause;
      if (hasCode(cause, 'OUTCOME_EXPIRED')) core.clientId.discard(clientId);
      // Older transactions win conflicts, so every attempt keeps the age of the first one.
      firstAttempt ??= id;
      await deadline.sleep(backoffMs(count));
      if (deadline.signal?.aborted) throw deadline.error();
      if (!deadline.isOver) continue;
      const message = `gave up after ${count} attempts; the transaction was not applied; retry with a longer timeout`;
      throw new TransactionAbortedError('ABORTED', message, { cause });
    }
  }
}

class Attempt {
  /** Whether the attempt has failed in a way that another attempt can avoid. */
  mustRestart = false;
  private readonly begunAt = now();
  private readonly t: Transaction;

  constructor(
    private readonly core: Core,
    private readonly id: v1.ITransactionId,
    private readonly firstAttempt: v1.ITransactionId | undefined,
    private readonly deadline: Deadline,
    private readonly lookUpDeadline: Deadline,
    private readonly options: CallOptions | undefined,
  ) {
    this.t = new Transaction(core, id, deadline);
  }

  async run<T>(work: Work<T>): Promise<T> {
    let result: T;
    let request: v1.ICommitRequest;
    try {
      result = await work(this.t);
      this.t.isFinished = true;
      if (this.t.failure) throw this.t.failure;
      request = await this.t.commitRequest();
    } catch (error) {
      this.t.isFinished = true;
      // Reads from different moments can have caused the error. It counts only if they were consistent.
      const failure = this.t.failure ?? (await this.commit(this.t.validation()).catch((failure) => failure));
      this.mustRestart = canRestart(failure);
      throw this.mustRestart ? failure : error;
    }
    try {
      await this.commit(request);
      return result;
    } catch (error) {
      this.mustRestart = canRestart(error);
      throw error;
    }
  }

  private async commit(request: v1.ICommitRequest): Promise<void> {
    const { reads = [], ranges = [], conditions = [], writes = [] } = request;
    // A single read is consistent by itself.
    if (writes.length + conditions.length + ranges.length === 0 && reads.length <= 1) return;
    if (now() - this.begunAt > ATTEMPT_MAX_MS)
      throw new TransactionAbortedError('ABORTED', 'the attempt took over 30 s');
    const call = { commit: { ...request, firstAttempt: this.firstAttempt } };
    const home = writes[0] && { keyspace: writes[0].keyspace, key: writes[0].write?.key };
    let response: v1.CommitResponse;
    try {
      const send = (router: Router) => router.transactions.send(call, this.deadline);
      response = (await this.core.call(send, this.deadline, home && (async () => true))).commit!;
    } catch (error) {
      // `OUTCOME_EXPIRED` can also mean that the transaction has committed, and that its record has expired since.
      if (!home || !hasCode(error, 'UNKNOWN', 'OUTCOME_EXPIRED')) throw error;
      return this.settle(home, error);
    }
    this.t.observeReceipts(response.receipts);
    for (const receipt of response.receipts) this.options?.onReceipt?.(receiptOf(receipt));
    const failed = response.conditionFailed;
    if (failed) throw failedCondition(failed.key.keyspace, failed.key.key, failed);
  }

  /** Returns if the transaction has committed although its commit has no response. */
  private async settle(home: v1.IKeyRef, cause: Error): Promise<void> {
    const isCommitted = await this.lookUp(home, this.lookUpDeadline).catch(() => undefined);
    if (isCommitted) return;
    if (isCommitted === false) throw new TransactionAbortedError('ABORTED', 'the commit had no response', { cause });
    const message = 'the transaction may have committed; call `lookUp` of this error before you run it again';
    const lookUp = () => this.lookUp(home, this.core.deadline());
    throw Object.assign(new UnknownOutcomeError(message, { cause }), { lookUp });
  }

  /** Asks the home group for the decision. The group aborts the transaction if it is still undecided. */
  private async lookUp(firstWritten: v1.IKeyRef, deadline: Deadline): Promise<boolean | undefined> {
    const request = { id: this.id, firstWritten, firstWrittenVerified: true, settle: true };
    const { state, parts } = await this.core.unary(rpc.transactionOutcome, request, deadline);
    for (const { requests } of this.t.keyspaces) {
      for (const { group } of parts) requests.session.unknownGroups.add(numberOf(group));
    }
    const { STATE_COMMITTED, STATE_ABORTED } = v1.TransactionOutcomeResponse.State;
    return state === STATE_COMMITTED || state === STATE_ABORTED ? state === STATE_COMMITTED : undefined;
  }
}

// An update that continues as a transaction, so that other writers cannot starve it.

import { Attempt, ATTEMPT_MAX_MS, beforeLookUp, canRestart, isStarving } from './attempt.js';
import type { CallOptions } from './core.js';
import { backoffMs, type Deadline, now } from './deadline.js';
import { History } from './history.js';
import { Reader } from './reader.js';
import type { Requests } from './requests.js';
import { Written } from './values.js';
import * as wire from './wire.js';
import { hasCode, v1 } from './wire.js';

/** Returns the write that replaces the values of a key. */
type Change = (values: v1.Value[]) => Promise<v1.IWrite>;

/**
 * Continues an update as a transaction with the age of the call.
 *
 * After undefined, nothing was applied and compare-and-set must continue: the keyspace has no transactions any more, or
 * the attempts have used up the deadline or the maximum age of a transaction.
 */
export async function rewriteInTransaction(
  requests: Requests,
  key: Buffer,
  change: Change,
  { begunAt, deadline, options }: { begunAt: number; deadline: Deadline; options: CallOptions },
): Promise<Written | undefined> {
  const { core } = requests;
  const firstAttempt = (await core.clientId(deadline)).beginTransaction();
  firstAttempt.begunAtMs = wire.numberOf(firstAttempt.begunAtMs!) - Math.floor(now() - begunAt);

  const history = new History();
  for (let count = 1; !deadline.isOver && now() < history.begunAt + ATTEMPT_MAX_MS; count++) {
    history.transactionAttempt = count;
    const id = (await core.clientId(deadline)).beginTransaction();
    const reader = new Reader(core, { id, firstAttempt }, deadline, isStarving(count - 1, history.begunAt), history);
    const attempt = new Attempt(core, reader, { deadline, lookUp: deadline, options });

    const result = await rewriteOnce(attempt, requests, key, change);
    if (result === 'unsupported') break;
    if (result !== 'aborted') return result;
    await deadline.sleep(backoffMs(count));
  }
  return undefined;
}

async function rewriteOnce(
  attempt: Attempt,
  requests: Requests,
  key: Buffer,
  change: Change,
): Promise<Written | 'aborted' | 'unsupported'> {
  attempt.keyspaces.add(requests);
  const state = attempt.state(requests.keyspace, key);
  let isCommitting = false;
  try {
    await attempt.observe([state]);
    const stored = state.observed!.value;
    const write = await change(stored ? [stored] : []);

    isCommitting = true;
    attempt.limits.deadline = beforeLookUp(attempt.limits.lookUp);
    await attempt.commit([{ keyspace: state.keyspace, write }], []);
    const { version, receipt } = attempt.result!;
    const outcome = new v1.WriteOutcome({ applied: { version, existed: Boolean(stored) } });
    return new Written(key, outcome, wire.receiptOf(receipt!));
  } catch (error) {
    // An error of `change` is final, even if it is the abort of another transaction.
    const isOwn = attempt.failure || isCommitting;
    if (isOwn && canRestart(error)) return 'aborted';
    if (isOwn && hasCode(error, 'NO_TRANSACTIONS')) return 'unsupported';
    throw error;
  } finally {
    attempt.reader.release();
  }
}

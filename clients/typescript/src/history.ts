// The history of a call. With it, routers count the call once, however many requests it needs.

import { now } from './deadline.js';
import { v1 } from './wire.js';

type State = v1.CallHistory.State;
const { STATE_UNSPECIFIED, STATE_ANSWERED, STATE_FAILED, STATE_CONCURRENT } = v1.CallHistory.State;
/** No router's metrics keep a request that ends with these errors. */
const UNCOUNTED_CODES = ['STOPPED', 'RECONNECT', 'UNAUTHENTICATED'];

/** Routers count an error of the caller as an answer. Undefined is an error that no router has sent. */
export function stateAfter(error: v1.Error | undefined): State {
  if (!error || UNCOUNTED_CODES.includes(error.code)) return STATE_UNSPECIFIED;
  return error.action === v1.ErrorAction.ERROR_ACTION_FIX_REQUEST ? STATE_ANSWERED : STATE_FAILED;
}

export function stateAfterBatch(answer: v1.PipelineAnswer): State {
  const { items } = (answer.batchGet ?? answer.batchWrite)!;
  return items.some(({ error }) => stateAfter(error ?? undefined) === STATE_FAILED) ? STATE_FAILED : STATE_ANSWERED;
}

/** All requests of a call share this object. One at a time holds the state, so that each change counts once. */
export class History {
  begunAt = now();
  transactionAttempt = 0;
  /** The keyspace in which a transaction counts. */
  keyspace?: string;
  private state: State = STATE_UNSPECIFIED;
  private isHeld = false;
  private isFirst = true;
  private isFrozen = false;

  /** Returns what the request carries. The caller passes that to `endRequest`, also after a cancellation. */
  beginRequest(): v1.ICallHistory | undefined {
    const state = this.isHeld ? STATE_CONCURRENT : this.state;
    this.isHeld ||= !this.isFrozen;
    if (this.isFirst && this.transactionAttempt === 0) {
      this.isFirst = false;
      return undefined;
    }

    const elapsedUs = Math.round((now() - this.begunAt) * 1000);
    return { elapsedUs, state, transactionAttempt: this.transactionAttempt, keyspace: this.keyspace };
  }

  endRequest(sent: v1.ICallHistory | undefined, state: State = STATE_ANSWERED): void {
    if (this.isFrozen || !this.isHeld || sent?.state === STATE_CONCURRENT) return;
    this.isHeld = false;
    this.state = state || this.state;
  }

  /** Returns a copy whose state never changes. Routers count a lookup only if the transaction has committed. */
  frozen(): History {
    const copy: History = Object.assign(new History(), this);
    copy.isFrozen = true;
    return copy;
  }

  /** A part of a batch has failed for good. Answers to its other parts must not count as a recovery. */
  keepFailed(): void {
    this.isHeld ||= this.state === STATE_FAILED;
  }
}

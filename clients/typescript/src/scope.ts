// Which transaction's function the current code runs in. Timers and callbacks inherit that knowledge.
//
// Until the outer call has returned, the code cannot write plainly or start a transaction of the same client, and the
// attempt notes its plain reads. Node does not tell an awaited call from that of a timer or listener, which would take
// a result for a commit. A call therefore joins a transaction only through `t`.

import { AsyncLocalStorage } from 'node:async_hooks';
import * as check from './arguments.js';
import type { Core } from './core.js';
import type { Coverage, ReadSet } from './read-set.js';
import { invalid } from './wire.js';

/** @internal A call of `Client.transact`. All its attempts share this object. */
export type OuterCall = { hasReturned: boolean };

/** @internal A run of a transaction's function, or of an inner function that has joined it. */
export interface Scope {
  core: Core;
  call: OuterCall;
  /** What the attempt has read outside its transaction. All scopes of an attempt share it. */
  plainReads: ReadSet;
  lastInnerCall?: Promise<unknown>;
}

// A program can load the package twice, as an ES module and as CommonJS. Both copies must know the same scopes.
const SCOPES = Symbol.for('fulcrum.scopes');
const scopes = ((globalThis as { [SCOPES]?: AsyncLocalStorage<Scope[]> })[SCOPES] ??= new AsyncLocalStorage());

/** @internal Innermost first. */
export const enclosing = (): Scope[] => scopes.getStore()?.filter(({ call }) => !call.hasReturned) ?? [];

/** @internal */
export function runInScope<T>(scope: Scope, work: () => T): T {
  return scopes.run([scope, ...enclosing()], work);
}

/**
 * Lets `work` read and write from inside a transaction's function, without being a part of that transaction. Its writes
 * and transactions are applied at once. They are applied again in each attempt, and stay if the transaction fails. The
 * same holds for the timers that `work` starts. The transaction may write keys that `work` has read, although its
 * commit does not check these reads.
 * @throws The error of `work`.
 * @example await outsideTransaction(() => stats.increment('attempts'));
 */
export function outsideTransaction<T>(work: () => T): T {
  check.callback(work, 'the argument of outsideTransaction');
  return enclosing().length === 0 ? work() : scopes.run([], work);
}

/** @internal Rejects a write that each attempt of an enclosing transaction would repeat. */
export function checkOutsideTransaction(): void {
  if (enclosing().length === 0) return;
  const reason = "a transaction's function writes outside its transaction, so each attempt would repeat the write";
  const advice = 'write through `t`, as in t.put(keyspace, key, value), or use outsideTransaction(() => ...)';
  throw invalid(`${reason}; nothing was applied; ${advice}`);
}

/** @internal Notes a read on the enclosing attempts. A transaction passes its own `plainReads` as `except`. */
export function noteKeys(keyspace: string, keys: Buffer[], except?: ReadSet): void {
  for (const { plainReads } of enclosing()) {
    if (plainReads === except) continue;
    for (const key of keys) plainReads.addKey(keyspace, key);
  }
}

/** @internal Like `noteKeys`, for a range. */
export function noteRange(keyspace: string, coverage: Coverage, except?: ReadSet): void {
  for (const { plainReads } of enclosing()) {
    if (plainReads !== except) plainReads.addRange(keyspace, coverage);
  }
}

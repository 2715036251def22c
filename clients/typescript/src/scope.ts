// Which transaction's function the current code runs in. Timers and callbacks inherit that knowledge.
//
// | the code comes from                         | a transaction of the same client | any other write |
// | ------------------------------------------- | -------------------------------- | --------------- |
// | a running attempt                           | joins it                         | fails           |
// | an ended attempt, while the outer call runs | fails                            | fails           |
// | an outer call that has returned             | commits alone                    | is applied      |

import { AsyncLocalStorage } from 'node:async_hooks';
import * as check from './arguments.js';
import type { Core } from './core.js';
import type { Transaction } from './transaction.js';
import { invalid } from './wire.js';

/** @internal A call of `transact` that has joined no other. All its attempts share this object. */
export type OuterCall = { hasReturned: boolean };

/** @internal A run of a transaction's function, or of an inner function that has joined it. */
export type Scope = { transaction: Transaction; core: Core; call: OuterCall; lastInnerCall?: Promise<unknown> };

// A program can load the package twice, as an ES module and as CommonJS. Both copies must know the same scopes.
const SCOPES = Symbol.for('fulcrum.scopes');
const scopes = ((globalThis as { [SCOPES]?: AsyncLocalStorage<Scope[]> })[SCOPES] ??= new AsyncLocalStorage());

/** Innermost first. */
const enclosing = (): Scope[] => scopes.getStore()?.filter(({ call }) => !call.hasReturned) ?? [];

/** @internal */
export function currentScope(core: Core): Scope | undefined {
  return enclosing().find((scope) => scope.core === core);
}

/** @internal */
export function runInScope<T>(scope: Scope, work: () => T): T {
  return scopes.run([scope, ...enclosing()], work);
}

/**
 * Lets `work` write from inside a transaction's function, without being a part of that transaction. Its writes and
 * transactions are applied at once. They are applied again in each attempt, and stay if the transaction fails. The same
 * holds for the timers that `work` starts.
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

// Locks are not reentrant. The work of `withLock` would wait for ever if it took the same lock again.

import { AsyncLocalStorage } from 'node:async_hooks';
import { clearTimeout, setTimeout } from 'node:timers';
import { showKey } from './keys.js';
import { acquire, type Handle, type Lock, type LockOptions } from './lease.js';
import { hasCode, invalid } from './wire.js';

const enclosing = new AsyncLocalStorage<Lock<any>[]>();

const heldLocks = () => enclosing.getStore()?.filter((lock) => !lock.signal.aborted) ?? [];

/** Runs the work of `withLock`. */
export function runUnder<V, T>(lock: Lock<V>, work: (lock: Lock<V>) => T): T {
  return enclosing.run([lock, ...heldLocks()], work, lock);
}

/**
 * Waits for a lock. If enclosing work holds it, an unlimited wait fails after the client's timeout. It cannot fail at
 * once, because the work may end without awaiting this call.
 * @internal
 */
export async function acquireUnlessNested<V>(keyspace: Handle<V>, key: Buffer, options: LockOptions<V>) {
  const { core, keyspace: name } = keyspace.requests;
  const outer = heldLocks().find(
    (lock) => lock.requests.core === core && lock.requests.keyspace === name && lock.key.equals(key),
  );
  if (!outer || options.timeoutMs !== undefined) return acquire(keyspace, key, options);

  const nested = new AbortController();
  const timer = setTimeout(() => outer.signal.aborted || nested.abort(), core.deadline().leftMs);
  const signal = AbortSignal.any(options.signal ? [options.signal, nested.signal] : [nested.signal]);
  try {
    return await acquire(keyspace, key, { ...options, signal });
  } catch (error) {
    if (!nested.signal.aborted || !hasCode(error, 'CANCELLED')) throw error;
    const reason = `an enclosing withLock holds the lock ${showKey(key)}, and locks are not reentrant`;
    throw invalid(`${reason}; it was not taken again; pass the held lock to the inner code, or set timeoutMs`);
  } finally {
    clearTimeout(timer);
  }
}

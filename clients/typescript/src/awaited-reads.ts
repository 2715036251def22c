// Notices a forgotten `await` in a transaction. Its function would otherwise commit writes that rest on a promise.

import { invalid } from './wire.js';

/** Reports that it is awaited. `await` calls `then` only for a subclass of `Promise`. */
class TrackedPromise<T> extends Promise<T> {
  static override readonly [Symbol.species] = Promise;
  onAwait?: () => void;

  override then<A = T, B = never>(
    onResult?: ((result: T) => A | PromiseLike<A>) | null,
    onError?: ((error: unknown) => B | PromiseLike<B>) | null,
  ): Promise<A | B> {
    this.onAwait?.();
    return super.then(onResult, onError);
  }
}

/** The reads of one attempt. */
export class AwaitedReads {
  /** The reads whose results the function has not received. */
  private readonly outstanding = new Set<Promise<unknown>>();

  /** Returns the promise for the function. */
  track<T>(read: Promise<T>): Promise<T> {
    this.outstanding.add(read);
    const finish = () => this.outstanding.delete(read);
    const tracked = new TrackedPromise<T>((resolve, reject) => read.then(resolve, reject));
    tracked.onAwait = () => read.then(finish, finish);
    return tracked;
  }

  /** Throws if a read is still running, or was never awaited. */
  checkAwaited(): void {
    if (this.outstanding.size === 0) return;
    throw invalid('a read or range delete was not awaited; nothing was applied; await each of them, also in loops');
  }
}

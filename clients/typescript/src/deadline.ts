// Time limits and cancellation.

import { performance } from 'node:perf_hooks';
import { clearTimeout, setTimeout } from 'node:timers';
import { AbortError, type FulcrumError, UnavailableError } from './errors.js';

/** The longest delay of `setTimeout`. */
const TIMER_MAX_MS = 2 ** 31 - 1;
const FIRST_PAUSE_MS = 5;
const LONGEST_PAUSE_MS = 200;

/** Milliseconds on a monotonic clock. */
export const now = (): number => performance.now();

/** The pause after this many failed attempts. It is random, so that clients do not retry together. */
export function backoffMs(failures: number): number {
  const limitMs = Math.min(FIRST_PAUSE_MS * 2 ** (failures - 1), LONGEST_PAUSE_MS);
  return limitMs * (0.5 + Math.random() / 2);
}

/** The callbacks of each signal. They share one listener, because Node warns above 10 listeners. */
const callbacks = new WeakMap<AbortSignal, Set<() => void>>();

/** Calls `callback` when the signal is aborted. Returns a function that removes the callback. */
export function onAbort(signal: AbortSignal, callback: () => void): () => void {
  const all = callbacks.get(signal) ?? new Set();
  if (!callbacks.has(signal)) {
    callbacks.set(signal, all);
    signal.addEventListener('abort', () => all.forEach((call) => call()));
  }
  all.add(callback);
  return () => all.delete(callback);
}

/** The time limit and the signal of one call, over all its attempts. */
export class Deadline {
  readonly at: number;
  private keepsAlive = true;

  constructor(
    timeoutMs: number,
    readonly signal?: AbortSignal,
  ) {
    this.at = now() + timeoutMs;
  }

  /** A deadline whose waits do not keep the process alive. */
  static inBackground(timeoutMs: number, signal?: AbortSignal): Deadline {
    const deadline = new Deadline(timeoutMs, signal);
    deadline.keepsAlive = false;
    return deadline;
  }

  get leftMs(): number {
    return this.at - now();
  }

  get isOver(): boolean {
    return this.signal?.aborted || this.leftMs <= 0;
  }

  /** The error of a call that ends before it has changed anything. */
  error(): FulcrumError {
    if (this.signal?.aborted) return new AbortError(this.signal.reason);
    return new UnavailableError('DEADLINE_EXCEEDED', 'the call timed out; nothing was applied; retry it later');
  }

  /** Waits for a promise until the deadline. The timer keeps the process alive meanwhile, which no socket does. */
  race<T>(promise: Promise<T>, error = () => this.error()): Promise<T> {
    return new Promise((resolve, reject) => {
      const end = () => {
        clear();
        reject(error());
      };

      const delayMs = Math.min(Math.max(Math.ceil(this.leftMs), 1), TIMER_MAX_MS);
      const timer = setTimeout(end, delayMs);
      if (!this.keepsAlive) timer.unref();
      const stopListening = this.signal && onAbort(this.signal, end);
      const clear = () => {
        clearTimeout(timer);
        stopListening?.();
      };

      promise.then(resolve, reject).then(clear);
      if (this.signal?.aborted) end();
    });
  }

  /** Waits for `ms`, or until the deadline. */
  async sleep(ms: number): Promise<void> {
    const wakeUp = new Deadline(Math.min(ms, this.leftMs), this.signal);
    wakeUp.keepsAlive = this.keepsAlive;
    const never = new Promise(() => {});
    await wakeUp.race(never).catch(() => {});
  }
}

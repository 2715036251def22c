// The buffered writes of one key in a transaction.

import { ConditionFailedError, InvalidError } from './errors.js';
import { showKey } from './keys.js';
import * as option from './options.js';
import * as wire from './wire.js';
import { v1 } from './wire.js';

/** A buffered write. An increment has `by`, a put has `value`, and a delete has neither. */
export type Step = option.IncrementOptions & { by?: bigint; value?: Buffer; keepExpiry?: boolean };
/** What a transaction knows about one key. */
export type KeyState = { keyspace: string; key: Buffer; observed?: v1.Observed; steps: Step[] };

export const isIncrement = (step: Step) => step.by !== undefined;
const isDelete = (step: Step) => !step.value && !isIncrement(step);
export const hasBound = ({ steps }: KeyState) => steps.some(({ atLeast, atMost }) => (atLeast ?? atMost) !== undefined);
export const isDeleted = ({ steps }: KeyState) => steps.slice(-1).some(isDelete);
export const dependsOnStored = ({ steps }: KeyState) => !steps[0] || isIncrement(steps[0]);

/** Applies the writes of a key to its stored value, like a group does. */
function applySteps({ keyspace, key, steps }: KeyState, stored: v1.Value | undefined): Step {
  let current: Step = { value: stored ? wire.bufferOf(stored.value) : undefined, keepExpiry: true };
  for (const step of steps) {
    if (step.by === undefined) {
      current = step.keepExpiry ? { ...current, value: step.value } : step;
      continue;
    }

    const text = `${current.value ?? 0}`;
    const sum = /^-?\d{1,19}$/.test(text) ? BigInt(text) + step.by : undefined;
    if (sum === undefined || BigInt.asIntN(64, sum) !== sum) {
      throw new InvalidError(
        'NOT_INCREMENTED',
        `${showKey(key)} is not a counter, or would overflow; nothing was applied`,
      );
    }
    if (sum < (step.atLeast ?? sum) || sum > (step.atMost ?? sum)) throw new ConditionFailedError(keyspace, key);

    const value = Buffer.from(`${sum}`);
    current = current.value ? { ...current, value } : { value, ttlMs: step.ttlMs };
  }
  return current;
}

/** The value that the transaction sees. A value that it has written has no version and no expiry yet. */
export function overlay(state: KeyState, stored: v1.Value | undefined): v1.Value | undefined {
  if (state.steps.length === 0) return stored ?? undefined;
  const { value } = applySteps(state, stored);
  return value && new v1.Value({ value });
}

/** Combines the writes of a key, because a commit has one write per key. */
export function combineSteps(state: KeyState): v1.IWrite {
  const { key, steps, observed } = state;
  if (!steps.every(isIncrement)) {
    const { value, ttlMs, keepExpiry } = applySteps(state, observed?.value);
    return value ? { key, put: { value, ttlMs, keepExpiry } } : { key, delete: {} };
  }

  // Later increments shift each bound. The tightest one of each side then implies the others.
  let sum = 0n;
  let lower: bigint | undefined;
  let upper: bigint | undefined;
  for (const { by = 0n, atLeast, atMost } of steps) {
    sum += by;
    if (lower !== undefined) lower += by;
    if (upper !== undefined) upper += by;
    if (atLeast !== undefined && atLeast >= (lower ?? atLeast)) lower = BigInt(atLeast);
    if (atMost !== undefined && atMost <= (upper ?? atMost)) upper = BigInt(atMost);
  }
  return { key, increment: option.incrementToWire(sum, { ttlMs: steps[0]!.ttlMs, atLeast: lower, atMost: upper }) };
}

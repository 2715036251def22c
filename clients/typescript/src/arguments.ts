// Checks of arguments. JavaScript accepts any argument, and a misread one could act on the wrong keys or drop a
// condition. Each error therefore names the right form, before anything is sent.

import { isUint8Array } from 'node:util/types';

/** Throws unless `value` is valid for the option or argument `name`. */
export type Check = (value: unknown, name: string) => void;

/** The checks of all options of a call. */
export type Checks<Options> = Record<keyof Options, Check>;

/** Describes a wrong argument. It does not show text or bytes, which can be secret. */
export function kindOf(value: unknown): string {
  if (value == null || ['number', 'boolean', 'bigint'].includes(typeof value)) return `${value}`;
  if (value === '') return 'an empty string';
  if (Array.isArray(value)) return 'an array';
  if (isUint8Array(value)) return 'bytes';
  if (typeof value !== 'object') return `a ${typeof value}`;
  return isObject(value) ? 'an object' : `an instance of ${value.constructor?.name}`;
}

export const wrongType = (name: string, form: string, value: unknown) =>
  new TypeError(`${name} must be ${form}, not ${kindOf(value)}`);

/** Compares no prototypes, because test runners such as Jest have their own `Object`. */
export const isObject = (value: unknown): value is Record<string, unknown> =>
  Object.prototype.toString.call(value) === '[object Object]';

export function is(form: string, isValid: (value: any) => boolean): Check {
  return (value, name) => {
    if (!isValid(value)) throw wrongType(name, form, value);
  };
}

function number(form: string, isInRange: (value: number) => boolean): Check {
  return (value, name) => {
    if (typeof value !== 'number') throw wrongType(name, form, value);
    if (!isInRange(value)) throw new RangeError(`${name} must be ${form}, not ${value}`);
  };
}

export const flag = is('true or false', (value) => typeof value === 'boolean');
export const string = is('a string', (value) => typeof value === 'string');
export const nonEmpty = is('a string that is not empty', (value) => typeof value === 'string' && value !== '');
export const callback = is('a function', (value) => typeof value === 'function');
export const signal = is('an AbortSignal', (value) => typeof value?.aborted === 'boolean');
export const list = is('an array, such as [key]', Array.isArray);
export const count = number('a whole number, 0 or more', (value) => Number.isSafeInteger(value) && value >= 0);
export const duration = number('a finite number of milliseconds above 0', (ms) => ms > 0 && ms <= 2 ** 50);
export const timeout = number('a number of milliseconds above 0', (ms) => ms > 0);
export const wait = number('a number of milliseconds, 0 or more', (ms) => ms >= 0);

export const integer: Check = (value, name) => {
  if (typeof value !== 'bigint') return number('a safe integer or a bigint', Number.isSafeInteger)(value, name);
  if (BigInt.asIntN(64, value) !== value)
    throw new RangeError(`${name} must fit into 64 bits, which ${value} does not`);
};

/** For an option that its conversion checks. */
export const converted: Check = () => {};

export const CALL = { timeoutMs: timeout, signal, onReceipt: callback };
export const RANGE = { prefix: converted, start: converted, end: converted };
export const READ_RANGE = { ...RANGE, after: converted };

/** The forms of options that other packages and stores name differently. */
const SUGGESTIONS = new Map([
  ['ifabsent', "if: 'absent'"],
  ['nx', "if: 'absent'"],
  ['ifexists', "if: 'exists'"],
  ['ifversion', 'if: { version }'],
  ['ifvalue', 'if: { value }'],
  ['maxstale', 'level: { boundedMs }'],
]);

function unknownOption(call: string, name: string, checks: object): TypeError {
  const known = Object.keys(checks);
  const plain = name.toLowerCase().replaceAll('_', '');
  const similar = known.find((each) => [plain, `${plain}ms`].includes(each.toLowerCase()));
  const form = similar ?? SUGGESTIONS.get(plain);

  const advice = form && known.includes(form.split(':')[0]!) ? `use { ${form} }` : `it has ${known.join(', ')}`;
  return new TypeError(`${call} has no option '${name}'; ${advice}`);
}

/** The default of every argument `options`. It needs no check. */
export const NO_OPTIONS = Object.freeze({});

/** Without these options, a call selects all keys or has no condition. A missing variable must not have that effect. */
const RESTRICTIONS = ['key', 'prefix', 'if', 'conditions'];

/**
 * An option that is undefined counts as absent, unless it restricts the call. Returns a copy, which a call must use
 * after its first `await`, because the caller can change the object for its next call.
 */
export function checkOptions<Options>(call: string, options: Options, checks: NoInfer<Checks<Options>>): Options {
  if (options === NO_OPTIONS) return options;
  if (!isObject(options)) {
    throw wrongType(`the options of ${call}`, `an object such as { ${Object.keys(checks)[0]} }`, options);
  }

  const copy: Record<string, unknown> = {};
  for (const name in options) {
    const value = options[name];
    if (!Object.hasOwn(checks, name)) throw unknownOption(call, name, checks);
    if (value !== undefined) checks[name as keyof Options](value, name);
    else if (RESTRICTIONS.includes(name)) {
      const what = name === 'if' || name === 'conditions' ? 'condition' : name;
      throw new TypeError(`the ${what} of ${call} is undefined; pass one, or omit it`);
    }
    copy[name] = name === 'level' || name === 'accept' ? structuredClone(value) : value;
  }
  return copy as Options;
}

// JSON that keeps the value of every number, or fails. clients/README.md defines the rules of all packages.
//
// `JSON.parse` hides a repeated name, and `JSON.stringify` drops or changes some values in silence.

import { isDate } from 'node:util/types';
import { isObject, kindOf } from './arguments.js';

/** The tokens of valid JSON, without commas and colons. */
const TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|[[\]{}]|[\w.+-]+/g;
/** Every unsafe integer matches. */
const MANY_DIGITS = /\d{16}/;

/** Encodes a value. Throws a `TypeError` for any part that JSON would drop or change. */
export function stringify(root: unknown): string {
  const path: (string | number)[] = [];
  const ancestors = new Set<object>();

  function reject(what: string, advice = 'convert it, or leave it out'): never {
    const place = path.map((name) => `[${JSON.stringify(name)}]`).join('');
    throw new TypeError(`value${place} must be JSON data, not ${what}; nothing was sent; ${advice}`);
  }

  function encode(given: any): string {
    if (isDate(given) && Number.isNaN(given.getTime())) reject('an invalid Date');
    const value = typeof given === 'object' && given?.toJSON ? given.toJSON(`${path.at(-1) ?? ''}`) : given;
    if (typeof value === 'string') return JSON.stringify(value);
    if (value === null || typeof value === 'boolean' || typeof value === 'bigint') return `${value}`;
    if (Number.isFinite(value)) return formatNumber(value);
    if (typeof value !== 'object') reject(kindOf(value));
    if (ancestors.has(value)) reject('a cycle');

    ancestors.add(value);
    const encoded = Array.isArray(value) ? encodeArray(value) : encodeObject(value);
    ancestors.delete(value);
    return encoded;
  }

  function encodeMember(value: unknown, name: string | number): string {
    path.push(name);
    const encoded = encode(value);
    path.pop();
    return encoded;
  }

  function encodeArray(array: unknown[]): string {
    if (Object.keys(array).length > array.length) reject('an array with named properties');
    // Unlike `map`, this visits holes.
    return `[${Array.from(array, encodeMember).join(',')}]`;
  }

  function encodeObject(object: object): string {
    if (!isPlain(object)) reject(`an instance of ${object.constructor?.name}`, 'convert it, or give it a toJSON');
    const isEnumerable = (key: symbol) => Object.prototype.propertyIsEnumerable.call(object, key);
    if (Object.getOwnPropertySymbols(object).some(isEnumerable)) reject('an object with a symbol as a key');

    const members = Object.entries(object).map(([name, one]) => `${JSON.stringify(name)}:${encodeMember(one, name)}`);
    return `{${members.join(',')}}`;
  }

  return encode(root);
}

/** An instance of a class can have state that is no property. Test runners such as Jest have their own `Object`. */
function isPlain(object: object): boolean {
  const prototype = Object.getPrototypeOf(object);
  return isObject(object) && (prototype === null || Object.getPrototypeOf(prototype) === null);
}

function formatNumber(number: number): string {
  if (Object.is(number, -0)) return '-0';
  // Without an exponent, the number would read back as a bigint.
  return Math.abs(number) > Number.MAX_SAFE_INTEGER ? number.toExponential() : `${number}`;
}

/** Decodes JSON. An unsafe integer becomes a bigint. Throws for any other number that would change. */
export function parse(json: string): unknown {
  const parsed = JSON.parse(json);
  if (!MANY_DIGITS.test(json) && JSON.stringify(parsed) === json) return parsed;

  // `JSON.parse` has checked the syntax.
  const tokens = json.match(TOKEN)!.values();
  const next = () => tokens.next().value!;
  return parseValue(next(), next);
}

function parseValue(first: string, next: () => string): unknown {
  if (first === '[') return parseArray(next);
  if (first === '{') return parseObject(next);
  return /^[-\d]/.test(first) ? parseNumber(first) : JSON.parse(first);
}

function parseArray(next: () => string): unknown[] {
  const items = [];
  for (let token = next(); token !== ']'; token = next()) items.push(parseValue(token, next));
  return items;
}

function parseObject(next: () => string): object {
  const members = new Map<string, unknown>();
  for (let token = next(); token !== '}'; token = next()) {
    const name = JSON.parse(token);
    if (members.has(name)) throw new SyntaxError(`an object has the name ${token.slice(0, 40)} twice`);
    members.set(name, parseValue(next(), next));
  }
  // An assignment to `__proto__` would set the prototype.
  return Object.fromEntries(members);
}

function parseNumber(token: string): number | bigint {
  const number = Number(token);
  if (/^-?\d+$/.test(token)) return Number.isSafeInteger(number) ? number : BigInt(token);
  // The nearest number has the same sign and size, unless it is 0 or infinite. The digits therefore decide.
  if (Number.isFinite(number) && significantDigits(`${number}`) === significantDigits(token)) return number;
  throw new RangeError(`a number would change ${token.slice(0, 40)} to ${number}`);
}

/** Returns the digits from the first to the last that is not 0. */
const significantDigits = (number: string) => /^[-0]*(\d*[1-9])?/.exec(number.replace('.', ''))![1];

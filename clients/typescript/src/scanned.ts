// What the scans of one attempt have found. A scan asks only for keys that no earlier scan has covered.

import { toBinary } from './keys.js';
import type { v1 } from './wire.js';

/** The first key of a range, and the first key after it, as binary strings. */
export type Span = readonly [start: string, end: string];
type Bounds = { prefix: Buffer; start: Buffer; end: Buffer };
type Read = v1.IRangeRead & Bounds & { keyspace: string };

/** Stands for an open end. It lies above all keys and their successors. */
const NO_END = '\xff'.repeat(4098);
const LIMIT_MAX = 2 ** 32 - 1;

const overlap = (a: Span, b: Span): Span => [a[0] > b[0] ? a[0] : b[0], a[1] < b[1] ? a[1] : b[1]];
const hasKeys = ([start, end]: Span) => start < end;
export const contains = ([start, end]: Span, key: string) => start <= key && key < end;
export const fromBinary = (key: string) => Buffer.from(key, 'latin1');

export function afterPrefix(prefix: string): string {
  let length = prefix.length;
  while (prefix[length - 1] === '\xff') length--;
  return length === 0 ? NO_END : prefix.slice(0, length - 1) + String.fromCharCode(prefix.charCodeAt(length - 1) + 1);
}

export function spanOf(bounds: Bounds): Span {
  const prefix = toBinary(bounds.prefix);
  return overlap([prefix, afterPrefix(prefix)], [toBinary(bounds.start), toBinary(bounds.end) || NO_END]);
}

/** The part of a range that a scan has covered when it reaches the key `last`. */
export function spanThrough([start, end]: Span, last: Uint8Array, reverse?: boolean | null): Span {
  return reverse ? [toBinary(last), end] : [start, `${toBinary(last)}\0`];
}

/** The stored rows of one keyspace. */
export class ScannedRows {
  readonly rows = new Map<string, v1.Value | undefined>();
  /** The keys that no scan has covered, in ascending order. */
  unread: Span[] = [['', NO_END]];
}

/** Reads the unread parts of one range, in its direction. */
export class RangeScan {
  readonly span: Span;
  /** The next part to read, if any. */
  unread: Span | undefined;

  constructor(
    readonly scanned: ScannedRows,
    readonly read: Read,
  ) {
    const [prefix, start, end] = [toBinary(read.prefix), toBinary(read.start), toBinary(read.end)];
    this.span = spanOf(read);

    // Unusual bounds always reach the servers, which can reject them.
    const isUsual = hasKeys(this.span) && [start, end].every((bound) => !bound || bound.startsWith(prefix));
    this.unread = isUsual ? this.firstUnread() : this.span;
  }

  /** The part of the range that precedes `unread`. */
  get known(): Span {
    if (!this.unread) return this.span;
    return this.read.reverse ? [this.unread[1], this.span[1]] : [this.span[0], this.unread[0]];
  }

  request([start, end]: Span, limit: number): v1.IRangeRead {
    return {
      ...this.read,
      start: start === this.span[0] ? this.read.start : fromBinary(start),
      end: end === this.span[1] ? this.read.end : fromBinary(end),
      limit: limit > LIMIT_MAX ? 0 : limit,
    };
  }

  /** Records the response to `request`. A full page covers the part only up to its last key. */
  add(part: Span, limit: number, { rows }: v1.RangeRows): void {
    const [start, end] = rows.length === limit ? spanThrough(part, rows.at(-1)!.key, this.read.reverse) : part;

    const { scanned } = this;
    for (const { key, value } of rows) {
      if (!scanned.rows.has(toBinary(key))) scanned.rows.set(toBinary(key), value);
    }
    if (start < end) {
      const sides = (old: Span) => [overlap(old, ['', start]), overlap(old, [end, NO_END])];
      scanned.unread = scanned.unread.flatMap(sides).filter(hasKeys);
    }
    this.unread = this.firstUnread();
  }

  private firstUnread(): Span | undefined {
    const parts = this.scanned.unread.map((part) => overlap(part, this.span)).filter(hasKeys);
    return parts.at(this.read.reverse ? -1 : 0);
  }
}

// The keys and ranges that an attempt has read.

import { toBinary } from './keys.js';
import { contains, type Span, spanThrough } from './scanned.js';

/** The keys that a read has covered. A running scan extends them with each row. */
export type Coverage = { span: Span };

export class ReadSet {
  private readonly keys = new Set<string>();
  private readonly ranges: { keyspace: string; coverage: Coverage }[] = [];

  addKey(keyspace: string, key: Buffer): void {
    this.keys.add(`${keyspace}\0${toBinary(key)}`);
  }

  addRange(keyspace: string, coverage: Coverage): void {
    this.ranges.push({ keyspace, coverage });
  }

  has(keyspace: string, key: Buffer): boolean {
    const binary = toBinary(key);
    if (this.keys.has(`${keyspace}\0${binary}`)) return true;
    return this.ranges.some((range) => range.keyspace === keyspace && contains(range.coverage.span, binary));
  }
}

/** Yields the rows of a scan of `span`, and extends `coverage` through each. A scan that ends early covers no more. */
export async function* covering<Row extends { key: Buffer }>(
  rows: AsyncIterable<Row>,
  span: Span,
  { reverse, limit = Infinity }: { reverse?: boolean; limit?: number },
  coverage: Coverage,
): AsyncGenerator<Row, void> {
  let count = 0;
  for await (const row of rows) {
    count++;
    coverage.span = spanThrough(span, row.key, reverse);
    yield row;
  }
  if (count < limit) coverage.span = span;
}

// The reads of one attempt. After an abort, they use a snapshot or read locks, so the transaction cannot starve.

import { type Core, Retries } from './core.js';
import { Deadline } from './deadline.js';
import type { History } from './history.js';
import { toBinary } from './keys.js';
import { v1 } from './wire.js';

/** Time limit for releasing read locks. They also expire. */
const RELEASE_MS = 1000;
const { LOCKING_ACQUIRE, LOCKING_RELEASE } = v1.TransactionReadRequest.Locking;

type Key = { keyspace: string; key: Buffer };
type Results = Pick<v1.TransactionReadResponse, 'observed' | 'ranges' | 'receipts'>;
export type AttemptIds = Pick<v1.ICommitRequest, 'id' | 'firstAttempt'>;

/** The results of `prefetch`, by the names of their keys and ranges. */
interface PrefetchedReads {
  keys: Map<string, v1.Observed>;
  ranges: Map<string, v1.RangeRows>;
  receipts: v1.Receipt[];
}

const nameOfKey = ({ keyspace, key }: Key) => `${keyspace}\0${toBinary(key)}`;
const nameOfRange = (range: v1.IRangeRead) => JSON.stringify(range);

export class Reader {
  /** Whether all results came from one consistent read. */
  isSnapshot = false;
  private readonly keys = new Set<Key>();
  private readonly ranges: v1.IRangeRead[] = [];
  private prefetched?: PrefetchedReads;
  /** The requests that release the read locks of this attempt. */
  private readonly releases: v1.ITransactionReadRequest[] = [];

  constructor(
    private readonly core: Core,
    readonly ids: AttemptIds,
    private readonly deadline: Deadline,
    private readonly takesLocks: boolean,
    readonly history: History,
  ) {}

  /** Repeats the reads of an aborted attempt in one request. After a failure, the function sends its own. */
  async prefetch(aborted: Reader, consistent: boolean): Promise<void> {
    const keys = [...aborted.keys];
    if (keys.length + aborted.ranges.length === 0) return;

    const results = await this.send(keys, aborted.ranges, consistent).catch(() => undefined);
    if (!results) return;

    this.prefetched = {
      keys: new Map(keys.map((key, index) => [nameOfKey(key), results.observed[index]!])),
      ranges: new Map(aborted.ranges.map((range, index) => [nameOfRange(range), results.ranges[index]!])),
      receipts: results.receipts,
    };
    this.isSnapshot = consistent;
  }

  /** Returns prefetched results if all are present, and otherwise asks the servers. */
  async read(keys: Key[], ranges: v1.IRangeRead[]): Promise<Results> {
    for (const key of keys) this.keys.add(key);
    this.ranges.push(...ranges);

    const observed = keys.flatMap((key) => this.prefetched?.keys.get(nameOfKey(key)) ?? []);
    const rows = ranges.flatMap((range) => this.prefetched?.ranges.get(nameOfRange(range)) ?? []);
    if (this.prefetched && observed.length === keys.length && rows.length === ranges.length) {
      return { observed, ranges: rows, receipts: this.prefetched.receipts };
    }

    this.isSnapshot = false;
    return this.send(keys, ranges);
  }

  /** Releases the read locks in the background. */
  release(): void {
    for (const read of this.releases) this.call(read, new Deadline(RELEASE_MS)).catch(() => {});
  }

  private async send(keys: Key[], ranges: v1.IRangeRead[], consistent?: boolean): Promise<Results> {
    this.history.keyspace ??= (keys[0] ?? ranges[0])?.keyspace;
    const read = { ...this.ids, keys, ranges, consistent };
    if (!this.takesLocks) return this.call(read, this.deadline, this.history);

    // The release is recorded first, because a failed read may have taken locks too.
    const id = (await this.core.clientId(this.deadline)).beginTransaction();
    this.releases.push({ ...read, id, locking: LOCKING_RELEASE });
    return this.call({ ...read, id, locking: LOCKING_ACQUIRE }, this.deadline, this.history);
  }

  private async call(read: v1.ITransactionReadRequest, deadline: Deadline, history?: History): Promise<Results> {
    const answer = await this.core.call(
      (router, sent) => router.transactions.send({ read }, deadline, sent),
      new Retries(deadline, undefined, history),
    );
    return answer.read!;
  }
}

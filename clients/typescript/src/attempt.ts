// One attempt of a transaction in the form of the wire: its reads, its commit, and the lookup of an unknown outcome.

import { type CallOptions, type Core, Retries } from './core.js';
import { Deadline, now } from './deadline.js';
import { LeaseLostError, mayBeApplied, reasonOf, TransactionAbortedError, UnknownOutcomeError } from './errors.js';
import { copyKey, encodeKey, showKey, toBinary } from './keys.js';
import type { Reader } from './reader.js';
import type { Requests } from './requests.js';
import type { RangeScan, Span } from './scanned.js';
import { checkOutsideTransaction } from './scope.js';
import type { KeyState } from './steps.js';
import * as wire from './wire.js';
import { hasCode, v1 } from './wire.js';

/** Groups reject attempts above this age. */
export const ATTEMPT_MAX_MS = 30_000;
/** The end of the time limit is reserved for looking up an unknown outcome: a quarter of it, and at most this much. */
const LOOK_UP_MAX_MS = 1000;
/** A transaction takes read locks after this many attempts and this much time. Writers thus keep most of the time. */
const ATTEMPTS_WITHOUT_LOCKS = 2;
const WITHOUT_LOCKS_MS = 100;

/** Whether a new attempt can commit after this error. The abort of an operator is final. */
export function canRestart(error: unknown): boolean {
  return (
    hasCode(error, 'ABORTED', 'OUTCOME_EXPIRED') && error.details?.abort?.kind !== v1.AbortCause.Kind.KIND_OPERATOR
  );
}

/** Whether a call takes read locks after this number of lost attempts. */
export function isStarving(lost: number, begunAt: number): boolean {
  return lost >= ATTEMPTS_WITHOUT_LOCKS && now() >= begunAt + WITHOUT_LOCKS_MS;
}

/** The deadline of a commit. It leaves time for a lookup. */
export function beforeLookUp({ leftMs, signal }: Deadline): Deadline {
  return new Deadline(leftMs - Math.min(leftMs / 4, LOOK_UP_MAX_MS), signal);
}

/** A lookup has only the number of the first append. Each further one has the next. */
function appendedKeysOf({ writes }: v1.ICommitRequest, parts: v1.TransactionOutcomeResponse.Part[]): Buffer[] {
  const first = parts.find(({ firstAppended }) => firstAppended !== null)?.firstAppended;
  if (first == null) return [];
  const appends = writes!.filter(({ write }) => write!.append);
  return appends.map(({ write }, index) =>
    Buffer.concat([write!.key!, encodeKey([wire.bigintOf(first) + BigInt(index)])]),
  );
}

export class Attempt {
  private readonly begunAt = now();
  /** The keyspaces whose sessions receive the receipts. */
  readonly keyspaces = new Set<Requests>();
  readonly keys = new Map<string, KeyState>();
  private readonly ranges: v1.CommitRequest.ICheckedRange[] = [];
  /** The first error of a read. The function may have ignored it, but the attempt must not commit. */
  failure?: unknown;
  /** The result of a commit on one group. */
  result?: { version?: v1.Value['version']; receipt?: v1.Receipt };
  appendedKeys: Buffer[] = [];

  constructor(
    readonly core: Core,
    readonly reader: Reader,
    readonly limits: { deadline: Deadline; lookUp: Deadline; options: CallOptions },
  ) {}

  state(keyspace: string, key: Buffer): KeyState {
    const name = `${keyspace}\0${toBinary(key)}`;
    if (!this.keys.has(name)) this.keys.set(name, { keyspace, key, steps: [] });
    return this.keys.get(name)!;
  }

  async readPart(scan: RangeScan, part: Span, limit: number): Promise<v1.RangeRows> {
    const found = (await this.read([], [scan.request(part, limit)])).ranges[0]!;
    this.ranges.push({ keyspace: scan.read.keyspace, check: found.check });
    return found;
  }

  /** Reads the keys that were not read yet. Of two concurrent reads of a key, the first response counts. */
  async observe(states: KeyState[]): Promise<void> {
    const keys = [...new Set(states.filter((state) => !state.observed))];
    if (keys.length === 0) return;

    const { observed } = await this.read(keys, []);
    for (const [index, state] of keys.entries()) state.observed ??= observed[index];
  }

  private async read(keys: KeyState[], ranges: v1.IRangeRead[]) {
    try {
      const results = await this.reader.read(keys, ranges);
      this.addToSessions(results.receipts);
      return results;
    } catch (error) {
      this.failure ??= error;
      throw error;
    }
  }

  private async send(commit: v1.ICommitRequest): Promise<v1.TransactionAnswer> {
    const { history } = this.reader;
    history.keyspace ??= (commit.writes?.[0] ?? commit.conditions?.[0] ?? commit.fences?.[0])?.keyspace;
    const mayRepeat = commit.writes?.length ? () => true : undefined;
    const retries = new Retries(this.limits.deadline, { mayRepeat }, history);
    const answer = await this.core
      .call((router, sent) => router.transactions.send({ commit }, retries.deadline, sent), retries)
      .catch((error) => {
        if (mayBeApplied(error)) this.noteWrites(commit);
        throw error;
      });
    const { committed } = answer.commit!;
    if (committed) this.noteWrites(commit, committed.appendedKeys.map(wire.bufferOf));

    this.result = { version: committed?.versions[0], receipt: answer.commit!.receipts[0] };
    this.addToSessions(answer.commit!.receipts);
    for (const receipt of answer.commit!.receipts) this.limits.options.onReceipt?.(wire.receiptOf(receipt));
    return answer;
  }

  /** The appends are the first writes, so their keys have the same positions. */
  private noteWrites({ writes }: v1.ICommitRequest, appendedKeys: Buffer[] = []): void {
    this.appendedKeys = appendedKeys;
    writes?.forEach(({ keyspace, write }, index) => {
      const key = appendedKeys[index];
      this.core.noteWrites(keyspace!, [key ? { key } : write!]);
    });
  }

  /** A receipt does not name its keyspace. Routers ignore the positions of other keyspaces' groups. */
  private addToSessions(receipts: v1.Receipt[]): void {
    for (const { session } of this.keyspaces) {
      for (const receipt of receipts) session.observe(receipt);
    }
  }

  async commit(
    writes: v1.CommitRequest.IKeyWrite[],
    conditions: v1.CommitRequest.IKeyCondition[],
    fences: v1.CommitRequest.IFence[] = [],
  ) {
    if (this.failure) throw this.failure;
    // Only the transaction of another client can enclose this one.
    if (writes.length > 0) checkOutsideTransaction();
    const reads = [...this.keys.values()].flatMap(({ keyspace, key, observed }) =>
      observed ? { keyspace, key, version: observed.version, exists: Boolean(observed.value) } : [],
    );

    // A single read is consistent by itself.
    const isConsistent = this.reader.isSnapshot || (this.ranges.length === 0 && reads.length <= 1);
    if (writes.length + conditions.length + fences.length === 0 && isConsistent) return;
    if (now() - this.begunAt > ATTEMPT_MAX_MS) throw new TransactionAbortedError('ABORTED', 'it took over 30 s');

    const commit = { ...this.reader.ids, reads, ranges: this.ranges, conditions, fences, writes };
    const answer = await this.send(commit).catch((error) => {
      // `OUTCOME_EXPIRED` can also mean that the transaction has committed, and that its record has expired since.
      if (!writes[0] || !hasCode(error, 'UNKNOWN', 'OUTCOME_EXPIRED')) throw error;
      return this.settle(commit, { keyspace: writes[0].keyspace, key: writes[0].write?.key }, error);
    });

    const failed = answer?.commit?.conditionFailed;
    if (failed?.fence) {
      const reason = `the lock ${showKey(copyKey(failed.key.key))} has expired or was released; nothing was applied`;
      throw new LeaseLostError(reason, true);
    }
    if (failed) throw wire.failedCondition(failed.key.keyspace, failed.key.key, failed);
  }

  /** Returns if the transaction has committed although its commit has no response. */
  private async settle(commit: v1.ICommitRequest, home: v1.IKeyRef, cause: Error): Promise<undefined> {
    // The home group aborts the transaction if it is still undecided.
    const lookUp = async (retries = new Retries(this.core.deadline())) => {
      const request = { id: commit.id, firstWritten: home, firstWrittenVerified: true, settle: true };
      const { state, parts, receipt } = await this.core.unary(wire.rpc.transactionOutcome, request, retries);
      this.result = { version: parts[0]?.version, receipt };
      for (const { session } of this.keyspaces) {
        for (const { group } of parts) session.unknownGroups.add(wire.numberOf(group));
      }

      if (state === v1.TransactionOutcomeResponse.State.STATE_COMMITTED) {
        this.noteWrites(commit, appendedKeysOf(commit, parts));
        return true;
      }
      if (state === v1.TransactionOutcomeResponse.State.STATE_ABORTED) return false;
      return undefined;
    };

    const retries = new Retries(this.limits.lookUp, undefined, this.reader.history.frozen());
    const isCommitted = await lookUp(retries).catch(() => undefined);
    if (isCommitted) return;
    if (isCommitted === false) throw new TransactionAbortedError('ABORTED', 'the commit had no response', { cause });

    const advice = 'call `lookUp` of this error before you run it again';
    const message = `the transaction may have committed: ${reasonOf(cause)}; ${advice}`;
    throw Object.assign(new UnknownOutcomeError(message, { cause }), { lookUp });
  }
}

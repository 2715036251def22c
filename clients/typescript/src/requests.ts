// Reads and writes of keys in the form of the wire. This layer adds the session token, idempotency keys and causal
// contexts. A method that receives a `history` continues that call. Otherwise it begins a new one.

import type { ClientId } from './client-id.js';
import { type CallOptions, type Core, NEW_ID_CODES, Retries } from './core.js';
import { Deadline, now } from './deadline.js';
import {
  BatchError,
  FulcrumError,
  InvalidError,
  mayBeApplied,
  UnavailableError,
  UnknownOutcomeError,
} from './errors.js';
import { History } from './history.js';
import { toBinary } from './keys.js';
import { type BatchOptions, levelToWire, type ReadOptions } from './options.js';
import { ReadSnapshot } from './read-snapshot.js';
import { Session } from './session.js';
import { Written } from './values.js';
import * as wire from './wire.js';
import { hasCode, v1 } from './wire.js';

export type Write = v1.IWrite & { key: Buffer };
/** The result of a read of one key. */
export type Found = { values: v1.Value[]; context: Uint8Array; receipt: wire.Receipt };
type LockAction = Pick<v1.IWriteLockRequest, 'acquire' | 'renew' | 'release'>;
type ScanRequest = v1.IScanRequest & { limit: number };
type Page = { resumeToken: Uint8Array; receipts: v1.Receipt[] };

/** A leaderless read from `read_quorum` replicas. A weaker one can miss a value, which a delete would then leave. */
export const QUORUM_READ: ReadOptions = { level: 'session' };
/** The read before a leaderless put accepts `eventual`, because a write may need fewer replicas than a read. */
const READ_BEFORE_PUT: ReadOptions = { ...QUORUM_READ, accept: ['eventual'] };
/** These errors mean that a causal context is outdated, or that the keyspace was created again in another mode. */
const OUTDATED_CONTEXT_CODES = ['TOO_MANY_SIBLINGS', 'NOT_IN_MODE'];
/** The limits of a router for the keys of one request, and for their size with the values. */
export const BATCH_MAX_KEYS = 1024;
const BATCH_MAX_BYTES = 8 << 20;

/** The requests of one session in one keyspace. Its handles, leases and transactions share this object. */
export class Requests {
  constructor(
    readonly core: Core,
    readonly keyspace: string,
    readonly describe = core.shared((retries) => core.unary(wire.rpc.getKeyspace, { name: keyspace }, retries)),
    readonly session = new Session(),
    /** Replaces the default level of the keyspace. */
    private readonly level?: 'session',
  ) {}

  withSession(token: string): Requests {
    return new Requests(this.core, this.keyspace, this.describe, this.session.import(token), 'session');
  }

  /** Returns the mode in the last receipt. Before the first one, it asks for the mode. */
  async mode(deadline: Deadline): Promise<v1.Mode> {
    if (!this.session.mode) {
      const keyspace = await this.describe(deadline);
      this.session.mode = keyspace.options.mode;
    }
    return this.session.mode;
  }

  /** Only `session` reads carry the session token, because other levels do not need it. */
  readOptions({ level = this.level, accept, withinMs, allowTorn }: BatchOptions): v1.IReadOptions | undefined {
    if (withinMs && !accept) throw new TypeError("withinMs needs weaker levels, such as accept: ['eventual']");
    const consistency = level === undefined ? undefined : levelToWire(level);
    const asksForSession = level ? level === 'session' : this.session.isDefaultLevel;
    const inSession = asksForSession || accept?.includes('session');
    if (!level && !accept && !inSession && !allowTorn) return undefined;

    const session = inSession ? this.session.token() : undefined;
    const acceptable = accept?.map(levelToWire);
    const withinUs = withinMs === undefined ? undefined : Math.ceil(withinMs * 1000);
    return { consistency, acceptable, withinUs, session, allowTorn };
  }

  /** Reads a key at the strongest level of the keyspace. Without a token, a `session` read goes to the primary. */
  async getNewest(key: Buffer, deadline: Deadline, { onReceipt }: CallOptions): Promise<Found> {
    const mode = await this.mode(deadline);
    const options: ReadOptions = { level: this.session.isWeak ? 'session' : 'linearizable', onReceipt };
    if (mode === v1.Mode.MODE_ASYNC) return this.get(key, deadline, options, { consistency: { session: {} } });
    return this.get(key, deadline, options);
  }

  async get(key: Buffer, deadline: Deadline, options: ReadOptions, read = this.readOptions(options)): Promise<Found> {
    const get = { keyspace: this.keyspace, key, options: read };
    const answer = await this.core.callKeys({ get }, new Retries(deadline, this, new History()));
    const { value, siblings, context } = answer.get!;
    const receipt = this.observeRead(answer.get!.receipt, options);

    // A weaker read can be older than this client's last write. A write with its context would add a sibling.
    if (receipt.mode === 'leaderless' && receipt.achieved === 'session') this.session.rememberContext(key, context);
    else this.session.takeContext(key);

    return { values: value ? [value] : siblings, context, receipt };
  }

  async getMany(keys: Buffer[], deadline: Deadline, options: BatchOptions): Promise<v1.Value[][]> {
    const values = new Array<v1.Value[]>(keys.length);
    await this.readBatch(keys, deadline, options, 'retry', (position, { value, siblings }) => {
      values[position] = value ? [value] : (siblings?.values ?? []);
    });
    return values;
  }

  /**
   * Reads keys in as many requests as they need. The first `moment` keeps all later ones whole with it.
   * `failedKeys` decides about the keys of a group that fails.
   */
  private async readBatch(
    keys: Buffer[],
    deadline: Deadline,
    options: BatchOptions,
    failedKeys: 'retry' | 'omit',
    receive: (position: number, item: v1.BatchGetResponse.Item) => void,
  ): Promise<void> {
    using snapshot = new ReadSnapshot(this.core);
    const history = new History();
    const failures = new Retries(deadline, this);
    let pending = partsOf(keys);
    let moment: Uint8Array | undefined;
    let isWhole = true;
    let hasLostMoment = false;
    const startAgain = () => {
      snapshot.end();
      pending = partsOf(keys);
      moment = undefined;
      isWhole = true;
    };

    while (pending.length > 0) {
      snapshot.keep();
      const positions = pending.shift()!;
      const asked = positions.map((position) => keys[position]!);
      const read = this.readOptions(options);
      const batchGet = { keyspace: this.keyspace, keys: asked, options: read, hasMore: pending.length > 0, moment };
      const answer = await this.core.callKeys({ batchGet }, new Retries(deadline, this, history)).catch((error) => {
        if (!hasCode(error, 'NOT_WHOLE') || !moment || hasLostMoment) throw error;
      });
      // At a router of 0.2.0, a keyspace's first transaction ends a moment without a snapshot.
      if (!answer) {
        hasLostMoment = true;
        startAgain();
        continue;
      }

      const response = answer.batchGet!;
      snapshot.observe(response.snapshot);
      if (response.moment.length > 0) moment ??= response.moment;
      for (const receipt of response.receipts) isWhole = this.observeRead(receipt, options).whole && isWhole;

      const failed = new Map<number, v1.Error>();
      response.items.forEach((item, index) => {
        this.session.takeContext(asked[index]!);
        // `INVALID` marks the values that did not fit into the response.
        if (!item.error) receive(positions[index]!, item);
        else if (item.error.code === 'INVALID' || failedKeys === 'retry') failed.set(positions[index]!, item.error);
      });
      if (failed.size === 0) continue;

      pending.unshift([...failed.keys()]);
      const errors = [...failed.values()];
      const error = errors.find(({ code }) => code !== 'INVALID');
      if (!error && failed.size < positions.length) continue;
      await failures.after(wire.errorOf(error ?? errors[0]!));

      // The moment can lack a group that has failed, so a whole batch starts again.
      if (isWhole) startAgain();
    }
  }

  /** Applies one write. A leaderless put or delete without a context gets the known one, or reads it first. */
  async write(
    write: Write,
    deadline: Deadline,
    options: CallOptions,
    history = new History(),
  ): ReturnType<Requests['writeOne']> {
    const known = this.takeKnownContext(write);
    if (write.condition || write.context || write.increment || write.append) {
      return this.writeOne(write, deadline, options, history);
    }

    const mode = this.session.mode || (await this.mode(deadline));
    if (mode !== v1.Mode.MODE_LEADERLESS) {
      const result = await this.writeOne(write, deadline, options, history);
      if (result.outcome.stored) throw recreatedError();
      return result;
    }

    const context = known ?? (await this.get(write.key, deadline, readBefore(write))).context;
    this.session.takeContext(write.key);
    return this.writeOne({ ...write, context }, deadline, options, history).catch((error) => {
      if (!known || !hasCode(error, ...OUTDATED_CONTEXT_CODES)) throw error;
      return this.write(write, deadline, options, history);
    });
  }

  /**
   * A write makes the known context obsolete, even if its response is lost. A delete never uses it, because a newer
   * value would stay without a sign.
   */
  private takeKnownContext({ key, put }: Write): Buffer | undefined {
    const known = this.session.takeContext(key);
    return put ? known : undefined;
  }

  /** Applies puts, or else deletes. Throws a `BatchError` if some of them fail. */
  async writeMany(writes: Write[], deadline: Deadline, options: CallOptions, history = new History()): Promise<void> {
    if (writes.length === 0) return;
    if (writes.length > 1 && exceedsRequest(writes)) return this.writeInHalves(writes, deadline, options, history);

    const mode = await this.mode(deadline);
    if (mode === v1.Mode.MODE_LEADERLESS) return this.writeLeaderless(writes, deadline, options, history);

    const response = await this.batch(writes, deadline, options, history).catch((error: FulcrumError) => {
      if (!error.isTooLarge || writes.length === 1) throw error;
    });
    if (!response) return this.writeInHalves(writes, deadline, options, history);

    const { items, retries } = response;
    if (items.some((item) => item.outcome?.stored)) throw recreatedError();
    if (!items.some((item) => item.error || item.outcome?.conditionFailed)) return;

    const failures = items.map((item) => finalFailure(item, retries));
    if (failures.some(Boolean)) history.keepFailed();
    for (const [index, { outcome }] of items.entries()) {
      const failed = outcome?.conditionFailed;
      if (failed) failures[index] = wire.failedCondition(this.keyspace, writes[index]!.key, failed);
    }

    const writeSingly = this.singleWriter(writes, deadline, options, history);
    const results = writes.map(
      (write, index) => failures[index] ?? (items[index]!.error ? writeSingly(write) : undefined),
    );
    throwIfAny(await Promise.all(results));
  }

  /** Sends the last write of each key. A write that the batch cannot carry is sent alone, so that it fails alone. */
  private async writeLeaderless(writes: Write[], deadline: Deadline, options: CallOptions, history: History) {
    const lastWrites = new Map(writes.map((write) => [toBinary(write.key), write]));
    const batch = await this.withContexts([...lastWrites.values()], deadline);
    const sending = batch.length > 0 ? this.batch(batch, deadline, options, history) : undefined;
    const response = await sending?.catch((error) => {
      if (!(error instanceof InvalidError)) throw error;
    });

    const results = new Map<string, FulcrumError | undefined>();
    batch.forEach((write, index) => {
      const item = response?.items[index];
      const failure = item && finalFailure(item, response.retries);
      if (item?.outcome) this.rememberStored(write, item.outcome);

      // One invalid write makes its group reject the others too.
      const isFinal = item?.outcome || (failure && !hasCode(failure, 'INVALID', ...OUTDATED_CONTEXT_CODES));
      if (isFinal) results.set(toBinary(write.key), failure);
      // A single put tries this context, and reads the key if it is outdated.
      else this.session.rememberContext(write.key, write.context!);
    });
    if ([...results.values()].some(Boolean)) history.keepFailed();

    const writeSingly = this.singleWriter(writes, deadline, options, history);
    const resultOf = (write: Write, name = toBinary(write.key)) =>
      results.has(name) ? results.get(name) : writeSingly(write);
    throwIfAny(await Promise.all(writes.map((write) => resultOf(write))));
  }

  /** Returns copies of writes with their known causal contexts, and reads the others. It omits those that fail. */
  private async withContexts(writes: Write[], deadline: Deadline): Promise<Write[]> {
    const copies: Write[] = writes.map((write) => ({ ...write, context: this.takeKnownContext(write) }));
    const unknown = copies.filter(({ context }) => !context);
    if (unknown.length === 0) return copies;

    // A silent group must leave time for the writes of the others.
    const half = new Deadline(deadline.leftMs / 2, deadline.signal);
    const keys = unknown.map(({ key }) => key);
    const reading = this.readBatch(keys, half, readBefore(unknown[0]!), 'omit', (position, { context }) => {
      // A slice would keep all values of the response in memory.
      unknown[position]!.context = Buffer.from(context);
    });
    // After an error, the single writes report its cause.
    await reading.catch(() => {});
    return copies.filter(({ context }) => context);
  }

  /** After a write that left siblings, the next one reads the key first. Siblings would accumulate otherwise. */
  private rememberStored({ key, put }: Write, { stored }: v1.WriteOutcome): void {
    if (stored?.siblings === (put ? 1 : 0)) this.session.rememberContext(key, stored.context);
  }

  /** Splits a batch that is too large for a router or proxy. The halves take turns, to keep the order of each key. */
  private async writeInHalves(
    writes: Write[],
    deadline: Deadline,
    options: CallOptions,
    history: History,
  ): Promise<void> {
    const middle = writes.length >> 1;
    const failures: (FulcrumError | undefined)[][] = [];
    for (const half of [writes.slice(0, middle), writes.slice(middle)]) {
      const error = await this.writeMany(half, deadline, options, history).catch((error) => error);
      if (error) history.keepFailed();
      failures.push(error instanceof BatchError ? error.errors : half.map(() => error));
    }
    throwIfAny(failures.flat());
  }

  /**
   * Returns a function that sends a write of a batch alone, and resolves to its error, if any.
   * A key's writes must not become siblings or overtake each other, so it sends only the last one, and only once.
   */
  private singleWriter(writes: Write[], deadline: Deadline, options: CallOptions, history: History) {
    let lastWrites: Map<string, { write: Write; result?: Promise<FulcrumError | undefined> }> | undefined;

    return ({ key }: Write) => {
      lastWrites ??= new Map(writes.map((write) => [toBinary(write.key), { write }]));
      const last = lastWrites.get(toBinary(key))!;
      last.result ??= this.write(last.write, deadline, options, history).then(
        () => undefined,
        (error: FulcrumError) => error,
      );
      return last.result;
    };
  }

  /** Applies appends in order, and returns their keys. Throws a `BatchError` if some of them fail. */
  async appendMany(writes: Write[], deadline: Deadline, options: CallOptions): Promise<Buffer[]> {
    if (writes.length === 0) return [];
    const results = await this.appendInOrder(writes, deadline, options, new History());
    throwIfAny(results.map((result) => (Buffer.isBuffer(result) ? undefined : result)));
    return results as Buffer[];
  }

  /**
   * Returns the key or the error of each append. A batch that is too large, or that can be repeated, continues in
   * halves. The retries of a single append then wait for the group, and no later append overtakes it.
   */
  private async appendInOrder(
    writes: Write[],
    deadline: Deadline,
    options: CallOptions,
    history: History,
  ): Promise<(Buffer | FulcrumError)[]> {
    try {
      if (writes.length === 1) return [(await this.writeOne(writes[0]!, deadline, options, history)).written.key];
      const response = exceedsRequest(writes) ? undefined : await this.batch(writes, deadline, options, history);
      if (response?.items.some((item) => item.outcome || finalFailure(item, response.retries))) {
        return response.items.map((item, index) => {
          if (item.outcome) return wire.writtenKey(writes[index]!.key, item.outcome);
          return finalFailure(item, response.retries) ?? wire.errorOf(item.error!);
        });
      }
    } catch (error) {
      if (!(error instanceof FulcrumError)) throw error;
      if (!error.isTooLarge || writes.length === 1) return writes.map(() => error);
    }

    const first = await this.appendInOrder(writes.slice(0, writes.length >> 1), deadline, options, history);
    const rest = writes.slice(first.length);
    if (first.every(Buffer.isBuffer)) {
      return [...first, ...(await this.appendInOrder(rest, deadline, options, history))];
    }
    const unsent = new UnavailableError(
      'CANCELLED',
      'an earlier append failed; this one was not sent; append it again',
    );
    return [...first, ...rest.map(() => unsent)];
  }

  /** Sends writes in one request. Each item of the result has an outcome or an error. */
  async batch(writes: Write[], deadline: Deadline, options?: CallOptions, history = new History()) {
    const operation: Operation = (fields) => ({ batchWrite: { writes, ...fields } });
    const { answer, retries } = await this.send(operation, writes, deadline, history);
    for (const receipt of answer.batchWrite!.receipts) this.session.observe(receipt, options);
    return { items: answer.batchWrite!.items, retries };
  }

  /** Acquires, renews or releases a lock. Returns the version of the write, or 0 if it was not applied. */
  async writeLock(name: Buffer, action: LockAction, deadline: Deadline, options?: CallOptions): Promise<bigint> {
    const operation: Operation = (fields) => ({ writeLock: { name, ...action, ...fields } });
    const { answer } = await this.send(operation, [], deadline, new History());
    this.session.observe(answer.write!.receipt, options);
    return wire.bigintOf(answer.write!.outcome.applied?.version ?? 0);
  }

  /** Reads a lock. The router delays its response while the lock has the token `known`. */
  async getLock(name: Buffer, deadline: Deadline, known?: bigint): Promise<v1.HeldLock | undefined> {
    const waitWhileToken = known === undefined ? undefined : wire.toLong(known);
    const request = { keyspace: this.keyspace, name, waitWhileToken };
    const { lock } = await this.core.unary(wire.rpc.getLock, request, new Retries(deadline));
    return lock ?? undefined;
  }

  /** Yields the pages of a scan. Most scans have one page, for which the pipeline is cheaper than a stream. */
  async *scan(request: ScanRequest, options: CallOptions, snapshot: ReadSnapshot): AsyncGenerator<v1.ScanPage, void> {
    const advance = (page: v1.ScanPage) => {
      const hasMore = advanceScan(request, page);
      snapshot.observe(page.snapshot);
      if (hasMore) snapshot.keep();
      else snapshot.end();
      return hasMore;
    };

    try {
      const history = new History();
      const retries = new Retries(this.core.deadline(options), this, history);
      const first = (await this.core.callKeys({ scan: request }, retries)).scan!;
      const continues = advance(first);
      for (const receipt of first.receipts) this.session.observe(receipt, options);
      if (!continues) return yield first;

      // The application can pause for any time, and a router of 0.2.0 keeps a cut only for an open stream.
      const heldBack = first.snapshot.length === 0 && first.receipts.some(mayBeOfCut) ? [first] : [];
      if (heldBack.length === 0) yield first;
      for await (const page of this.pages(wire.rpc.scan, request, options, history)) {
        const hasMore = advance(page);
        yield* [...heldBack.splice(0), page];
        if (!hasMore) return;
      }
    } finally {
      snapshot.end();
    }
  }

  /** Yields the pages of a range, and resumes after failures. The time limit applies to each page. */
  async *pages<Q extends Partial<v1.IScanRequest>, R extends Page>(
    method: wire.Method<Q, R>,
    request: Q,
    options: CallOptions,
    history = new History(),
  ) {
    // A range delete is a write, and is always safe to repeat.
    const mayRepeat = method.path === wire.rpc.scan.path ? undefined : () => true;
    history.begunAt = now();
    const retries = new Retries(this.core.deadline(options), { mayRepeat, session: this.session }, history);

    for await (const page of this.core.stream(method, request, retries)) {
      for (const receipt of page.receipts) this.session.observe(receipt, options);
      yield page;

      if (page.resumeToken.length === 0) return;
      request.resumeToken = page.resumeToken;
      history.begunAt = now();
      retries.restart(this.core.deadline(options));
    }
  }

  private observeRead(message: v1.Receipt, options: ReadOptions): wire.Receipt {
    if (!options.level) this.session.isDefaultLevel = Boolean(message.asked?.session);
    return this.session.observe(message, options);
  }

  private async writeOne(
    { key, condition, context, put, increment, append }: Write,
    deadline: Deadline,
    options: CallOptions,
    history: History,
  ) {
    const operation: Operation = ({ keyspace, idempotency, session }) => {
      if (increment) return { increment: { keyspace, key, idempotency, session, ...increment } };
      if (append) return { append: { keyspace, prefix: key, idempotency, session, ...append } };
      if (!put) return { delete: { keyspace, key, condition, context, idempotency, session } };
      const { value, ttlMs, expiresAtMs, keepExpiry } = put;
      return {
        put: { keyspace, key, value, ttlMs, expiresAtMs, keepExpiry, condition, context, idempotency, session },
      };
    };
    const { answer } = await this.send(operation, [{ key, append }], deadline, history);

    const { outcome, receipt: message } = answer.write!;
    const receipt = this.session.observe(message, options);
    if (outcome.conditionFailed) throw wire.failedCondition(this.keyspace, key, outcome.conditionFailed);

    this.rememberStored({ key, put }, outcome);
    return { outcome, written: new Written(wire.writtenKey(key, outcome), outcome, receipt) };
  }

  /** Sends all attempts of a write under one idempotency key. */
  private async send(operation: Operation, writes: Write[], deadline: Deadline, history: History) {
    for (let isNewId = false; ; isNewId = true) {
      const id = await this.core.clientId(deadline);
      const idempotency = id.beginWrite();
      const session = this.session.isWeak ? this.session.token() : undefined;
      const request = operation({ keyspace: this.keyspace, idempotency, session });

      // The response is not cached, because a keyspace can be dropped and created again with other options.
      const mayRepeat = async () => {
        const found = await this.describe(deadline).catch(() => undefined);
        return Boolean(request.increment ? found?.mayRepeatIncrements : found?.mayRepeatPuts);
      };
      const retries = new Retries(deadline, { mayRepeat, session: this.session }, history);
      let hasLookUp = false;

      try {
        const answer = await this.core.callKeys(request, retries);
        const items = answer.batchWrite?.items;
        const isRejected = (error?: v1.Error | null) => error && !mayBeApplied(wire.errorOf(error));
        const applied = writes.flatMap((write, at) => {
          const outcome = (items?.[at] ?? answer.write)?.outcome;
          if (outcome?.appended) return { key: wire.writtenKey(write.key, outcome) };
          return !retries.isInDoubt && isRejected(items?.[at]?.error) ? [] : write;
        });
        this.core.noteWrites(this.keyspace, applied);
        return { answer, retries };
      } catch (error) {
        if (mayBeApplied(error)) this.core.noteWrites(this.keyspace, writes);
        const key = request.batchWrite ? undefined : writes[0]?.key;
        if (key && error instanceof UnknownOutcomeError && error.code === 'UNKNOWN') {
          error.lookUp = () => this.lookUp(key, idempotency);
          // The next write would let the group forget the outcome, so the error holds back the low-water mark.
          unknownWrites.register(error.lookUp, { id, sequence: idempotency.sequence });
          hasLookUp = true;
        }
        // No attempt is in doubt, so the request can start again under a new id.
        if (isNewId || !hasCode(error, ...NEW_ID_CODES)) throw error;
      } finally {
        if (!hasLookUp) id.unfinished.delete(idempotency.sequence);
      }
    }
  }

  /** Asks the group whether a write was applied. A write that the group has not seen can still arrive. */
  private async lookUp(key: Buffer, idempotency: v1.IIdempotencyKey): Promise<boolean | undefined> {
    const request = { keyspace: this.keyspace, key, idempotency };
    const found = await this.core
      .unary(wire.rpc.getOutcome, request, new Retries(this.core.deadline()))
      .catch((error) => {
        // A leaderless keyspace stores no outcomes.
        if (!hasCode(error, 'NOT_IN_MODE')) throw error;
      });
    if (found?.state !== v1.GetOutcomeResponse.State.STATE_KNOWN) return undefined;

    this.core.noteWrites(this.keyspace, [{ key: wire.writtenKey(key, found.outcomes[0]) }]);
    this.session.unknownGroups.add(wire.numberOf(found.receipt.group));
    return found.outcomes.some(({ applied, incremented, appended }) => applied || incremented || appended);
  }
}

/** Finishes a write with an unknown outcome once the application can no longer look it up. */
const unknownWrites = new FinalizationRegistry<{ id: ClientId; sequence: number }>(({ id, sequence }) =>
  id.unfinished.delete(sequence),
);

/** Builds an operation from the fields that all writes share. */
type Operation = (fields: Pick<v1.IPutRequest, 'keyspace' | 'idempotency' | 'session'>) => v1.IPipelineOp;

const readBefore = ({ put }: Write) => (put ? READ_BEFORE_PUT : QUORUM_READ);

/** Makes a request ask for the rows after a page. Returns false if the scan has ended. */
function advanceScan(request: ScanRequest, page: v1.ScanPage): boolean {
  request.resumeToken = page.resumeToken;
  if (request.limit > 0) {
    request.limit -= wire.numberOf(page.count);
    if (request.limit === 0) return false;
  }
  return page.resumeToken.length > 0;
}

/** Routers give this basis to each receipt of a cut. Other reads can have it too. */
function mayBeOfCut({ whole, basis }: v1.Receipt): boolean {
  return whole && basis === v1.StalenessBasis.STALENESS_BASIS_CONFIRMING_ROUND;
}

/** Divides the positions of keys into requests. */
function partsOf(keys: Buffer[]): number[][] {
  const positions = [...keys.keys()];
  const length = Math.ceil(keys.length / BATCH_MAX_KEYS);
  return Array.from({ length }, (_, part) => positions.slice(part * BATCH_MAX_KEYS, (part + 1) * BATCH_MAX_KEYS));
}

/** Returns the error of an item, unless its write is sent again. No attempt of the batch can have applied it then. */
function finalFailure(item: v1.BatchWriteResponse.Item, retries: Retries): FulcrumError | undefined {
  if (!item.error) return undefined;
  const error = wire.errorOf(item.error);
  if (error.nothingApplied && retries.isInDoubt) return retries.final(error) as FulcrumError;

  const isTransient = error instanceof UnavailableError || NEW_ID_CODES.includes(error.code);
  return isTransient ? undefined : error;
}

function recreatedError(): FulcrumError {
  const effect = 'the write was stored without a causal context, so it may have replaced nothing';
  return new UnknownOutcomeError(`the keyspace was created again as leaderless; ${effect}; repeat the write`);
}

function throwIfAny(errors: (FulcrumError | undefined)[]): void {
  if (errors.some((error) => error)) throw new BatchError(errors);
}

function exceedsRequest(writes: Write[]): boolean {
  if (writes.length > BATCH_MAX_KEYS) return true;
  const sizeOf = ({ key, put, append }: Write) => key.length + ((put ?? append)?.value?.length ?? 0);
  return writes.reduce((bytes, write) => bytes + sizeOf(write), 0) > BATCH_MAX_BYTES;
}

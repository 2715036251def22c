// Reads and writes of keys in the form of the wire. This layer adds the session token, idempotency keys and causal
// contexts.

import { Cached, type CallOptions, type Core, type Router } from './core.js';
import { type Deadline, now } from './deadline.js';
import { BatchError, errorFromWire, failedCondition, FulcrumError, hasCode } from './errors.js';
import { UnavailableError, UnknownOutcomeError } from './errors.js';
import { Contexts, Session } from './session.js';
import { type Bytes, type Level, levelToWire, modeOf, type Receipt, rpc, toBinary, toBytes, v1 } from './wire.js';

/** Options of reads. */
export interface ReadOptions extends CallOptions {
  /** Default: the level of the keyspace. */
  level?: Level;
  /** Weaker levels that are acceptable if `level` is not available, best first. The receipt names the achieved one. */
  accept?: Level[];
}

export type Write = v1.IWrite & { key: Uint8Array };
type Attempt<T> = (router: Router, idempotency: v1.IIdempotencyKey) => Promise<T>;

/** The read before a leaderless write accepts `eventual`, because a write may need fewer replicas than a read. */
const CONTEXT_READ: ReadOptions = { level: 'session', accept: ['eventual'] };

const needsContext = (write: Write) => !write.condition && write.context === undefined && !write.increment;

export class Requests {
  readonly session = new Session();
  readonly contexts = new Contexts();
  readonly info = new Cached((deadline) => this.core.unary(rpc.getKeyspace, { name: this.keyspace }, deadline));

  constructor(
    readonly core: Core,
    readonly keyspace: string,
  ) {
    core.sessions.set(keyspace, this.session);
  }

  readOptions(options: ReadOptions | undefined): v1.IReadOptions | undefined {
    const acceptsSession = options?.accept?.includes('session');
    const session = this.session.readToken(acceptsSession ? 'session' : options?.level);
    const consistency = options?.level && levelToWire(options.level);
    return session || options ? { consistency, acceptable: options?.accept?.map(levelToWire), session } : undefined;
  }

  observe(wire: v1.Receipt, options: CallOptions | undefined): Receipt {
    const receipt = this.session.observe(wire);
    options?.onReceipt?.(receipt);
    return receipt;
  }

  observeRead(wire: v1.Receipt, options: ReadOptions | undefined): Receipt {
    const receipt = this.observe(wire, options);
    if (options?.level === undefined) this.session.defaultLevel = receipt.asked;
    return receipt;
  }

  async get(key: Bytes, deadline: Deadline, options: ReadOptions | undefined) {
    const request = { get: { keyspace: this.keyspace, key: toBytes(key), options: this.readOptions(options) } };
    const response = (await this.core.call((router) => router.keys.send(request, deadline), deadline)).get!;
    const { value, siblings, context } = response;
    const receipt = this.observeRead(response.receipt, options);
    this.contexts.observe(key, context, receipt);
    return { values: value ? [value] : siblings, context, receipt };
  }

  /** Reads keys in one request. Keys that fail in it, for example because the response is full, are read singly. */
  async getMany(keys: readonly Bytes[], deadline: Deadline, options: ReadOptions | undefined) {
    if (keys.length === 0) return [];
    const request = { keyspace: this.keyspace, keys: keys.map(toBytes), options: this.readOptions(options) };
    const response = await this.core.unary(rpc.batchGet, request, deadline);
    const receipts = response.receipts.map((receipt) => this.observeRead(receipt, options));
    // The items do not name their groups, so the weakest receipt counts for all contexts.
    const weakest = receipts.find((receipt) => receipt.achieved !== 'session') ?? receipts[0];
    const values = response.items.map(({ value, siblings, context, error }, index) => {
      if (error) return this.get(keys[index]!, deadline, options).then(({ values }) => values);
      this.contexts.observe(keys[index]!, context, weakest);
      return value ? [value] : (siblings?.values ?? []);
    });
    return values.every((each) => Array.isArray(each)) ? values : Promise.all(values);
  }

  /** Applies one write. A leaderless put or delete without a context gets the last known one, or reads it first. */
  async write(write: Write, deadline: Deadline, options: CallOptions | undefined) {
    const known = this.contexts.take(write.key);
    if (!needsContext(write)) return this.send(write, deadline, options);
    const info = this.info.peek() ?? (await this.info.get(deadline));
    if (modeOf(info.options.mode) !== 'leaderless') {
      const response = await this.send(write, deadline, options);
      if (response.outcome.stored) throw this.recreated(info);
      return response;
    }
    try {
      if (known) return await this.send({ ...write, context: known }, deadline, options);
    } catch (error) {
      // The context is outdated, or the keyspace was created again in another mode. The write was not applied.
      if (!hasCode(error, 'TOO_MANY_SIBLINGS', 'NOT_IN_MODE')) throw error;
    }
    const { context } = await this.get(write.key, deadline, CONTEXT_READ);
    this.contexts.take(write.key);
    return this.send({ ...write, context }, deadline, options);
  }

  /** Applies unconditional puts or deletes. Throws a `BatchError` if some of them fail. */
  async writeMany(writes: Write[], deadline: Deadline, options: CallOptions | undefined): Promise<void> {
    if (writes.length === 0) return;
    const info = this.info.peek() ?? (await this.info.get(deadline));
    // A key's writes must not become siblings or overtake each other, so only its last write is ever sent singly.
    let singly: Map<string, { write: Write; result?: Promise<FulcrumError | undefined> }> | undefined;
    const writeSingly = ({ key }: Write) => {
      singly ??= new Map(writes.map((write) => [toBinary(write.key), { write }]));
      const last = singly.get(toBinary(key))!;
      return (last.result ??= this.write(last.write, deadline, options).then(() => undefined, asFulcrumError));
    };
    if (modeOf(info.options.mode) === 'leaderless') return throwIfAny(await Promise.all(writes.map(writeSingly)));
    const { items, isRepeated } = await this.batch(writes, deadline, options);
    if (items.some((item) => item.outcome?.stored)) throw this.recreated(info);
    if (!items.some((item) => item.error)) return;
    const failures = items.map((item, index) => {
      if (!item.error) return undefined;
      if (isRepeated) return new UnknownOutcomeError(`an earlier attempt may have been applied; ${item.error.message}`);
      const error = errorFromWire(item.error);
      return error instanceof UnavailableError || error.code === 'OUTCOME_EXPIRED'
        ? writeSingly(writes[index]!)
        : error;
    });
    throwIfAny(await Promise.all(failures));
  }

  /** Sends writes in one request. `isRepeated` means that an earlier attempt may have been applied. */
  async batch(writes: Write[], deadline: Deadline, options?: CallOptions) {
    let isRepeated = false;
    const request = { keyspace: this.keyspace, writes, session: this.session.writeToken() };
    const attempt: Attempt<v1.BatchWriteResponse> = (router, idempotency) =>
      router.unary(rpc.batchWrite, { ...request, idempotency }, deadline).catch((error) => {
        isRepeated ||= error instanceof UnknownOutcomeError;
        throw error;
      });
    const { items, receipts } = await this.applyOnce(attempt, deadline);
    for (const receipt of receipts) this.observe(receipt, options);
    return { items, isRepeated };
  }

  private async send(write: Write, deadline: Deadline, options: CallOptions | undefined) {
    const attempt: Attempt<v1.PipelineAnswer> = (router, idempotency) =>
      router.keys.send(this.operation(write, idempotency), deadline);
    const { outcome, receipt } = (await this.applyOnce(attempt, deadline, write)).write!;
    const { conditionFailed, stored } = outcome;
    // After a write that left siblings, the next one reads the key first. Siblings would accumulate otherwise.
    if (stored?.siblings === (write.put ? 1 : 0)) this.contexts.set(write.key, stored.context);
    const result = { outcome, receipt: this.observe(receipt, options) };
    if (!conditionFailed) return result;
    throw failedCondition(this.keyspace, write.key, conditionFailed);
  }

  private operation(write: Write, idempotency: v1.IIdempotencyKey): v1.IPipelineOp {
    const { key, condition, context, put, increment } = write;
    const { keyspace } = this;
    const session = this.session.writeToken();
    if (put)
      return { put: { keyspace, key, value: put.value, ttlMs: put.ttlMs, condition, context, idempotency, session } };
    if (increment) return { increment: { keyspace, key, idempotency, session, ...increment } };
    return { delete: { keyspace, key, condition, context, idempotency, session } };
  }

  /** Sends all attempts of a request under one idempotency key. `single` is its write, unless it is a batch. */
  private async applyOnce<T>(attempt: Attempt<T>, deadline: Deadline, single?: Write, isRenewed = false): Promise<T> {
    const { core } = this;
    const id = core.clientId.peek() ?? (await core.clientId.get(deadline));
    const idempotency = id.begin();
    const sentAt = now();
    // The keyspace can have been created again in another mode, so an older response does not count.
    const mayRepeat = async () => {
      const info = await this.info.get(deadline, sentAt);
      return single?.increment ? info.mayRepeatIncrements : info.mayRepeatPuts;
    };
    try {
      return await core.call((router) => attempt(router, idempotency), deadline, mayRepeat);
    } catch (error) {
      if (isRenewed || !hasCode(error, 'OUTCOME_EXPIRED')) throw error;
      // The cluster's time has jumped. No attempt is in doubt, so the request can start again under a new id.
      core.clientId.discard(id);
      return this.applyOnce(attempt, deadline, single, true);
    } finally {
      id.finish(idempotency.sequence);
    }
  }

  private recreated(info: v1.Keyspace): FulcrumError {
    this.info.discard(info);
    const effect = 'the write was stored without a causal context, so it may have replaced nothing';
    return new UnknownOutcomeError(`the keyspace was created again as leaderless; ${effect}; repeat the write`);
  }
}

function asFulcrumError(error: unknown): FulcrumError {
  if (error instanceof FulcrumError) return error;
  throw error;
}

function throwIfAny(errors: (FulcrumError | undefined)[]): void {
  if (errors.some((error) => error)) throw new BatchError(errors);
}

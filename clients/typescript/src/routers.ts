// The choice of a router, and planned changes of the connection. `clients/README.md` has the rules.

import { AsyncResource } from 'node:async_hooks';
import { setTimeout as sleep } from 'node:timers/promises';
import { ClientId } from './client-id.js';
import { CONNECT_EVERY_MS, Connection } from './connection.js';
import type { Credentials } from './credentials.js';
import { Deadline, now } from './deadline.js';
import type { Link } from './link.js';
import { Pipeline } from './pipeline.js';
import { rpc, type v1 } from './wire.js';

/** The router is silent, is stopping, or gets no response from the nodes. */
const ROUTER_FAILURE_CODES = ['UNKNOWN', 'UNREACHABLE', 'STOPPED'];
/** The group is unavailable, at least on this router's side of a partition. */
const GROUP_UNAVAILABLE_CODES = [
  'DEADLINE_EXCEEDED',
  'WRONG_GROUP',
  'NOT_PRIMARY',
  'CANNOT_SERVE',
  'NOT_READY',
  'FENCED',
  'NOT_ENOUGH_REPLICAS',
  'NO_MAJORITY',
  'AWAITS_NODES',
  'NO_QUORUM',
];
/**
 * A timeout counts against a router only if its deadline was at least this long after the last switch. A retry in the
 * last moments of a call would otherwise lead back to the faulty router.
 */
const TRIAL_MS = 250;
/** An error this close to the deadline is a timeout. Routers reserve that time for their response. */
export const TIMEOUT_MARGIN_MS = 50;
/** For this long after a router has failed, the errors of an unavailable group do not lead to it. */
const AVOID_MS = 30_000;
/** The time from leaving the first router to the first attempt to return, and between further attempts. */
const RETURN_AFTER_MS = 30_000;
const RETURN_EVERY_MS = 10_000;
/** The client checks this often whether a planned change is due, until it has been idle for `IDLE_AFTER_MS`. */
const PLAN_EVERY_MS = 250;
const IDLE_AFTER_MS = 60_000;
/** Time limit for a connection and its client id in the background. */
const PREPARE_MS = 3000;

/** The connections to one router, with their pipelines and client id. */
export class Router extends Connection {
  readonly keys = new Pipeline(this, rpc.keyPipeline);
  readonly transactions = new Pipeline(this, rpc.transactionPipeline);
  /** The running calls, and 1 until the client leaves these connections. */
  users = 1;
  private id?: ClientId;
  private idLink?: Link;

  /** `index` is the position in the client's list of addresses. */
  constructor(
    readonly index: number,
    url: URL,
    credentials: Credentials,
  ) {
    super(url, credentials);
  }

  /** An id ends with its connection. Copies of a process would otherwise share it. */
  get usableId(): ClientId | undefined {
    return this.idLink?.acceptsCalls ? this.id : undefined;
  }

  async fetchId(deadline: Deadline): Promise<ClientId> {
    const responses = this.responses(rpc.openSession, {}, { deadline });
    const { value } = await responses.next().finally(() => responses.return());
    this.id = new ClientId(value as v1.OpenSessionResponse);
    this.idLink = this.links.find((link) => link.acceptsCalls);
    return this.id;
  }

  forgetId(): void {
    this.id = undefined;
  }

  /** Keeps the connections open until `release`. */
  hold(): this {
    this.users++;
    return this;
  }

  release(): void {
    this.users--;
    if (this.users === 0) this.close();
  }
}

export class Routers {
  /** Also has the routers that were left and still have calls. */
  private open: Router[] = [];
  private readonly listed: Router[];
  private readonly failedAt: number[];
  private current: Router;
  private switchedAt = -Infinity;
  private blamedAt = -Infinity;
  private returnAt = Infinity;

  /** Planned changes join neither the trace nor the transaction of the call that starts them. */
  private readonly startPlanning = AsyncResource.bind(() => void this.plan());
  private isPlanning = false;
  private isUsed = false;
  private isClosed = false;
  /** The address to which the error of an unavailable group has asked to change. */
  private wanted?: number;
  private preparedAt = -Infinity;
  private idAskedAt = -Infinity;

  constructor(
    count: number,
    private readonly create: (index: number) => Router,
  ) {
    this.listed = Array.from({ length: count }, (_, index) => this.newRouter(index));
    this.failedAt = this.listed.map(() => -Infinity);
    this.current = this.listed[0]!;
  }

  /** Returns the router for a new attempt. */
  use(): Router {
    this.isUsed = true;
    if (!this.isPlanning) this.startPlanning();
    return this.current;
  }

  /** Whether `router` is a spare, and the first router serves the client again. */
  hasReturnedFrom(router: Router): boolean {
    const { index, usableId } = this.use();
    return router.index !== 0 && index === 0 && usableId?.isRouterReady === true;
  }

  leaveIfAtFault(router: Router, code: string, deadline: Deadline): void {
    const lackedTime = deadline.leftMs <= TIMEOUT_MARGIN_MS && deadline.at < this.switchedAt + TRIAL_MS;
    // A concurrent call may have switched already.
    if (lackedTime || deadline.signal?.aborted || router !== this.current || this.isClosed) return;

    const isRepeated = router.acceptsCalls && now() < this.blamedAt + AVOID_MS;
    if (ROUTER_FAILURE_CODES.includes(code)) {
      this.failedAt[router.index] = now();
      if (!isRepeated || this.mayConnect) this.leave((router.index + 1) % this.listed.length);
      return;
    }

    const index = GROUP_UNAVAILABLE_CODES.includes(code) ? this.nextHealthy() : undefined;
    if (index === undefined) return;
    if (!isRepeated && index !== router.index) return this.leave(index);
    // If the group is down for all routers, the calls to other groups must not wait for each new connection.
    this.wanted = index;
    this.blamedAt = now();
  }

  close(): void {
    this.isClosed = true;
    for (const router of this.open) router.close();
  }

  private get mayConnect(): boolean {
    return now() >= Math.max(this.current.connectedAt, this.preparedAt) + CONNECT_EVERY_MS;
  }

  /** The next address that has not failed lately. A single address can be a balancer, so it follows itself. */
  private nextHealthy(): number | undefined {
    const { index } = this.current;
    const others = [...this.listed.slice(index + 1), ...this.listed.slice(0, index)];
    if (others.length === 0) return 0;
    return others.find((other) => now() >= this.failedAt[other.index]! + AVOID_MS)?.index;
  }

  private leave(index: number): void {
    if (this.current.isConnected) this.blamedAt = now();
    this.switchTo(index);
  }

  private switchTo(index: number): void {
    // Without a connection, there is nothing to abandon. A slow handshake then continues for a later attempt.
    const old = this.current;
    if (old.isConnected && old === this.listed[old.index]) this.replace(this.newRouter(old.index));
    if (old.index === 0) this.returnAt = now() + RETURN_AFTER_MS;

    this.current = this.listed[index]!;
    this.switchedAt = now();
    this.wanted = undefined;
  }

  private newRouter(index: number): Router {
    const router = this.create(index);
    this.open = [router, ...this.open.filter((other) => other.users > 0)];
    return router;
  }

  private replace(router: Router): void {
    this.listed[router.index]!.release();
    this.listed[router.index] = router;
  }

  private async plan(): Promise<void> {
    this.isPlanning = true;
    let usedAt = now();
    while (this.isUsed || now() < usedAt + IDLE_AFTER_MS) {
      if (this.isUsed) usedAt = now();
      this.isUsed = false;
      await sleep(PLAN_EVERY_MS, undefined, { ref: false });
      if (this.isClosed) return;
      if (this.mayConnect) await this.changeIfDue(this.current);
    }
    this.isPlanning = false;
  }

  private async changeIfDue(router: Router): Promise<void> {
    const id = router.usableId;
    if (router.index !== 0 && now() >= this.returnAt) {
      this.returnAt = now() + RETURN_EVERY_MS;
      await this.change(router, 0);
    } else if (this.wanted !== undefined) {
      await this.change(router, this.wanted);
    } else if (id && now() >= id.changeAt) {
      await this.change(router, router.index);
    } else if (!id && router.acceptsCalls && this.idAskedAt < router.connectedAt) {
      // A client that only reads also needs to know when its connection retires.
      this.idAskedAt = now();
      await prepare(router);
    }
  }

  /** Opens a connection, and gives it the new calls if its router is ready. */
  private async change(old: Router, index: number): Promise<void> {
    this.preparedAt = now();
    const router = this.newRouter(index);
    const isReady = await prepare(router);
    this.wanted = undefined;
    if (!isReady) this.failedAt[index] = now();
    if (!isReady || old !== this.current || this.isClosed) return router.release();

    this.replace(router);
    this.switchTo(index);
  }
}

/** Fetches a client id without keeping the process alive. Returns whether the router is ready. */
async function prepare(router: Router): Promise<boolean> {
  const id = await router.fetchId(Deadline.inBackground(PREPARE_MS)).catch(() => undefined);
  return id?.isRouterReady === true;
}

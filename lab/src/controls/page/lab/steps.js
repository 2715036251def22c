// Arranges a recording as the steps and the lines of one diagram. Each step is one row of the picture.
//
// A lane is the vertical line of a replica, a router or the metadata store. The `world` of a step holds the states of
// the replicas after it, and the faults. Its `worldBefore` holds those just before it. Its `type` is one of these:
//
//   send     a message leaves a lane, or several copies of it do
//   arrive   a message reaches a lane
//   client   a request from a client without a lane, or the response to it
//   state    a replica changes, for example its role or epoch
//   text     a remark of the scenario, or a lost connection
//   band     a rule across all lanes: a fault begins or ends, or the scenario begins its next step

import { isNode, isVoting, laneId, MessageFilter, messagesOf, namesOf } from "./messages.js";

/**
 * Returns the `steps` and the `lanes` from left to right. The diagram opens with the steps from `moment` on, and
 * marks the step `conclusion` if there is one.
 */
export function stepsOf(events, groups, options) {
  const builder = new StepBuilder(messagesOf(events, groups), groups, options);
  events.forEach((event, id) => builder.add(event, id));
  return builder.finish(namesOf(events));
}

/** Turns the events of a recording into steps, in their order. */
class StepBuilder {
  steps = [];
  momentUs = 0;
  world = { replicas: new Map(), faults: { labels: [], killed: [], paused: [], in_lost_zone: [] }, crashed: [] };
  /** The first recorded state of each replica. */
  initial = new Map();
  /** The log entries that the diagram has shown, by group, index and epoch. */
  entries = new Map();
  /** The pairs of line and epoch for which a replica has asked for votes. */
  campaigns = new Set();
  /** The lines that have granted their pre-vote and their vote to each line, since its last canvass. */
  votes = new Map();
  /** The nodes that have begun to restart, and have not reported a replica since. */
  restarting = new Set();

  constructor(messages, groups, options) {
    this.messages = messages;
    this.groups = groups;
    this.options = options;
    this.filter = new MessageFilter(options);

    for (const { kind, fromLane, epoch, group, entries = [] } of messages.values()) {
      if (kind === "request_vote") this.campaigns.add(`${fromLane}/${epoch}`);
      for (const [at, kind, text] of entries) this.entries.set(`${group}/${at.index}/${at.epoch}`, { kind, text });
    }
  }

  add(event, id) {
    switch (event.type) {
      case "sent":
        return this.send(this.messages.get(id));
      case "arrived":
        return this.arrive(this.messages.get(event.message), event);
      case "replica":
        if (this.groups.includes(event.group)) this.replica(event);
        return;
      case "faults":
        return this.faults(event, id === 0);
      case "crashed":
        this.band(event, { began: ["coordinator killed"], ended: [] });
        return this.update({ crashed: [...this.world.crashed, event.at] });
      case "restarted":
        this.restarting.add(event.at);
        return;
      case "step":
        return this.band(event, { title: event.text });
      case "mark":
        if (this.options.marks) this.text(event);
        return;
      case "disconnected":
        if (this.options.replication) this.text(event);
        return;
      case "moment":
        this.momentUs = event.from_us ?? event.at_us;
    }
  }

  push(event, step) {
    const { world } = this;
    this.steps.push({ ...step, at_us: event.at_us, lamport: event.lamport, worldBefore: world, world });
  }

  /** Changes the world. Unless the last step has caused the change, it appears with the next step. */
  update(changes, isCaused = true) {
    this.world = { ...this.world, ...changes };
    if (isCaused && this.steps.length) this.steps.at(-1).world = this.world;
  }

  /** Adds a step across all lines: a fault, or a step of the scenario. */
  band(event, step) {
    this.filter.reset("read", "write");
    this.push(event, { type: "band", ...step });
  }

  /** The first event of a recording has the faults that began before it. */
  faults(event, isFirstEvent) {
    const before = this.world.faults.labels;
    const began = event.labels.filter((label) => !before.includes(label));
    const ended = before.filter((label) => !event.labels.includes(label));
    if (isFirstEvent) this.update({ faults: event });
    if (began.length || ended.length) this.band(event, { began, ended });
    this.update({ faults: event });
  }

  /** Adds a remark of the scenario, or a lost connection. */
  text(event) {
    const step = { type: "text", text: event.text, peer: event.peer, isConclusion: event.is_conclusion };
    if (!isNode(event.at)) return this.push(event, { ...step, lane: event.at });

    // A node can have several lines. A lost connection matters only where the peer is the primary.
    const lanes = this.groups.map((group) => laneId(event.at, group)).filter((id) => this.world.replicas.has(id));
    const suspects = (lane) => this.world.replicas.get(laneId(event.peer, lane.split("/")[0]))?.role === "primary";
    const leads = (lane) => this.world.replicas.get(lane).role === "primary";
    const lane = event.type === "mark" ? (lanes.find(leads) ?? lanes[0]) : lanes.find(suspects);
    if (lane) this.push(event, { ...step, lane });
  }

  send(message) {
    if (!message) return;
    if (message.kind === "canvass") this.votes.delete(message.fromLane);
    message.isShown = this.filter.shows(message);
    if (!message.isShown) return;

    // A client has no line. Its request gets a step on arrival, and the result of a read joins that step.
    const last = this.steps.at(-1);
    if (message.to === "client") {
      if (message.is_read && last?.message === message.cause) last.response = message;
      else this.push(message, { type: "client", lane: message.fromLane, message });
      return;
    }
    if (message.from === "client") return;

    if (last?.type === "send" && isSameBroadcast(last.messages, message)) last.messages.push(message);
    else this.push(message, { type: "send", lane: message.fromLane, messages: [message] });
  }

  arrive(message, event) {
    const votes = message && this.countVote(message);
    if (!message?.isShown || message.to === "client") return;
    message.arrivalStep = this.steps.length;
    this.push(event, { type: message.from === "client" ? "client" : "arrive", lane: message.toLane, message, votes });
  }

  /** If a message grants a vote or a pre-vote, returns the number that its recipient now has, including its own. */
  countVote({ kind, text, from, fromLane, toLane }) {
    const isGranted = kind === "vote" || (kind === "canvass_reply" && text === "yes");
    const candidate = this.world.replicas.get(toLane) ?? {};
    if (!isGranted || !isVoting(candidate) || !candidate.in_sync.some((id) => `n${id}` === from)) return null;

    const voters = this.votes.get(toLane) ?? { vote: new Set([toLane]), canvass_reply: new Set([toLane]) };
    this.votes.set(toLane, voters);
    return voters[kind].add(fromLane).size;
  }

  /** Applies a new state of a replica, and adds a step if the change is important. */
  replica(state) {
    const lane = laneId(state.at, state.group);
    const before = this.world.replicas.get(lane);
    if (!before) this.initial.set(lane, state);

    // A restarted node works before the lab ends its fault.
    const killed = this.world.faults.killed.filter((id) => `n${id}` !== state.at);
    const isRestart = this.restarting.delete(state.at) && killed.length < this.world.faults.killed.length;
    const change = isRestart ? "restart" : before && this.changeOf(lane, before, state);
    if (change) this.push(state, { type: "state", lane, change, before, state });
    if (isRestart) this.update({ faults: { ...this.world.faults, killed } });
    if (change === "primary") this.filter.reset("canvass", "canvass_reply");

    const last = this.steps.at(-1);
    const followsArrival = last?.message && last.lane === lane && last.world === this.world;
    this.update({ replicas: new Map(this.world.replicas).set(lane, state) }, Boolean(change || followsArrival));
  }

  /** Names the most important difference between two states of a replica, if it deserves a step. */
  changeOf(lane, before, state) {
    const leads = state.role === "primary";
    const changesLocks = leads && Boolean(before.locked_keys) !== Boolean(state.locked_keys);
    if (!this.options.replication) return changesLocks ? "locks" : null;

    if (leads && (before.role !== "primary" || before.epoch !== state.epoch)) return "primary";
    if (state.epoch > before.epoch && this.campaigns.has(`${lane}/${state.epoch}`)) return "candidate";
    if (before.role === "primary" && !leads) return "demoted";
    if (epochAt(before, before.last) !== epochAt(state, before.last)) return "truncated";
    if (state.epoch > before.epoch) return "epoch";
    if (JSON.stringify(before.values) !== JSON.stringify(state.values)) return "values";

    // Only the primary's line shows the remaining changes.
    if (!leads) return null;
    if (String(before.in_sync) !== String(state.in_sync)) return "in sync";
    if (changesLocks) return "locks";
    for (let index = state.commit; index > before.commit; index--) {
      if (this.entries.has(`${state.group}/${index}/${epochAt(state, index)}`)) return "commit";
    }
    return null;
  }

  finish(names) {
    const { steps, initial, entries, campaigns, groups } = this;

    // Only the parties of a shown step or replica get a line.
    const shown = [...this.messages.values()].filter((message) => message.isShown);
    const used = new Set([
      ...[...initial.keys()].filter((id) => this.options.replication || initial.get(id).role === "primary"),
      ...shown.flatMap((message) => [message.fromLane, message.toLane]),
      ...steps.flatMap((step) => step.lane ?? []),
    ]);
    used.delete("client");

    const lanes = [...used].map((id) => lane(id, shown, names));
    const rank = (party) => rankOf(party, groups, initial.get(party.id)?.role === "primary");
    lanes.sort((a, b) => rank(a) - rank(b) || a.name.localeCompare(b.name, "en", { numeric: true }));

    // The id of an actor is random. The diagram names an actor after the replica that used it.
    const actors = new Map();
    for (const { world } of steps) for (const { actor, at } of world.replicas.values()) actors.set(actor, at);

    const earlier = steps.filter(({ at_us }) => at_us < this.momentUs).length;
    const moment = Math.max(0, Math.min(earlier, steps.length - 1));
    const concluding = steps.findIndex((step) => step.isConclusion);
    const conclusion = concluding < 0 ? null : concluding;
    return { steps, lanes, moment, conclusion, initial, entries, campaigns, actors, groups };
  }
}

function isSameBroadcast(sent, message) {
  const [first] = sent;
  const isEqual = ["fromLane", "kind", "text", "epoch"].every((field) => first[field] === message[field]);
  return isEqual && !message.cause && isNode(message.from) && !sent.some(({ toLane }) => toLane === message.toLane);
}

/** Orders the lines. A coordinator stands between the primaries of the first two groups, so that few arrows cross. */
function rankOf({ id, name, group, caller }, groups, isPrimary) {
  // Two named clients stand on both sides of the replicas.
  if (caller !== undefined) return caller === 0 ? -1 : groups.length;
  if (id === "store") return groups.length;
  if (name === "coordinator" && groups.length > 1) return 0.5;

  const place = groups.indexOf(group);
  if (!isPrimary || groups.length === 1) return place;
  return place === 0 ? 0.25 : place - 0.25;
}

function lane(id, messages, names) {
  if (names.has(id)) return { id, name: names.get(id), caller: [...names.keys()].indexOf(id) };
  if (id === "store") return { id, name: "metadata store" };
  const [group, node] = id.split("/");
  if (node) return { id, name: node, group: Number(group), node: Number(node.slice(1)) };
  const commits = messages.some(({ from, kind }) => from === id && ["prepare", "commit", "resolve"].includes(kind));
  return { id, name: commits ? "coordinator" : "router" };
}

/** The epoch of the entry at `index` of a replica's log. Undefined if the log has no such entry. */
export function epochAt({ last, epoch_starts }, index) {
  return index > last ? undefined : epoch_starts.findLast(([, start]) => start <= index)?.[0];
}

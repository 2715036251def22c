// The states of the last 10 minutes, and the keyspace filter.
//
// States are never modified, so they share what has not changed. All times are on the router's clock.

import { sum } from "./format.js";

export const HISTORY_MS = 600_000;
/** The history holds about this many groups over all its states. Larger clusters keep fewer states. */
const GROUP_BUDGET = 60_000;
/** A lower rate per second is the mean of a minute, because 2 s have too few requests for it. The costs do the same. */
const LOW_RATE = 2;
const byName = new Intl.Collator("en", { numeric: true }).compare;

export class History {
  /** The newest state, or null before the first event. */
  live = null;
  /** Earlier states, oldest first. */
  states = [];
  /** The request rates of every poll, oldest first. */
  samples = [];
  /** Times in which a node or the metadata store did not answer, in the format of the lab's faults. */
  outages = [];

  /** Applies a `state` or `change` event. */
  apply(name, data) {
    if (name === "state") this.#record(ordered(data));
    else if (name === "change" && this.live) {
      const nodes = merged(this.live.nodes, data.nodes);
      const groups = merged(this.live.groups, data.groups);
      this.#record(ordered({ ...this.live, ...data, nodes, groups }));
    }
  }

  /** The newest state that is not later than `time`, or else the oldest state. */
  at(time) {
    return this.states.findLast((state) => state.time_ms <= time) ?? this.states[0];
  }

  #record(state) {
    const time = state.time_ms;
    // After a reconnect, the router can repeat its last poll.
    const isNewPoll = time !== this.live?.time_ms;

    if (this.live && endsHistory(this.live, state)) {
      this.states = [];
      this.samples = [];
      this.outages = [];
    }

    this.live = state;
    const spacing = (HISTORY_MS * state.groups.length) / GROUP_BUDGET;
    if (time - (this.states.at(-1)?.time_ms ?? -Infinity) >= spacing) this.states.push(state);
    if (isNewPoll && state.sample.seconds > 0) this.samples.push({ time_ms: time, ...state.sample });

    for (const entries of [this.states, this.samples]) {
      while (entries[0]?.time_ms < time - HISTORY_MS) entries.shift();
    }
    this.#recordOutages(state);
  }

  #recordOutages({ time_ms, nodes, cluster }) {
    const silent = nodes.filter((node) => !node.reachable);
    const current = new Map(silent.map((node) => [`n${node.id} no answer`, node.down_since_ms ?? time_ms]));
    if (!cluster.metadata) current.set("metadata store no answer", time_ms);

    // End the outages that are over. Those that remain in `current` are new.
    for (const outage of this.outages.filter(({ to_ms }) => to_ms === null)) {
      if (current.has(outage.label)) current.delete(outage.label);
      else outage.to_ms = time_ms;
    }
    for (const [label, from_ms] of current) this.outages.push({ label, from_ms, to_ms: null });
    this.outages = this.outages.filter((outage) => (outage.to_ms ?? time_ms) > time_ms - HISTORY_MS);
  }
}

/** Whether the states up to `last` must go, because of another cluster, a clock that went back, or a removed right. */
function endsHistory(last, state) {
  if (state.time_ms < last.time_ms || state.cluster.id !== last.cluster.id) return true;
  if (state.headline.sees_all) return false;
  // A limited token cannot tell a removed right from a dropped keyspace.
  const visible = new Set(state.keyspaces.map(({ name }) => name));
  return last.headline.sees_all || last.keyspaces.some(({ name }) => !visible.has(name));
}

function merged(elements, changed) {
  if (!changed?.length) return elements;
  const byId = new Map(changed.map((element) => [element.id, element]));
  return elements.map((element) => byId.get(element.id) ?? element);
}

/** Sorts the keyspaces by name. The lab keeps the order of their creation, which is that of the modes. */
function ordered(state) {
  const compare = (a, b) => (state.lab ? a.groups[0] - b.groups[0] : byName(a.name, b.name));
  return { ...state, keyspaces: state.keyspaces.toSorted(compare) };
}

/** Acknowledged requests per second to these keyspaces, shortly before `time`. Null without a sample from then. */
export function requestRate(samples, time, keyspaces) {
  const mean = (ms) => {
    const recent = samples.filter((sample) => sample.time_ms <= time && sample.time_ms > time - ms);
    const requests = sum(recent, (sample) => sample.seconds * sum(keyspaces, ({ name }) => sample.keyspaces[name]?.ok));
    return recent.length ? requests / sum(recent, (sample) => sample.seconds) : null;
  };
  const ofMinute = mean(60_000);
  const latest = mean(2000) ?? ofMinute;
  return Math.max(latest, ofMinute) < LOW_RATE ? ofMinute : latest;
}

/** The part of a state that concerns the keyspaces with these names. An empty list selects everything. */
export function filtered(state, names) {
  if (!names.length) return state;
  const lists = ["groups", "costs", "visibility", "weak_reads", "failovers", "certificates", "in_doubt"];
  const isChosen = (name) => names.includes(name);
  const isReworded = names.length === 1 && Object.hasOwn(state.problems_by_keyspace, names[0]);
  const problems = isReworded ? state.problems_by_keyspace[names[0]] : state.problems;
  return {
    ...state,
    ...Object.fromEntries(lists.map((list) => [list, state[list].filter((entry) => isChosen(entry.keyspace))])),
    keyspaces: state.keyspaces.filter((keyspace) => isChosen(keyspace.name)),
    problems: problems.filter(({ keyspaces }) => !keyspaces.length || keyspaces.some(isChosen)),
  };
}

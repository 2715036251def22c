// Turns the events of a recording into the messages of one diagram, and decides which of them the diagram shows.
//
// `message_recorder/event.rs` defines the events. A party is a node such as "n2", a router, "client" or "store".
// A lane is a vertical line of the diagram. The `fate` of a message is "in flight", "arrived", "lost", or "rejected" for
// its epoch.

/** Messages that timers and polls repeat. The diagram omits one that equals the last one on its route. */
const REPEATED = new Set("read look_up close canvass canvass_reply request_vote vote stale mismatch".split(" "));
/** Messages that a node sends to another group than its own. */
const CALLS = new Set("close look_up resolve forget".split(" "));

export const isVoting = ({ mode }) => mode === "raft" || mode === "paxos";
export const isNode = (party) => /^n\d/.test(party);

/** The id of the line of a party. A node has one line for each of its replicas. */
export const laneId = (party, group) => (isNode(party) ? `${group}/${party}` : party);

/** The names that a scenario has given to the lines of routers. */
export const namesOf = (events) =>
  new Map(events.filter(({ type }) => type === "named").map(({ at, name }) => [at, name]));

/** Whether a message stays among the replicas of one group. */
const isReplication = ({ from, fromLane, to, group }) => isNode(from) && isNode(to) && fromLane === laneId(from, group);

/**
 * The messages of `groups`, by id. Each has its `fate`, its `arrival`, its `response` or the `cause` that it answers,
 * and the ids of its lines.
 */
export function messagesOf(events, groups) {
  const messages = new Map();
  const replicas = new Map();
  const names = namesOf(events);
  const isUnnamed = (party) => names.size > 0 && party.startsWith("router") && !names.has(party);

  for (const [id, event] of events.entries()) {
    switch (event.type) {
      case "replica":
        if (groups.includes(event.group)) replicas.set(laneId(event.at, event.group), event);
        break;

      case "sent": {
        if (!groups.includes(event.group)) break;
        const cause = messages.get(event.request);
        const message = { ...event, id, cause, fate: "in flight", ...lanesOf(event, cause, replicas) };
        if (cause) cause.response = message;
        if (isRoutine(message, replicas)) message.traffic = "heartbeat";
        if (message.traffic === "foreground" && isUnnamed(event.from)) message.traffic = "workload";
        messages.set(id, message);
        break;
      }

      case "lost":
        if (messages.has(event.message)) messages.get(event.message).fate = "lost";
        break;

      case "arrived": {
        const message = messages.get(event.message);
        if (!message) break;
        message.arrival = event;
        message.fate = event.is_rejected ? "rejected" : "arrived";
      }
    }
  }
  return messages;
}

/** Whether a message only passes on a configuration: within one epoch, or from a voting group to the metadata store. */
function isRoutine({ kind, epoch, fromLane, toLane }, replicas) {
  if (kind === "compare_and_swap") return isVoting(replicas.get(fromLane) ?? {});
  return kind === "stale" && replicas.get(toLane)?.epoch >= epoch;
}

/** The lines between which a message travels. */
function lanesOf({ from, to, group, kind }, cause, replicas) {
  if (cause) return { fromLane: cause.toLane, toLane: cause.fromLane };
  const toLane = laneId(to, group);
  const isCall = isNode(from) && CALLS.has(kind) && replicas.get(toLane)?.mode !== "leaderless";
  if (!isCall) return { fromLane: laneId(from, group), toLane };

  // A call does not name the caller's group. It most likely comes from a primary on that node.
  const own = [...replicas.values()].filter((replica) => replica.at === from && replica.group !== group);
  const caller = own.find((replica) => replica.role === "primary") ?? own[0];
  return { fromLane: laneId(from, caller?.group ?? "other"), toLane };
}

/** Decides about each message, in the order of sending. `options` has `replication`, `heartbeats` and `workload`. */
export class MessageFilter {
  #options;
  /** The last message that may repeat, by route. */
  #last = new Map();

  constructor(options) {
    this.#options = options;
  }

  /** Shows the next message of these kinds on each route, even if it is a repetition. */
  reset(...kinds) {
    for (const [route, { kind }] of this.#last) if (kinds.includes(kind)) this.#last.delete(route);
  }

  /** Call this once for each message, because it remembers the message to detect repetitions. */
  shows(message) {
    const { traffic, kind, fate, cause, response } = message;
    if (cause) return cause.isShown;

    // The options hide whole classes of messages.
    if (!this.#options.replication && (isReplication(message) || response?.text === "NOT_PRIMARY")) return false;
    if (traffic === "heartbeat" && this.#options.heartbeats) return true;
    if (traffic === "workload" && this.#options.workload) return true;
    if (traffic !== "foreground" && fate !== "rejected") return false;

    // Of the other messages, only repetitions are hidden.
    const index = message.entries?.at(-1)[0].index ?? (kind === "acknowledge" ? message.position?.index : undefined);
    const hasFailed = fate !== "arrived" || response?.kind === "error";
    if (this.#options.heartbeats || !(hasFailed || REPEATED.has(kind) || index)) return true;

    const route = [message.fromLane, message.toLane, kind, message.text].join();
    const content = [fate, message.epoch, index, response?.text].join();
    const last = this.#last.get(route);
    this.#last.set(route, { kind, content });
    return last?.content !== content;
  }
}

// The words of the diagram: the label of each step, and one sentence that explains it.
//
// A caption that is `major` also appears in the margin of the picture.
//
// `BY_TYPE` has one function for each type of step in `steps.js`. It passes messages on to `SENT`, and the changes of a
// replica to `CHANGED`. For example, an acknowledgement gets the label "ack 7" and the sentence "n2 confirms that
// entry 7 is on its disk."

import { list, nodeNames, plural, sentence } from "../format.js";
import { isVoting } from "./messages.js";
import { epochAt } from "./steps.js";

const majority = ({ in_sync }) => `${Math.floor(in_sync.length / 2) + 1} of ${in_sync.length}`;
const withText = (word, text) => (text ? `${word} ${text}` : word);
const inWords = (text) =>
  text
    .replace(/^UNKNOWN$/, "outcome unknown")
    .toLowerCase()
    .replaceAll("_", " ");
const minor = (label, text) => ({ label, text, major: false });
const major = (label, text) => ({ label, text, major: true });

/** Returns the `label`, the `text` and the flag `major` of a step of `diagram`. */
export function caption(step, diagram) {
  const name = (id) => nameOf(id, diagram);
  const own = step.world.replicas.get(step.lane) ?? diagram.initial.get(step.lane) ?? {};
  const words = BY_TYPE[step.type](step, { diagram, name, own, who: step.lane && name(step.lane) });
  return { ...words, text: /^n\d/.test(words.text) ? words.text : sentence(words.text) };
}

function nameOf(id, { lanes, groups }) {
  const { name, node, group } = lanes.find((lane) => lane.id === id) ?? { name: "client" };
  if (!node) return /^[A-Z]/.test(name) ? name : `the ${name}`;
  return groups.length > 1 && group ? `${name} (g${group})` : name;
}

/** A vector clock with one counter for each replica of the group, such as "[2, 0, 1]". */
export function vectorClock({ clock, in_sync }, { actors }) {
  const counter = (id) => clock.findLast(([actor]) => actors.get(actor) === `n${id}`)?.[1] ?? 0;
  return `[${in_sync.map(counter).join(", ")}]`;
}

/** The name of a leaderless write: the replica that accepted it, and its number there. */
export const dot = ({ actor, counter }, { actors }) => `${actors.get(actor) ?? "earlier"}:${counter}`;

/** The values of the key that was written last. */
export const newestValues = ({ values }) => values.filter(({ key }) => key === values[0].key);

/** The caption of a step, by its type. `who` names the party of the step, and `own` is the state of its replica. */
const BY_TYPE = {
  band({ title, began, ended, world }) {
    if (title) return minor(title, `Next step of the scenario: ${title.replaceAll("`", "")}.`);
    const label = [...began, ...ended.map((fault) => `end of: ${fault}`)].join(", ");
    const victim = /^(n\d+) (killed|paused|cut off)$/.exec(began[0] ?? "");
    const led = [...world.replicas.values()].find(({ at, role }) => at === victim?.[1] && role === "primary");
    if (led) return major(label, `${led.at}, the primary of epoch ${led.epoch}, is ${victim[2]}. Its heartbeats stop.`);
    return minor(label, began.length ? `A fault begins: ${list(began)}.` : `A fault ends: ${list(ended)}.`);
  },

  text({ text, peer }, { who }) {
    if (!peer) return minor(text, `${who}: ${text}.`);
    return major(
      `no connection to ${peer}`,
      `${who} cannot reach ${peer}, but has promised to follow it a little longer.`,
    );
  },

  client({ message, response }, context) {
    const { who } = context;
    if (message.to === "client") return answer(message, { ...context, to: "the client" });
    const label = withText(message.kind, message.text);
    if (!response) return major(label, `A client sends a ${message.kind} to ${who}: ${message.text}.`);
    const result = response.kind === "error" ? `fails: ${inWords(response.text)}` : `returns ${response.text}`;
    return major(
      `read → ${response.kind === "error" ? "error" : response.text}`,
      `A read of ${message.text} at ${who} ${result}.`,
    );
  },

  send({ messages }, context) {
    const [first] = messages;
    const to = list(messages.map(({ toLane }) => context.name(toLane)));
    const words = (SENT[first.kind] ?? SENT.other)(first, { ...context, to });
    const isBackground = first.traffic !== "foreground" && first.fate !== "rejected";
    const lost = messages.every(({ fate }) => fate === "lost") ? " The message is lost." : "";
    return { ...words, text: words.text + lost, major: words.major && !isBackground };
  },

  arrive({ message, votes }, context) {
    const { who, name, own } = context;
    const from = name(message.fromLane);
    if (message.fate === "rejected") {
      const text = `${who} is in epoch ${own.epoch}, and rejects this message of the old epoch ${message.epoch}.`;
      return major("rejected: old epoch", text);
    }
    if (votes) {
      const count = `${votes} of ${own.in_sync.length} ${message.kind === "vote" ? "votes" : "would vote"}`;
      return minor(count, `${who} counts itself too: ${count}. A majority is ${majority(own)}.`);
    }
    const { label } = (SENT[message.kind] ?? SENT.other)(message, { ...context, who: from, to: who });
    return minor("", `${who} receives “${label}” from ${from}.`);
  },

  state: ({ change, before, state }, context) => CHANGED[change](before, state, context),
};

/** What the log entries of a split do. */
const SPLIT_STEPS = {
  seal: "seals half of the group's slots. Each replica forks its state at the first seal, and copies no data.",
  settle: "follows the decision in the cluster map. The group keeps only its own slots.",
};

/** The caption of a message that `who` sends to the parties `to`, by its kind. */
const SENT = {
  heartbeat: (_, { who, to }) => minor("heartbeat", `${who} sends a heartbeat to ${to}.`),

  append({ position, entries = [], epoch, text }, { who, to, diagram }) {
    const [at, kind] = entries[0] ?? [position];
    const range = entries.length > 1 ? `${at.index} to ${entries.at(-1)[0].index}` : at.index;
    const label = `append ${range}`;
    if (text === "no-op" && at.epoch === epoch) {
      return major(
        label,
        `${who} announces itself with the empty entry ${range}. Its commit will also commit all entries of earlier epochs.`,
      );
    }
    if (kind === "split" && SPLIT_STEPS[text]) return major(`${text} ${range}`, `Entry ${range} ${SPLIT_STEPS[text]}`);

    const isStep = entries.length === 1 && kind !== "write" && kind !== "other";
    const content = isStep ? withText(kind, text) : text;
    const what = `${entries.length > 1 ? "entries" : "entry"} ${range}${content && ` (${content})`}`;
    return { label, text: `${who} sends ${what} to ${to}.`, major: diagram.groups.length === 1 };
  },

  acknowledge({ position, traffic }, { who, to, diagram }) {
    if (traffic === "heartbeat") return minor("ack", `${who} acknowledges a heartbeat of ${to}.`);
    if (!position) return minor("ack", `${who} confirms to ${to} that the write is on its disk.`);
    const text = `${who} confirms that entry ${position.index} is on its disk.`;
    return { label: `ack ${position.index}`, text, major: diagram.groups.length === 1 };
  },

  canvass(_, { who, own }) {
    if (!isVoting(own))
      return major("canvass", `${who} hears no primary, and asks the others how long their logs are.`);
    return major("pre-vote?", `${who} hears no primary. Its pre-vote tests whether a majority would elect it.`);
  },

  canvass_reply({ text, position }, { who, to, own }) {
    if (!isVoting(own)) return minor(`log ends at ${position.index}`, `${who} has entries up to ${position.index}.`);
    if (text === "yes") return major("would vote", `${who} hears no primary either, and would vote for ${to}.`);
    return minor("not yet", `${who} would not vote for ${to}: it still waits for the primary, or has a newer log.`);
  },

  request_vote: ({ epoch, position }, { who }) =>
    major(
      `vote for me in epoch ${epoch}?`,
      `${who} asks for votes, and states that its log ends at entry ${position.index}.`,
    ),

  vote({ epoch, position }, { who, to, own }) {
    const reason =
      own.mode === "paxos"
        ? `Its own log ends at entry ${position.index}`
        : `It has checked that the log of ${to} is not behind its own`;
    return major("vote", `${who} gives its only vote of epoch ${epoch} to ${to}. ${reason}.`);
  },

  compare_and_swap({ epoch, text }, { who, own }) {
    if (isVoting(own)) return major("publish", `${who} tells the metadata store the result, so that routers find it.`);
    return major("compare-and-swap", `${who} proposes epoch ${epoch} with ${text}. Only the first proposal can win.`);
  },

  // Catching up, and the transfer of the primary's role.
  mismatch: ({ position }, { who }) =>
    major("mismatch", `The entries do not fit the log of ${who}. It asks for those after entry ${position.index}.`),
  stale: ({ epoch }, { who, to }) => major(`epoch is ${epoch}`, `${who} tells ${to} about the group's epoch ${epoch}.`),
  snapshot: (_, { who, to }) => minor("snapshot", `${who} and ${to} transfer a snapshot of the data.`),
  fetch: (_, { who, to }) => major("fetch", `${who} has won, but asks ${to} for the entries that it lacks.`),
  fetched: (_, { who, to }) => minor("entries", `${who} sends ${to} the entries that it lacks.`),
  take_over: (_, { who, to }) => major("take over", `${who} gives up its role, and asks ${to} to take over.`),

  // Leaderless replication.
  store: (message, { who, to }) => major(`store ${carried(message)}`, `${who} passes the write on to ${to}.`),
  repair: (message, { who, to }) =>
    major(`repair ${carried(message)}`, `${who} sends its values to ${to}, which missed a write.`),

  // Requests of clients, and the steps of transactions.
  read: ({ text }, { who, to }) => major(`read ${text.replace(/ \(.*/, "")}`, `${who} reads ${text} at ${to}.`),
  write: ({ text }, { who, to }) => major(`write ${text}`, `${who} sends a write to ${to}: ${text}.`),
  transact: ({ text, group }, { who }) =>
    major("transaction", `${who} sends a transaction to g${group} alone: ${text}.`),
  prepare: ({ text, group }, { who }) =>
    major(
      withText("prepare", text),
      `Phase 1: ${who} asks g${group} to promise that it can commit${text && ` ${text}`}.`,
    ),
  commit: ({ text, group }, { who }) =>
    major(
      withText("commit", text),
      `All other votes are yes. ${sentence(who)} asks the home group g${group} to record the commit.`,
    ),
  close: ({ group }, { who }) => major("close", `${who} asks g${group} to vote no, unless it has voted.`),
  look_up: ({ group }, { who }) => major("vote?", `${who} asks g${group} for its vote, or for the decision.`),
  resolve: ({ text, group }, { who }) => major("resolve", `Phase 2: ${who} tells g${group} the decision: ${text}.`),
  forget: ({ group }, { who }) => minor("forget", `${who} tells g${group} that every group knows the decision.`),

  split: (_, { who, to }) => minor("split report", `${who} tells ${to} whether it is ready, or has forked its state.`),
  reply: answer,
  error: answer,
  other: (_, { who, to }) => minor("message", `${who} sends a message to ${to}.`),
};

const carried = ({ values = [] }) => values.map(({ text }) => text).join(", ");

/** The caption of a response, which depends on the request that is its `cause`. */
function answer({ kind, text, cause, group }, { who, to }) {
  if (kind === "error") return major(inWords(text), `${who} answers ${to} with an error: ${inWords(text)}.`);

  const label = text.split(":")[0] || "reply";
  const asked = cause?.kind;
  if (asked === "prepare") return major(label, `Group g${group} votes ${inWords(text)}.`);
  if (asked === "commit" && text === "committed") {
    return major(label, "The decision is in the home group's replicated log, so the transaction is committed.");
  }
  if (text === "yes" && ["commit", "close", "look_up"].includes(asked)) {
    return major(label, `Group g${group} answers that it has voted yes.`);
  }
  if (["commit", "close", "look_up", "transact"].includes(asked)) {
    const outcome = inWords(text.replace(/^no:/, "aborted:"));
    return major(label, `Group g${group} answers that the transaction is ${outcome}.`);
  }

  if (asked === "compare_and_swap") {
    const isWon = text === "won";
    return minor(isWon ? "stored" : "too late", `${who} ${isWon ? "accepts" : "rejects"} the proposal of ${to}.`);
  }
  if (asked === "write")
    return major(label, `${who} answers the write: ${text === "ok" ? "it is acknowledged" : text}.`);
  return minor(label, `${who} answers ${to}: ${text || "its values"}.`);
}

const COMMITTED_WHEN = { sync: "is on all in-sync replicas", async: "is on the primary's disk" };

/** The caption of a replica's change between two states, by the name of the change. */
const CHANGED = {
  restart: (_, __, { who }) => major("restarts", `${who} restarts with the data on its disk.`),

  candidate: (_, { epoch }, { who }) =>
    major(`candidate, epoch ${epoch}`, `${who} becomes a candidate: it begins epoch ${epoch} and votes for itself.`),

  primary(_, state, { who }) {
    const reason = isVoting(state) ? `has ${majority(state)} votes, a majority,` : "has won the compare-and-swap,";
    return major(`primary, epoch ${state.epoch}`, `${who} ${reason} and is now the primary.`);
  },

  epoch: (_, { epoch }, { who }) =>
    major(`epoch ${epoch}`, `${who} moves to epoch ${epoch}. It now rejects messages of older epochs.`),

  demoted(before, { epoch }, { who }) {
    const reason = epoch > before.epoch ? `learns of epoch ${epoch}` : "cannot prove that it still leads";
    return major("steps down", `${who} ${reason}, and is no longer the primary.`);
  },

  truncated: (_, __, { who }) => major("log replaced", `${who} drops the entries that the new primary does not have.`),

  "in sync"(_, state) {
    const nodes = nodeNames(state.in_sync);
    if (!isVoting(state)) return major(`in sync: ${nodes}`, `The in-sync set is now ${nodes}.`);
    return major(
      plural(state.in_sync.length, "voter"),
      `The voters are now ${nodes}. A majority is ${majority(state)}.`,
    );
  },

  locks(_, { locked_keys, group }) {
    if (!locked_keys) return major("unlocked", `Group g${group} logs the decision and releases its locks.`);
    return major("locked", `Group g${group} logs the prepare, and locks ${plural(locked_keys, "key")}.`);
  },

  commit(before, state, { diagram }) {
    const isFirst = epochAt(before, before.commit) !== state.epoch;
    const where = COMMITTED_WHEN[state.mode] ?? "is on a majority";
    const text = `Entry ${state.commit} ${where}, so it is committed.${isFirst ? " Writes can continue. The backups learn of the commit with the next message." : ""}`;
    return { label: `commit ${state.commit}`, text, major: diagram.groups.length === 1 };
  },

  values(before, state, { who, diagram }) {
    const values = newestValues(state);
    const texts = values.map(({ text }) => text);
    const label = `${texts.join(" | ") || "no value"} ${vectorClock(state, diagram)}`;
    const isReplaced = (old) =>
      old.key === values[0]?.key && !values.some((value) => dot(value, diagram) === dot(old, diagram));
    const replaced = before.values.filter(isReplaced).map(({ text }) => text);

    if (values.length > 1)
      return major(label, `Neither write has seen the other, so ${who} keeps ${list(texts)} as siblings.`);
    if (!values.length) return minor(label, `${who} has no value of the key any more.`);

    const [value] = values;
    const isOwn = diagram.actors.get(value.actor) === state.at;
    const action = isOwn ? `stores ${value.text} as its write ${dot(value, diagram)}` : `stores ${value.text}`;
    return {
      label,
      text: `${who} ${action}.${replaced.length ? ` It replaces ${list(replaced)}.` : ""}`,
      major: isOwn,
    };
  },
};

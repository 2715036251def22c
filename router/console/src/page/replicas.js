// The matrix of nodes and groups, and the explanation of the chosen group.

import { card, el, icon } from "./dom.js";
import { groupName, hue, keyspaceLabel, nodeNames, number, plural, sum, writesWaitFor } from "./format.js";
import { change, view } from "./view.js";

/** With more groups, cells are squares without text. */
const MAX_LABELLED = 16;
/** With more groups, only groups with a problem get a column. */
const MAX_COLUMNS = 200;
/** An in-sync replica shows its lag from this many entries. Less is normal under load. */
const VISIBLE_LAG = 10;
/** A leaderless replica shows its repair backlog from this age. Repair confirms a write within a few seconds. */
const VISIBLE_BACKLOG_MS = 5000;
/** Widths in pixels: a card whose nodes need rows of their own, a cell with its whole text, a square, and a gap. */
const WIDTH = { narrowCard: 560, textCell: 56, squareCell: 11, gap: 12 };

/** The first column of the matrix. The lab replaces it with one that has faults and controls. */
const PLAIN_COLUMN = {
  width: 120,
  heading: el("span", null, "Group"),
  /** Returns the `fault` of a node, the offset of its `clock`, and its `controls`. */
  describe: () => ({}),
};

/** The style of a cell, its text in narrow cells, and its meaning. */
const LEGEND = [
  ["primary", "P", "primary"],
  ["backup", "", "backup in sync, or ready peer"],
  ["learner", "", "catching up"],
  ["backup waiting", "…", "waits for a primary"],
  ["gone", "×", "down or silent"],
  ["gone failed", "×", "failed primary"],
];

const STATES = {
  no_primary: "It has no primary and accepts no writes.",
  no_majority: "It has no majority and accepts no writes.",
  no_quorum: "It has too few ready replicas and accepts no writes.",
  needs_forced_start: "Its replicas have lost their data. It waits for a forced start.",
  below_minimum: "It has too few replicas in sync and accepts no writes.",
  waiting: "Its writes wait for a silent replica.",
  sealed: "Half of its slots accept no writes until its split ends.",
};

/** `width` is the room inside the card in pixels. */
export function replicas(state, width, nodeColumn = PLAIN_COLUMN) {
  const legend = el(
    "ul.legend",
    null,
    LEGEND.map(([look, brief, text]) => el("li", null, el("i.key", { class: look, "data-brief": brief }), text)),
  );
  const header = {
    title: "Nodes and replicas",
    note: "A keyspace splits its keys into groups (columns), with copies on several nodes (rows).",
  };

  const summarised = state.groups.length > MAX_COLUMNS;
  const groups = summarised ? state.groups.filter(hasProblem).slice(0, MAX_COLUMNS) : state.groups;
  const omitted = el("p.note", { id: "omitted", hidden: !summarised }, summarised && omission(state, groups));
  const columns = state.keyspaces.flatMap(({ name }) => groups.filter((group) => group.keyspace === name));
  const chosen = columns.find((group) => group.id === view.group) ?? columns[0];
  const step = (by) => change({ group: columns.at((columns.indexOf(chosen) + by) % columns.length).id });

  return card(
    "replicas",
    header,
    el("div.counts", { hidden: !summarised }, summarised && counts(state)),
    omitted,
    matrix(state, columns, width, nodeColumn),
    chosen && legend,
    el("div.detail", { hidden: summarised && !chosen }, chosen ? detail(chosen, step) : el("p", null, empty(state))),
  );
}

/** Draws one table, or several if the columns do not fit side by side. */
function matrix(state, columns, width, nodeColumn) {
  const room = width < WIDTH.narrowCard ? width : width - nodeColumn.width;
  const look = matrixLook(columns.length, room);
  const parts = look === "dense" ? chunks(columns, room) : [columns];
  const tables = parts.map((part) => table(state, part, { isDense: look === "dense", nodeColumn, room }));
  return el("div.matrix", { class: look }, tables);
}

function matrixLook(count, room) {
  if (count === 0) return "nodes-only";
  if (count > MAX_LABELLED) return "dense";
  return room / count < WIDTH.textCell ? "brief" : "";
}

/** Says which groups have no column. */
function omission({ groups }, shown) {
  const troubled = groups.filter(hasProblem).length;
  const which = troubled > shown.length ? `the first of ${number(troubled)}` : "only those";
  const share = `${number(shown.length)} of ${plural(groups.length, "group")}`;
  return `The matrix shows ${share}: ${which} with a problem. The keyspace filter narrows it.`;
}

function empty({ headline }) {
  if (view.keyspace) return `${view.keyspace} has no groups at this moment.`;
  if (!headline.sees_all) return "This token may read none of the cluster's keyspaces. Sign in with another token.";
  return ["No keyspace exists yet. Create one with ", el("code.command", null, "fulcrum keyspace create NAME")];
}

function hasProblem({ writable, replicas, in_sync }) {
  return !writable || replicas.some(({ reachable, silent, node }) => !reachable || silent || !in_sync.includes(node));
}

/** Splits square columns into parts that each fit into `room` pixels. */
function chunks(columns, room) {
  const needed = (part) =>
    sum([...Map.groupBy(part, (group) => group.keyspace)], ([name, own]) => denseWidth(name, own.length, room));
  const parts = [[]];
  for (const group of columns) {
    if (parts.at(-1).length && needed([...parts.at(-1), group]) > room) parts.push([]);
    parts.at(-1).push(group);
  }
  return parts;
}

function counts({ keyspaces, groups }) {
  return keyspaces.map((keyspace) => {
    const own = groups.filter((group) => group.keyspace === keyspace.name);
    const troubled = own.filter(hasProblem).length;
    const verdict = troubled ? el("span.bad", null, `${number(troubled)} with a problem`) : "all in sync";
    return [keyspaceLabel(keyspace), el("span", null, `${plural(own.length, "group")}, `, verdict)];
  });
}

/** The pixels that the name of a keyspace needs, with the gap after it. */
const nameWidth = (name) => name.length * 8.5 + WIDTH.gap;
/** The same for the name and `count` square columns below it. */
const denseWidth = (name, count, room) =>
  Math.max(Math.min(nameWidth(name), room), count * WIDTH.squareCell + WIDTH.gap);

/** One row per node. Every row has the same sets of columns, one set per keyspace, so that they line up. */
function table(state, columns, { isDense, nodeColumn, room }) {
  const sets = state.keyspaces
    .map((keyspace) => ({ keyspace, groups: columns.filter((group) => group.keyspace === keyspace.name) }))
    .filter(({ groups }) => groups.length);

  // A set of few columns is still as wide as its name, if the names leave enough room for the other columns.
  const namesFit = sum(sets, ({ keyspace }) => nameWidth(keyspace.name)) <= room * 0.9;
  const widthOf = ({ keyspace: { name }, groups }) => {
    const least = isDense ? denseWidth(name, groups.length, room) : namesFit ? nameWidth(name) : WIDTH.gap;
    return { "--columns": groups.length, "--least": `${least - WIDTH.gap}px` };
  };
  const row = (attributes, first, content) =>
    el(
      "div.row",
      { role: "row", ...attributes },
      first,
      sets.map((set) => el("div.set", { class: hue(set.keyspace.mode), ...widthOf(set) }, content(set))),
    );

  const headings = [
    row({ class: "keyspaces" }, corner(el("span", null, "Keyspace")), keyspaceHeading),
    row({ class: "names" }, corner(nodeColumn.heading), ({ groups }) => groups.map(groupHeading)),
  ];
  const nodes = state.nodes.map((node) => {
    const header = nodeHeader(node, nodeColumn.describe(node), columns.length ? "" : "answers");
    const cells = ({ groups }) => groups.map((group) => cell(group, node.id, group.id === view.group));
    return row({ "data-node": node.id }, header, cells);
  });
  return el(
    "div.table",
    { role: "table", "aria-label": "Replicas by node and group" },
    columns.length > 0 && headings,
    nodes,
  );
}

const corner = (content) => el("span.corner", { role: "columnheader" }, content);

function keyspaceHeading({ keyspace, groups }) {
  return el(
    "span.over",
    { role: "columnheader", "aria-colspan": groups.length },
    keyspaceLabel(keyspace),
    writesWaitFor(keyspace.mode) && el("small", null, `writes wait for ${writesWaitFor(keyspace.mode)}`),
    keyspace.primary_zone && el("small", null, `primary zone ${keyspace.primary_zone}`),
    keyspace.zones !== "" && el("small", null, `zones ${keyspace.zones}`),
  );
}

function groupHeading(group) {
  return el(
    "span.name",
    { role: "columnheader", class: !group.writable && "bad" },
    el("span", null, groupName(group.id)),
  );
}

/** The name of a node and the most important fact about it, or else `fallback`. */
function nodeHeader(node, { fault, clock, controls }, fallback) {
  const words = [
    fault,
    !node.reachable && "no answer",
    node.disk_healthy === false && "disk failed",
    node.disk_full && "disk full",
    clock,
    node.draining && "draining",
    node.metadata_problem && "no etcd",
    node.zone && `zone ${node.zone}`,
  ].find(Boolean);

  return el(
    "div.node",
    { role: "rowheader", class: !node.reachable && "down" },
    el("b", { title: node.error || node.metadata_problem || node.address }, `n${node.id}`),
    el("span.zone", null, words || fallback),
    controls,
  );
}

function cell(group, node, chosen) {
  const replica = group.replicas.find((candidate) => candidate.node === node);
  if (!replica) return el("span.cell.none", { role: "cell" });

  const { look, text, epoch, brief, meaning } = appearance(group, replica);
  const attributes = {
    role: "cell",
    class: chosen ? `${look} chosen` : look,
    title: `${groupName(group.id)} on n${node}: ${meaning ?? text}`,
    "data-group": group.id,
    "data-brief": brief,
    onclick: () => change({ group: group.id }),
  };
  return el("span.cell", attributes, el("span", null, text, epoch && el("small", null, ` epoch ${epoch}`)));
}

/** The style of a cell, its text and epoch, the text for narrow cells, and the explanation. */
function appearance(group, replica) {
  if (group.quorums) return peerAppearance(replica);
  const { node, role, epoch, reachable, silent, lag_entries } = replica;
  const leads = group.primary === node;
  const behind = { text: `lag ${number(lag_entries)}`, meaning: `${plural(lag_entries, "entry", "entries")} behind` };

  if (!reachable) return { look: leads ? "gone failed" : "gone", text: "down", brief: "×", meaning: "no answer" };
  if (leads && group.ready) {
    return {
      look: "primary",
      text: "primary",
      epoch: group.epoch,
      brief: "P",
      meaning: `primary in epoch ${group.epoch}`,
    };
  }
  if (role === "primary") {
    return {
      look: "gone failed",
      text: "stalled",
      epoch,
      brief: "!",
      meaning: `primary of epoch ${epoch}, does not serve`,
    };
  }

  if (!group.ready) return { look: "backup waiting", text: "waits", brief: "…", meaning: "waits for a primary" };
  if (silent) return { look: "gone", text: "silent", brief: "?", meaning: "does not answer its primary" };
  if (!group.in_sync.includes(node)) return { look: "learner", ...behind, meaning: `catching up, ${behind.meaning}` };
  return lag_entries >= VISIBLE_LAG ? { look: "backup", ...behind } : { look: "backup", text: "in sync" };
}

/** Like `appearance`, for a replica of a leaderless group. */
function peerAppearance({ role, reachable, silent, lag_entries, lag_ms }) {
  const backlog = `repair backlog of ${plural(lag_entries, "write")}`;
  const lag = { text: `lag ${number(lag_entries)}`, meaning: `ready, ${backlog}` };
  if (!reachable) return { look: "gone", text: "down", brief: "×", meaning: "no answer" };
  if (role !== "peer") return { look: "learner", text: lag.text, meaning: `catching up, ${backlog}` };
  if (silent) return { look: "gone", text: "silent", brief: "?", meaning: `no peer hears it, ${backlog}` };
  return lag_ms >= VISIBLE_BACKLOG_MS ? { look: "backup", ...lag } : { look: "backup", text: "ready" };
}

function leaderlessSentences({ quorums, replicas, state }) {
  return [
    `It needs no primary. A write waits for ${plural(quorums.write, "replica")}, and a read for ${quorums.read}.`,
    STATES[state],
    ...replicas.map((replica) => `n${replica.node}: ${peerAppearance(replica).meaning ?? "ready"}.`),
  ];
}

function orderedSentences(group) {
  const isReported = group.replicas.some(({ reachable }) => reachable);
  if (!isReported) return ["No replica answers, so its epoch and log are unknown."];

  const inSync = group.replicas.filter(({ node, reachable }) => reachable && group.in_sync.includes(node));
  const others = group.replicas.filter((replica) => !inSync.includes(replica));
  const commit = Math.max(0, ...group.replicas.map((replica) => replica.commit_index));
  return [
    group.ready ? `n${group.primary} is its primary in epoch ${group.epoch}.` : `Its last epoch is ${group.epoch}.`,
    STATES[group.state],
    inSync.length && `In sync: ${nodeNames(inSync.map(({ node }) => node))}.`,
    ...others.map((replica) => `n${replica.node}: ${appearance(group, replica).meaning}.`),
    `${plural(commit, "log entry", "log entries")} committed.`,
  ];
}

function detail(group, step) {
  const sentences = group.quorums ? leaderlessSentences(group) : orderedSentences(group);
  const button = (label, by, path) =>
    el("button.icon", { "aria-label": label, title: label, onclick: () => step(by) }, icon(path));
  return [
    el(
      "p",
      { id: "detail" },
      el("b", null, `Group ${groupName(group.id)}`),
      ` of ${group.keyspace}: `,
      sentences.filter(Boolean).join(" "),
    ),
    button("Previous group", -1, "M12 5l-5 5 5 5"),
    button("Next group", 1, "M8 5l5 5-5 5"),
  ];
}

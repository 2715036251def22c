// The tables of the page: costs by keyspace and level, transactions in doubt, slots, zones, and sizes.

import { card, el } from "./dom.js";
import { cutNote, shortened } from "./expand.js";
import {
  duration,
  groupName,
  hue,
  keyspaceLabel,
  limit,
  list,
  number,
  percent,
  perSecond,
  plural,
  sentence,
  size,
} from "./format.js";
import { isOverdue, staleShare, visibilityDelay } from "./staleness.js";

/** The kinds of requests that are not read levels of a keyspace. They have no staleness bound. */
const TITLES = { write: "Writes", transaction: "Transactions", snapshot: "Snapshot reads" };
const PROMISES = {
  write: "and visibility delay",
  transaction: "time to commit",
  linearizable: "see every write",
  snapshot: "see one cut",
  bounded: "lag by a set limit",
  session: "see own writes",
  eventual: "may lag without limit",
};

const levelName = (level) => level.split(":")[0];
const title = (level) => TITLES[level] ?? `${sentence(level)} reads`;

function table(name, columns, rows) {
  const headings = columns.map((column) => el("th", { scope: "col" }, column));
  return el("table", { class: name }, el("thead", null, el("tr", null, headings)), el("tbody", null, rows));
}

function row(name, cells, attributes) {
  return el(
    "tr",
    attributes,
    el("th", { scope: "row" }, name),
    cells.map((cell) => el("td", null, cell)),
  );
}

/** One row per keyspace, and one column per kind of request. A sentence replaces the idle rows and columns. */
export function costs(state, remark) {
  const header = {
    title: "What each choice costs",
    note: "latency and rate of the last 5 s; success, staleness and rates below 2/s of the last minute",
  };

  const levels = Object.keys(PROMISES);
  const isActive = (keyspace, level) => hasFigures(state, keyspace, level);
  const active = state.keyspaces.filter((keyspace) => levels.some((level) => isActive(keyspace, level)));
  if (!active.length) return card("costs", header);

  const [keyspaces, more] = shortened("costs", active, 8);
  const columns = levels.filter((level) => active.some((keyspace) => isActive(keyspace, level)));
  const heading = (level) => [title(level), el("small", null, PROMISES[level])];
  const rows = keyspaces.map((keyspace) => costRow(state, keyspace, columns));

  const names = state.keyspaces.filter((keyspace) => !active.includes(keyspace)).map(({ name }) => name);
  const idle = [
    list(levels.filter((level) => !columns.includes(level)).map((level) => title(level).toLowerCase())),
    names.length > 0 && `${plural(names.length, "keyspace")}${names.length > 8 ? "" : ` (${list(names)})`}`,
  ].filter(Boolean);
  const folded = idle.length > 0 && el("p.note", null, `Idle in the last minute: ${idle.join("; ")}.`);
  return card("costs", header, table("costs", ["Keyspace", ...columns.map(heading)], rows), more, folded, remark);
}

/** Whether a cell of the costs has anything to show. Lost or overdue writes stay visible without requests. */
function hasFigures({ costs, visibility, weak_reads }, { name, lost, lost_unknown }, level) {
  const isOwn = (entry) => entry.keyspace === name;
  if (costs.some((entry) => isOwn(entry) && entry.level === level && entry.answered != null)) return true;
  if (level === "write") return lost > 0 || lost_unknown || visibility.filter(isOwn).some(isOverdue);
  return weak_reads.some((entry) => isOwn(entry) && entry.level === level);
}

function costRow(state, keyspace, columns) {
  const cells = columns.map((level) => {
    const measured = state.costs.find((entry) => entry.keyspace === keyspace.name && entry.level === level);
    const isOffered = level in TITLES || keyspace.levels.map(levelName).includes(level);
    const content = hasFigures(state, keyspace, level)
      ? [cost(keyspace, level, measured), measuredStaleness(state, keyspace.name, level)]
      : el("span.none", null, isOffered ? "–" : "not offered");
    return el("td", { "data-label": title(level) }, content);
  });
  const zones = primaryZones(state, keyspace.name);
  const where = zones.length > 0 && el("small", null, `primaries in ${list(zones)}`);
  return el("tr", null, el("th", { scope: "row" }, keyspaceLabel(keyspace), where), cells);
}

/** The zones that have a primary of the keyspace `name`. */
export function primaryZones({ groups, nodes }, name) {
  const primaries = new Set(groups.filter(({ keyspace }) => keyspace === name).map(({ primary }) => primary));
  return [...new Set(nodes.filter(({ id, zone }) => zone && primaries.has(id)).map(({ zone }) => zone))].sort();
}

function cost(keyspace, level, measured) {
  const line = (text, bad) => el("small", { class: bad && "bad" }, text);
  const losses = line(
    `${number(keyspace.lost)} ${keyspace.lost_unknown ? "known lost so far" : "lost in total"}`,
    keyspace.lost > 0,
  );

  const isRead = !(level in TITLES);
  if (measured?.answered == null) return level === "write" && losses;

  const { rate, p50_ms, p99_ms, answered, stale_ms } = measured;
  return [
    p50_ms !== null && el("div", null, el("b", null, duration(p50_ms)), " ", el("span.tail", null, "median")),
    p99_ms !== null && line(`99 % within ${duration(p99_ms)}`),
    line(`${perSecond(rate)}/s, ${percent(answered)} ok`, answered < 0.99),
    level === "write" ? losses : isRead && line(provedBound(level === "linearizable" ? (stale_ms ?? 0) : stale_ms)),
  ];
}

function provedBound(ms) {
  if (ms === null || ms < 0) return "no proved bound";
  return ms === 0 ? "never stale" : `proved ≤ ${limit(ms)}`;
}

/** The visibility delay of writes by zone, or the share of stale reads. A lowered read counts at its achieved level. */
function measuredStaleness(state, name, level) {
  const line = (label, text, bad) => el("small.measured", { class: bad && "bad" }, `${label}: ${text}`);
  if (level === "write") {
    const zones = state.visibility.filter(({ keyspace }) => keyspace === name);
    if (!zones.length) return line("visible", "unknown");
    const label = ({ zone }) => (zone ? `99 % visible in ${zone}` : "99 % visible");
    return zones.map((entry) => line(label(entry), visibilityDelay([entry]), isOverdue(entry)));
  }

  if (level in TITLES || level === "linearizable") return null;
  const reads = state.weak_reads.filter((entry) => entry.keyspace === name && entry.level === level);
  return line("stale", staleShare(reads));
}

/** The card is absent if no transaction is in doubt. */
export function inDoubt(state) {
  if (!state.in_doubt.length) return null;
  const [transactions, more] = shortened("in-doubt", state.in_doubt, 4);
  const entry = ({ id, group, keyspace, home, participants, age_ms, locked_keys }) => {
    const sentences = [
      `${groupName(group)} of ${keyspace} locks ${plural(locked_keys, "key")}.`,
      home !== null && `Home group: ${groupName(home)}.`,
      participants.length > 0 && `Participants: ${list(participants.map(groupName))}.`,
    ];
    return el(
      "li",
      null,
      el("div.line", null, el("code", null, id), el("time", null, duration(age_ms))),
      el("p.note", null, sentences.filter(Boolean).join(" ")),
    );
  };

  return card(
    "in-doubt",
    { title: "Transactions in doubt", note: `hold locks until commit or abort is known${cutNote(state.in_doubt)}` },
    el("ul.records", null, transactions.map(entry)),
    more,
  );
}

/** Scales, planned splits and hot slots. The card is absent if there are none. */
export function slots(state) {
  const notable = state.keyspaces.filter(
    (keyspace) => keyspace.scale_target || keyspace.splitting.length || keyspace.hot_slots.length,
  );
  const [keyspaces, more] = shortened("slots", notable, 4);
  const note = (text) => el("p.note", null, text);
  const hotSlot = ({ slot, share, requests, bytes }) =>
    note(`Slot ${slot} gets ${percent(share)} of the requests: ${number(requests)}/s, ${size(bytes)}/s.`);
  const scale = ({ groups, scale_target }) => [
    el("div.progress", { "--done": groups.length / scale_target }),
    note(`The scale has reached ${groups.length} of ${scale_target} groups.`),
  ];
  const entry = (keyspace) =>
    el(
      "li",
      { class: hue(keyspace.mode) },
      el("div.line", null, keyspaceLabel(keyspace)),
      keyspace.scale_target && scale(keyspace),
      keyspace.splitting.length > 0 && note(`Splitting ${plural(keyspace.splitting.length, "group")}.`),
      keyspace.hot_slots.map(hotSlot),
    );

  const header = { title: "Splits and hot slots" };
  return notable.length > 0 && card("slots", header, el("ul.records", null, keyspaces.map(entry)), more);
}

/** Which zones may fail, weakest keyspace first. The card is absent in a cluster with fewer than two zones. */
export function survival(state) {
  const judged = state.keyspaces.filter((keyspace) => keyspace.survival);
  judged.sort((one, other) => other.survival.fatal_zones.length - one.survival.fatal_zones.length);
  const [keyspaces, more] = shortened("survival", judged, 4);
  const entry = (keyspace) =>
    el(
      "li",
      null,
      el("div.line", null, keyspaceLabel(keyspace)),
      el("p.note", null, `${sentence(keyspace.survival.summary)}.`),
      keyspace.survival.warning && el("p.note.bad", null, `${sentence(keyspace.survival.warning)}.`),
    );

  const header = { title: "If a zone fails" };
  return judged.length > 0 && card("survival", header, el("ul.records", null, keyspaces.map(entry)), more);
}

export function sizes(state) {
  const [keyspaces, more] = shortened("sizes", state.keyspaces, 8);
  const keyspaceRow = (keyspace) =>
    row(keyspaceLabel(keyspace), [number(keyspace.groups.length), number(keyspace.keys), size(keyspace.bytes)], {
      "data-keyspace": keyspace.name,
    });
  const nodeRow = ({ id, reachable, primaries, replicas, disk }) => {
    const counts = [primaries, replicas].map((count) => number(reachable ? count : null));
    return row(el("b", null, `n${id}`), [...counts, size(disk?.free_bytes ?? null)], { "data-node": id });
  };

  return card(
    "sizes",
    { title: "Size", note: "without the copies on backup replicas" },
    keyspaces.length > 0 && table("sizes", ["Keyspace", "Groups", "Keys", "Data"], keyspaces.map(keyspaceRow)),
    more,
    table("sizes", ["Node", "Primaries", "Replicas", "Free disk"], state.nodes.map(nodeRow)),
  );
}

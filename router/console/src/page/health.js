// The top of the page: the headline, the problems, and five figures.

import { el } from "./dom.js";
import { shortened } from "./expand.js";
import { age, ago, duration, number, perSecond, plural, sum } from "./format.js";
import { requestRate } from "./history.js";
import { isOverdue, staleShare, visibilityDelay } from "./staleness.js";
import { view } from "./view.js";

const CHECKED =
  "No problem found in primaries, in-sync sets, disks, metadata store, transactions and loss certificates.";

/** `lost` is null while events arrive. Otherwise it has the `ageMs` of the data and a `reason`. */
export function health(state, samples, lost) {
  const [problems, more] = shortened("problems", state.problems, 3);
  const summary = lost
    ? `This page shows data that is ${age(lost.ageMs)} old, and reconnects every second. Last state: ${headline(state)}.`
    : problems.length < 3 && summaryOf(state);

  return el(
    "section.health",
    { "aria-labelledby": "headline" },
    el("h1", { id: "headline", "aria-live": "polite" }, lost ? lost.reason : headline(state)),
    el("dl.facts", null, facts(state, samples)),
    el(
      "div.findings",
      null,
      el("p", { id: "summary", hidden: !summary }, summary),
      el(
        "ul",
        { id: "problems" },
        problems.map((entry, index) => problem(entry, index === problems.length - 1 && more)),
        !problems.length && !lost && el("li.fine", null, el("span", null, CHECKED)),
      ),
    ),
  );
}

/** The router's headline, or one for the keyspace in the filter. */
function headline({ headline, groups }) {
  if (!view.keyspace) return headline.text;
  const paused = groups.filter((group) => !group.writable).length;
  if (!groups.length) return `${view.keyspace} does not exist at this moment`;
  if (!paused && groups.some((group) => group.rejects_data)) return `${view.keyspace} rejects new data`;
  if (!paused) return `All groups of ${view.keyspace} accept writes`;
  return `${paused} of ${plural(groups.length, "group")} of ${view.keyspace} ${paused === 1 ? "does" : "do"} not accept writes`;
}

function summaryOf({ nodes, groups, failovers, time_ms }) {
  const replicas = groups.flatMap((group) => group.replicas.map((replica) => ({ group, ...replica })));
  const inSync = replicas.filter(({ group, node, reachable }) => reachable && group.in_sync.includes(node));
  const last = failovers.length
    ? `Last failover ${ago(time_ms - failovers[0].at_ms)}.`
    : "No failover is known.";
  return `${plural(nodes.length, "node")}, ${number(inSync.length)} of ${plural(replicas.length, "replica")} in sync. ${last}`;
}

function problem({ id, severity, what, effect, command, runbook }, more) {
  const link = { href: `runbooks/${encodeURIComponent(runbook)}`, target: "_blank", rel: "noopener" };
  return el(
    "li",
    { class: severity, "data-problem": id },
    el(
      "div",
      null,
      el("span.unseen", null, `${severity}: `),
      el("b", null, what),
      " ",
      el("span", null, effect),
      " ",
      command && [el("code.command", null, command), " "],
      runbook && [el("a", link, "Runbook"), " "],
      more,
    ),
  );
}

/** The request rate, the write latency or the current pause, the measured staleness, and the lost writes. */
function facts(state, samples) {
  const paused = state.groups.filter((group) => group.paused_since_ms !== null);
  // A pause can be older than the polls, which run only while a page is open.
  const pause = (state.time_ms - Math.min(...paused.map((group) => group.paused_since_ms))) / 1000;
  const p99Of = (level) => state.costs.find((row) => row.level === level)?.p99_ms;
  const p99 = view.keyspace ? (p99Of("write") ?? p99Of("transaction")) : state.sample.write_p99_ms;
  const overdue = state.visibility.some(isOverdue);

  const lost = sum(state.keyspaces, (keyspace) => keyspace.lost);
  const unknown = state.keyspaces.some((keyspace) => keyspace.lost_unknown);
  const known = view.moment === null ? " known so far" : " known at that time";
  return [
    fact("rate", perSecond(requestRate(samples, state.time_ms, state.keyspaces)), "requests per second"),
    paused.length ? fact("pause", `≥${pause.toFixed(1)} s`, "longest write pause, at least", true) : latency(p99),
    fact("visibility", visibilityDelay(state.visibility), "visibility delay, p99, worst zone", overdue),
    fact("stale", staleShare(state.weak_reads), "share of stale weak reads"),
    fact("lost", `${number(lost)}${unknown ? known : ""}`, "writes lost in all failovers", lost > 0),
  ];
}

function latency(p99) {
  return p99 == null
    ? fact("latency", "–", "write latency")
    : fact("latency", duration(p99), "or less for 99\u00a0% of writes");
}

function fact(id, text, name, bad) {
  const [value, ...unit] = text.split(" ");
  const attributes = { id: `fact-${id}`, class: text === "unknown" && "unknown" };
  const figure = el("dd", attributes, value, unit.length > 0 && el("small", null, ` ${unit.join(" ")}`));
  return el("div", { class: bad && "bad" }, el("dt", null, name), figure);
}

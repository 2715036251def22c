// The trade-off matrix: one column per mode, with bars for the latencies of a near and a far client.

import { card, el } from "../dom.js";
import { hue, sentence } from "../format.js";
import { control } from "./controls.js";

const INTRODUCTION =
  "Sends the same workload to every mode on a second cluster in three regions, and causes two faults. " +
  "It shows what each mode costs and what it gives up, and takes about 25 s.";

/** `busy` disables the start of a measurement. */
export function tradeoff({ tradeoff: run }, busy) {
  const button = el("button.quiet", { id: "measure", off: busy, onclick: () => control("tradeoff") }, buttonText(run));
  const tools = el("div.tools", null, el("code", null, "fulcrum tradeoff"), button);
  return card(
    "tradeoff",
    { title: "Trade-off", note: "what each mode costs and gives up", tools },
    run?.error && el("p.bad", { role: "alert" }, run.error),
    run?.table ? picture(run.table) : el("p.none", null, INTRODUCTION),
  );
}

function buttonText(run) {
  if (!run) return "Measure";
  return run.running ? `Measuring ${Math.min(run.steps_done + 1, run.steps)} of ${run.steps}` : "Measure again";
}

/** The table of a measurement. All bars have one scale. */
function picture({ caption, modes, sections, notes }) {
  const cells = sections.flatMap(({ rows }) => rows).flatMap((row) => row.cells);
  const longest = Math.max(1, ...cells.flatMap(({ latency }) => [latency?.near_ms ?? 0, latency?.far_ms ?? 0]));
  const bar = (zone, ms) =>
    el("span.latency", { "--share": (ms ?? 0) / longest }, el("small", null, zone), el("i"), ms?.toFixed(0) ?? "-");
  const cell = ({ text, is_cost, latency }, index) =>
    el(
      "td",
      { class: is_cost ? "cost" : hue(modes[index]) },
      latency ? [bar("a", latency.near_ms), bar("c", latency.far_ms)] : text,
    );

  const row = ({ label, cells }) => el("tr", null, el("th.label", { scope: "row" }, label), cells.map(cell));
  const heading = (title) => el("th.section", { scope: "rowgroup", colspan: modes.length + 1 }, sentence(title));
  const section = ({ title, rows }) => el("tbody", null, el("tr", null, heading(title)), rows.map(row));

  const corner = el("th.label", { scope: "col" }, el("span.unseen", null, "Measure"));
  const columns = modes.map((mode) => el("th.mode", { scope: "col", class: hue(mode) }, mode));
  return [
    el("p.note", null, caption),
    el("table.picture", null, el("thead", null, el("tr", null, corner, columns)), sections.map(section)),
    el("p.note", null, notes.join(" ")),
  ];
}

// A table with one column per mode, and bars for times. The advice and the lab's trade-off matrix both use it.

import { el } from "./dom.js";
import { hue, sentence, withCode } from "./format.js";

/** Draws a table of the server. Its bars have one scale with those of all `compared` tables. */
export function matrix(table, compared = [table]) {
  const { modes, present, sections, notes } = table;
  const rows = compared.flatMap((one) => one.sections).flatMap((section) => section.rows);
  const longest = Math.max(1, ...rows.flatMap((row) => row.cells).map(({ ms }) => ms ?? 0));
  const look = (mode) => `${hue(mode)}${mode === present ? " present" : ""}`;

  const cell = ({ text, is_cost, ms }, index) =>
    el(
      is_cost ? "td.cost" : "td",
      { class: look(modes[index]) },
      ms == null ? text : el("span.latency", { "--share": ms / longest }, el("i"), text),
    );
  const row = ({ label, cells }) => el("tr", null, el("th.label", { scope: "row" }, label), cells.map(cell));
  const heading = (title) => el("th.section", { scope: "rowgroup", colspan: modes.length + 1 }, sentence(title));
  const section = ({ title, rows }) => el("tbody", null, el("tr", null, heading(title)), rows.map(row));

  const corner = el("th.label", { scope: "col" }, el("span.unseen", null, "Measure"));
  const name = (mode) => (table.merges_paxos && mode === "raft" ? "raft/paxos" : mode);
  const column = (mode) =>
    el("th.mode", { scope: "col", class: look(mode) }, name(mode), mode === present && el("small", null, " present"));
  const head = el("thead", null, el("tr", null, corner, modes.map(column)));
  return [
    el("table.picture", null, head, sections.map(section)),
    notes.map((note) => el("p.note", null, withCode(note))),
  ];
}

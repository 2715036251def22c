// The trade-off matrix as a picture: one column per condition, and one bar per mode for each measure.

import { card, el } from "./dom.js";
import { duration, hue, number, percent, sentence } from "./format.js";
import { control } from "./view.js";

/** The measures. A longer bar is worse in all of them, and the bars of a measure share one scale. */
function measures({ available_within_ms }) {
  const missed = (field) => (mode) => 1 - mode[field];
  const late = `failed, or slower than ${available_within_ms} ms`;
  return [
    {
      name: "Write latency",
      note: "median of the acknowledged writes",
      of: (mode) => mode.write_p50_ms,
      text: duration,
    },
    { name: "Writes unavailable", note: late, of: missed("writes_available"), text: share, scale: 1 },
    { name: "Longest pause", note: "without an acknowledged write", of: (mode) => mode.pause_ms, text: duration },
    {
      name: "Staleness",
      note: "the oldest write that an eventual read missed",
      of: (mode) => mode.staleness_ms,
      text: duration,
    },
    {
      name: "Writes lost",
      note: "acknowledged, but missing afterwards",
      of: (mode) => mode.lost,
      text: number,
      bad: true,
    },
  ];
}

const share = (value) => (value > 0 && value < 0.001 ? "< 0.1 %" : percent(value));

/** `busy` disables the start of a measurement. */
export function tradeoff({ tradeoff: run }, busy) {
  const done = run?.matrix?.conditions.length ?? 0;
  const label = run?.running
    ? `Measuring ${Math.min(done + 1, run.conditions_total)} of ${run.conditions_total}`
    : run
      ? "Measure again"
      : "Measure";
  const button = el("button.quiet", { id: "measure", off: busy, onclick: () => control("tradeoff") }, label);
  const tools = el("div.tools", null, el("code", null, "fulcrum tradeoff"), button);
  const introduction =
    "Runs the same workload in every mode on a second cluster, without faults and with one fault at a time. " +
    "It compares latency, availability, staleness and lost writes, and takes about 40 s.";
  return card(
    "tradeoff",
    { title: "Trade-off", note: "the same workload in every mode; shorter bars are better", tools },
    run?.error && el("p.bad", { role: "alert" }, run.error),
    done ? picture(run.matrix, run.running ? run.conditions_total : done) : el("p.none", null, introduction),
  );
}

function picture(matrix, columns) {
  const { conditions, seconds, requests_per_second } = matrix;
  const heading = ({ title, text }) =>
    el("th", { scope: "col" }, el("b", null, sentence(title)), el("small", null, text));
  const corner = (text) => el("th", { scope: "col", class: text.toLowerCase() }, el("span.unseen", null, text));
  return [
    el(
      "table.picture",
      { "--conditions": columns },
      el("thead", null, el("tr", null, corner("Measure"), corner("Mode"), conditions.map(heading))),
      measures(matrix).map((measure) => bars(measure, conditions)),
    ),
    el("p.note", { id: "modes" }, legend(conditions[0].modes)),
    el(
      "p.note",
      null,
      `Each condition ran for ${seconds} s with ${number(requests_per_second)} requests per second, on this machine.`,
    ),
  ];
}

/** Says what a write waits for in each mode. */
function legend(modes) {
  const entry = ({ mode, waits_for }) => [el("span", { class: hue(mode) }, el("i.dot"), mode), `: ${waits_for}. `];
  return ["A write waits for these replicas. ", modes.map(entry)];
}

function bars({ name, note, of, text, scale, bad }, conditions) {
  const modes = conditions[0].modes.map(({ mode }) => mode);
  const longest = scale ?? Math.max(...conditions.flatMap((condition) => condition.modes.map(of)));
  const bar = (condition, mode) => {
    const value = of(condition.modes.find((one) => one.mode === mode));
    const attributes = { class: !value ? "zero" : bad && "bad", "--share": value ? value / longest : 0 };
    return el("td", attributes, el("i"), el("span", null, value === null ? "none" : text(value)));
  };
  const title = el(
    "th.measure",
    { scope: "rowgroup", rowspan: modes.length },
    el("b", null, name),
    el("small", null, note),
  );
  const row = (mode, index) =>
    el(
      "tr",
      { class: hue(mode) },
      index === 0 && title,
      el("th.mode", { scope: "row" }, mode),
      conditions.map((one) => bar(one, mode)),
    );
  return el("tbody", null, modes.map(row));
}

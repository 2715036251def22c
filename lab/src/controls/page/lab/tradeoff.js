// The trade-off matrix: one column per mode, with bars for the latencies of a near and a far client.

import { card, el } from "../dom.js";
import { matrix } from "../matrix.js";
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
    run?.table ? [el("p.note", null, run.table.caption), matrix(run.table)] : el("p.none", null, INTRODUCTION),
  );
}

function buttonText(run) {
  if (!run) return "Measure";
  return run.running ? `Measuring ${Math.min(run.steps_done + 1, run.steps)} of ${run.steps}` : "Measure again";
}

// The entry point of the lab's page: the cards of the console, arranged with those of the lab.
//
// Imports from `..` are files of the console, in `router/console/src/page`. Its `operations.js` describes a layout.

import { advice } from "../advice.js";
import { start } from "../app.js";
import { el, remembered } from "../dom.js";
import { certificates, failovers } from "../failovers.js";
import { keys } from "../keys.js";
import { replicas } from "../replicas.js";
import { costs, inDoubt, primaryZones, sizes } from "../tables.js";
import { timeline } from "../timeline.js";
import { change, view } from "../view.js";
import { hasLabKey, notices, post, takeLabKey } from "./controls.js";
import { diagram, keepingDrawingInView } from "./diagram.js";
import { faults, links, nodeColumn } from "./faults.js";
import { losses } from "./losses.js";
import { plot } from "./plot.js";
import { ring } from "./ring.js";
import {
  catalogue,
  focusOnRun,
  hasPlot,
  isAboutRing,
  isPlaying,
  scenario,
  withoutEarlierWarnings,
} from "./scenarios.js";
import { tradeoff } from "./tradeoff.js";

const NO_KEY = "The controls need the key of this lab. Open the whole address that fulcrum lab printed.";
/** The costs have over 100 changing figures, so the page updates them only at this interval. */
const COSTS_MS = 2000;
const rememberCosts = remembered();

function cards({ state, history, widths, lost }) {
  const { live } = history;
  const { lab } = live;
  focusOnRun(lab);
  const busy = Boolean(lost || !hasLabKey() || isPlaying(lab) || lab.tradeoff?.running);
  // At a past moment, the controls show past faults.
  const locked = busy || view.moment !== null;
  const write = hasLabKey() ? (body) => post("write", body) : null;

  const width = widths.replicas;
  const nodes = [replicas(state, width, nodeColumn(state.lab, locked)), links(state.lab, locked)];
  const course = el("a.play", { href: "#course" }, `${lab.scenarios.length} guided scenarios ↓`);
  const requests = timeline(state, history, widths.timeline, lab.faults);
  const stage = [isAboutRing(lab) && ring(live), hasPlot(lab) && plot(lab.run, width), diagram(live, width, busy)];
  const costInputs = [Math.floor(state.time_ms / COSTS_MS), ...Object.values(view)];
  return [
    el("p.notice", { hidden: hasLabKey() }, NO_KEY),
    columns("cluster", nodes, [requests, losses(state, locked), course]),
    columns("course", [stage, catalogue(lab, busy)], scenario(history, busy)),
    columns(
      "effects",
      [rememberCosts(costInputs, () => costs(state, comparison(state))), advice(live)],
      [faults(state.lab, locked), failovers(state), certificates(state), inDoubt(state)],
    ),
    !isAboutRing(lab) && ring(live),
    tradeoff(lab, busy),
    el("div.columns", null, keys(live, write), sizes(state)),
    notices(),
  ];
}

function columns(id, wide, rail) {
  return el("div.columns.lab", { id }, el("div.wide", null, wide), el("div.rail", null, rail));
}

/** Says whether the lab's rows compare the modes. The distance to a primary can cost more than its mode. */
function comparison(state) {
  const zones = new Set(state.keyspaces.flatMap(({ name }) => primaryZones(state, name)));
  if (zones.size <= 1) return el("p.note", null, "The clients are in zone a. The rows differ only by their mode.");
  const text = "The primaries are in different zones, so the rows do not compare the modes.";
  return el("p.note.bad", null, `${text} ${remedy(state.lab.primary_return)}`);
}

function remedy({ running, error }) {
  if (running) return "The lab moves replicas and primaries back while all groups are healthy.";
  if (error) return `The lab could not move them back: ${error}. “Heal everything” tries again.`;
  return "“Heal everything” moves those of the lab's five keyspaces back.";
}

takeLabKey();
addEventListener("hashchange", () => {
  takeLabKey();
  change();
});

start({
  badge: () => el("span.armed", null, "Lab", el("span", null, ": a test cluster that you can break")),
  sections: {
    main: "Nodes",
    course: "Scenarios",
    diagram: "Messages",
    faults: "Faults",
    ring: "Ring",
    tradeoff: "Trade-off",
  },
  footer: "This cluster exists only while the lab runs.",
  prepare: withoutEarlierWarnings,
  redraw: keepingDrawingInView,
  cards,
});

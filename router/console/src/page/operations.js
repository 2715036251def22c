// The layout of the operations page. The layout of an extension has the same members.

import { advice } from "./advice.js";
import { el } from "./dom.js";
import { certificates, failovers } from "./failovers.js";
import { keys } from "./keys.js";
import { replicas } from "./replicas.js";
import { costs, inDoubt, sizes, slots, survival } from "./tables.js";
import { timeline } from "./timeline.js";

/** Moves the keyspaces with a critical problem to the front, and then those with a warning. */
function troubledFirst(state) {
  const having = (wanted) =>
    new Set(state.problems.filter(({ severity }) => severity === wanted).flatMap(({ keyspaces }) => keyspaces));
  const [critical, warned] = ["critical", "warning"].map(having);
  const rank = ({ name }) => (critical.has(name) ? 0 : warned.has(name) ? 1 : 2);
  return { ...state, keyspaces: state.keyspaces.toSorted((a, b) => rank(a) - rank(b)) };
}

export const operations = {
  /** What follows the logo. */
  badge: (cluster) => el("span.cluster", null, `cluster ${cluster.id}`),
  /** The links in the bar at the top, by the ids of their cards. */
  sections: { replicas: "Replicas", costs: "Costs", advice: "Advice", failovers: "Failovers" },
  footer: "This page cannot change the cluster.",
  /** Adjusts a state before the page shows it. */
  prepare: troubledFirst,
  /** Runs an update of the document. */
  redraw: (update) => update(),

  /** Everything below the headline. `widths` has the room inside the cards, in pixels. */
  cards({ state, history, widths }) {
    const { live } = history;
    const charts = [replicas(state, widths.replicas), timeline(state, history, widths.timeline)];
    const wide = [charts, costs(state), advice(live), keys(live)];
    const rail = [slots(state), failovers(state), certificates(state), inDoubt(state), survival(state), sizes(state)];
    return el("div.columns", null, el("div.wide", null, wide), el("div.rail", null, rail));
  },
};

// What the user has chosen to see, and the redraw that follows a change of it.

import { post } from "./api.js";

export const view = {
  /** The keyspace filter. Empty for all keyspaces. */
  keyspace: "",
  /** Whether the page shows only the keyspaces of the scenario that it has started. */
  followsScenario: false,
  /** The past moment that the page shows, or null while it is live. */
  moment: null,
  /** The end of the chart while the page shows a past moment. */
  chartEnd: null,
  /** The time that the chart covers. */
  chartMs: 60_000,
  /** The id of the group that the replicas card explains. */
  group: null,
  /** The id of the scenario that the page explains. */
  scenario: null,
  /** The lists that show all their entries. */
  expanded: {},
  /** The error of the last control of the lab. */
  error: null,
};

let listener = () => {};

/** Sets the function that draws the page. */
export function onChange(redraw) {
  listener = redraw;
}

/** Applies the changes to `view`, and draws the page. */
export function change(changes) {
  Object.assign(view, changes);
  listener();
}

/** Uses a control of the lab, and shows its error. The effect arrives with the next event. */
export function control(path, body) {
  change({ error: null });
  post(path, body).catch((error) => change({ error: error.message }));
}

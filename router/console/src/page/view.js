// What the user has chosen to see, and the redraw that follows a change of it.

export const view = {
  /** The keyspace filter. Empty for all keyspaces. It survives a reload of the tab. */
  keyspace: sessionStorage.getItem("keyspace") ?? "",
  /** Replaces the keyspace filter until the user changes it: a `label`, and a function `keyspaces` of the live state. */
  focus: null,
  /** The past moment that the page shows, or null while it is live. */
  moment: null,
  /** The end of the chart while the page shows a past moment. */
  chartEnd: null,
  /** The time that the chart covers. */
  chartMs: 60_000,
  /** The id of the group that the replicas card explains. */
  group: null,
  /** The lists that show all their entries. */
  expanded: {},
};

/** The names in the keyspace filter. Empty for all keyspaces. */
export const chosenKeyspaces = () => (view.keyspace ? [view.keyspace] : []);

let listener = () => {};

/** Sets the function that draws the page. */
export function onChange(redraw) {
  listener = redraw;
}

/** Applies the changes to `view`, and draws the page. */
export function change(changes) {
  Object.assign(view, changes);
  if (changes?.keyspace !== undefined) sessionStorage.setItem("keyspace", view.keyspace);
  listener();
}

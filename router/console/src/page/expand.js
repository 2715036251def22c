// Shortens long lists.

import { el } from "./dom.js";
import { change, view } from "./view.js";

/** The first `limit` entries of a list, and a button that shows the others. The button is null for a short list. */
export function shortened(name, entries, limit) {
  if (entries.length <= limit) return [entries, null];
  const all = Boolean(view.expanded[name]);
  const toggle = () => change({ expanded: { ...view.expanded, [name]: !all } });
  const text = all ? "Show fewer" : `${entries.length - limit} more`;
  const button = el("button.link.more", { onclick: toggle, "aria-expanded": String(all) }, text);
  return [all ? entries : entries.slice(0, limit), button];
}

/** The router sends at most so many certificates and transactions of each keyspace. */
const PER_KEYSPACE = 50;

/** The end of a card's note if the router may have omitted entries of such a list. */
export const cutNote = (entries) => (entries.length < PER_KEYSPACE ? "" : `; at most ${PER_KEYSPACE} per keyspace`);

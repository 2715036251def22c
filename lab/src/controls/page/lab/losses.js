// The lost writes that are neither replayed nor dismissed, with a link to their keys and a button that dismisses them.

import { el } from "../dom.js";
import { list, plural } from "../format.js";
import { change, view } from "../view.js";
import { control } from "./controls.js";

const DISMISS = "Accept the loss and end its warning. The loss certificates stay";

/**
 * @typedef {object} Certificate
 * @property {number} group
 * @property {number} new_epoch
 * @property {string} keyspace Empty if the keyspace was dropped.
 * @property {number} acknowledged_lost
 * @property {boolean} closed
 */

/**
 * @param {{ certificates: Certificate[] }} state
 * @param {boolean} locked Disables the button.
 */
export function losses({ certificates }, locked) {
  const open = certificates.filter(
    ({ keyspace, acknowledged_lost, closed }) => keyspace && acknowledged_lost && !closed,
  );
  const keyspaces = list([...new Set(open.map(({ keyspace }) => keyspace))]);
  const lost = open.reduce((total, certificate) => total + certificate.acknowledged_lost, 0);

  const expand = () => change({ expanded: { ...view.expanded, certificates: true } });
  const dismiss = () => control("dismiss", { losses: open.map(({ group, new_epoch }) => [group, new_epoch]) });
  return el(
    "p.notice",
    { id: "losses", hidden: !open.length },
    el("b.bad", null, `${keyspaces} lost ${plural(lost, "write")}`),
    el("a.link", { href: "#certificates", onclick: expand }, "Show keys"),
    el("button.quiet", { title: DISMISS, off: locked, onclick: dismiss }, "Dismiss"),
  );
}

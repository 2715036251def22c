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

/** @typedef {{ label: string, from_ms: number, to_ms: number | null }} Fault */
/** @typedef {{ group: number, epoch: number, at_ms: number, pause_ms: number }} Failover */

/**
 * Whether a fault was in effect during the pause of a failover.
 * @param {Fault} fault
 * @param {Failover} failover
 */
const isDuring = ({ from_ms, to_ms }, { at_ms, pause_ms }) => from_ms <= at_ms && at_ms - pause_ms <= (to_ms ?? at_ms);

/**
 * @param {{ certificates: Certificate[], failovers: Failover[], lab: { faults: Fault[] } }} state
 * @param {boolean} locked Disables the button.
 */
export function losses({ certificates, failovers, lab }, locked) {
  const open = certificates.filter(
    ({ keyspace, acknowledged_lost, closed }) => keyspace && acknowledged_lost && !closed,
  );
  const keyspaces = list([...new Set(open.map(({ keyspace }) => keyspace))]);
  const lost = open.reduce((total, certificate) => total + certificate.acknowledged_lost, 0);
  const losing = failovers.filter(({ group, epoch }) =>
    open.some((certificate) => certificate.group === group && certificate.new_epoch === epoch),
  );
  const faults = lab.faults.filter((fault) => losing.some((failover) => isDuring(fault, failover)));
  const causes = faults.length > 0 && `: ${list([...new Set(faults.map(({ label }) => label))])}`;

  const expand = () => change({ expanded: { ...view.expanded, certificates: true } });
  const dismiss = () => control("dismiss", { losses: open.map(({ group, new_epoch }) => [group, new_epoch]) });
  return el(
    "p.notice",
    { id: "losses", hidden: !open.length },
    el("b.bad", null, `${keyspaces} lost ${plural(lost, "write")}`),
    el("a.link", { href: "#certificates", onclick: expand }, "Show keys"),
    el("button.quiet", { title: DISMISS, off: locked, onclick: dismiss }, "Dismiss"),
    el("span.note", null, "A primary failed before any backup had the data", causes, "."),
  );
}

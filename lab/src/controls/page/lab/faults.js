// The lab's controls for nodes, links, the metadata store, the coordinator and the workload.

import { card, el, icon, segments, select } from "../dom.js";
import { age, limit, list } from "../format.js";
import { change } from "../view.js";
import { control } from "./controls.js";

const ICONS = {
  kill: "M10 3v6M6 5.2a6.2 6.2 0 1 0 8 0",
  pause: "M7.5 5v10M12.5 5v10",
  isolate: "M2.5 10h4M13.5 10h4M12 4.5l-4 11",
  clock: "M10 3.8a6.2 6.2 0 1 0 0 12.4 6.2 6.2 0 0 0 0-12.4M10 7v3.2l2.2 1.3",
};
const DELAYS_MS = [1, 10, 40, 300, 1000, 2000];
const CLIENTS = [
  [0, "off"],
  [4, "4 clients"],
  [32, "32 clients"],
];

/** What a click on a link does. */
const linkOptions = { delayMs: 40, both: false };

/** The first column of the console's matrix of replicas, with the faults and the controls of each node. */
export function nodeColumn(lab, locked) {
  const captions = ["kill", "pause", "cut", "clock"].map((name) => el("span", null, name));
  return {
    width: 248,
    heading: [el("span", null, "Node"), el("span.captions", { "aria-hidden": "true" }, captions)],
    describe: (node) => describeNode(node, lab, locked),
  };
}

function describeNode(node, lab, locked) {
  const own = lab.nodes.find(({ id }) => id === node.id);
  if (!own) return { fault: separation(node, lab) };

  const { state, clock_s } = own;
  return {
    fault: { down: "killed", paused: "paused" }[state] ?? separation(node, lab),
    clock: clock_s && `${clock_s < 0 ? "−" : "+"}${age(Math.abs(clock_s) * 1000)}`,
    controls: nodeControls(own, locked),
  };
}

/** Names the fault that separates a node from all others, if there is one. */
function separation({ id, zone }, { nodes, links, faults }) {
  const inEffect = (label) => faults.some((fault) => fault.to_ms === null && fault.label === label);
  if (inEffect(`zone ${zone} lost`)) return "zone lost";
  const isCut = (end) => links.filter((link) => link.cut && link[end] === id).length === nodes.length - 1;
  if (inEffect(`zone ${zone} cut off`) || (isCut("from") && isCut("to"))) return "cut off";
  return isCut("from") ? "cannot send" : isCut("to") && "cannot hear";
}

/** The buttons beside the name of a node. */
function nodeControls({ id, state, clock_s }, locked) {
  const send = (body) => ({ off: locked, onclick: () => control(`nodes/${id}`, body) });
  const button = (name, label, body) =>
    el("button.icon", { title: label, "aria-label": label, ...send(body) }, icon(ICONS[name]));

  if (state !== "up") {
    const verb = state === "paused" ? "Resume" : "Restart";
    return el(
      "span.controls",
      null,
      el("button.quiet", { "aria-label": `${verb} n${id}`, ...send({ do: "restart" }) }, verb),
    );
  }

  return el(
    "span.controls",
    null,
    button("kill", `Kill n${id}`, { do: "kill" }),
    button("pause", `Pause n${id}`, { do: "pause" }),
    button("isolate", `Cut n${id} off`, { do: "isolate" }),
    button("clock", `Set the clock of n${id} ${clock_s ? "right" : "1 h ahead"}`, { clock_s: clock_s ? 0 : 3600 }),
  );
}

/** The card with the faults that concern more than one node. `locked` disables its controls. */
export function faults(lab, locked) {
  const heal = el(
    "div.tools",
    null,
    el("button.quiet", { off: locked, onclick: () => control("heal") }, "Heal everything"),
  );
  const setOptions = (options) => {
    Object.assign(linkOptions, options);
    change();
  };
  const delays = DELAYS_MS.map((ms) => [String(ms), limit(ms)]);
  const setting = (name, input) => el("div.setting", null, el("span", null, name), input);

  return card(
    "faults",
    { title: "Faults", tools: heal },
    zones(lab, locked),
    el("p.note", null, "Click a network link to slow, cut or heal it."),
    links(lab, locked),
    setting(
      "A slow link adds",
      select("delay", "A slow link adds", delays, String(linkOptions.delayMs), (ms) =>
        setOptions({ delayMs: Number(ms) }),
      ),
    ),
    toggle("Change both directions", linkOptions.both, () => setOptions({ both: !linkOptions.both })),
    toggle("Metadata store answers", lab.metadata, () => control("metadata", { up: !lab.metadata }), locked),
    setting(
      "Workload",
      segments("Workload", CLIENTS, lab.clients, (clients) => control("load", { clients }), locked),
    ),
    setting(
      "Transactions",
      el("button.quiet", { off: locked, onclick: () => control("coordinator") }, "Kill a coordinator"),
    ),
  );
}

/** The distance between the zones, and a switch for each zone. */
function zones(lab, locked) {
  const options = lab.topologies.map(({ id }) => [id, id.replace("-", " ")]);
  const roundTrips = Object.entries(lab.topologies.find(({ id }) => id === lab.topology).round_trips_ms);
  const distances = roundTrips.filter(([, ms]) => ms > 0).map(([pair, ms]) => `${pair} ${ms}\u00a0ms`);
  const zone = ({ id, lost }) => {
    const nodes = list(lab.nodes.filter((node) => node.zone === id).map((node) => `n${node.id}`));
    return toggle(`Zone ${id} is up (${nodes})`, !lost, () => control(`zones/${id}`, { up: lost }), locked);
  };

  return el(
    "div.zones",
    null,
    segments("Distance between the zones", options, lab.topology, (id) => control("topology", { id }), locked),
    el(
      "p.note",
      { id: "round-trips" },
      distances.length ? `Round trips: ${list(distances)}.` : "Messages have no delay.",
    ),
    lab.zones.map(zone),
  );
}

function toggle(label, on, onclick, off) {
  return el(
    "button.setting.switch",
    { role: "switch", "aria-checked": String(on), onclick, off },
    el("span", null, label),
    el("i"),
  );
}

/** The look of a link with this fault, and what a click does. Clicks cycle through slow, cut and open. */
function linkState(fault) {
  if (!fault) return { look: "open", text: "", verb: "Slow", next: { delay_ms: linkOptions.delayMs } };
  if (fault.cut) return { look: "cut", text: "cut", verb: "Heal", next: {} };
  return { look: "slow", text: limit(fault.delay_ms), verb: "Cut", next: { cut: true } };
}

/** A grid with one button for each direction between two nodes. */
function links(lab, locked) {
  const ids = lab.nodes.map((node) => node.id);
  const link = (from, to) => {
    const fault = lab.links.find((entry) => entry.from === from && entry.to === to);
    const { look, text, verb, next } = linkState(fault);
    const label = `${verb} the link from n${from} to n${to}${text && `, now ${text}`}`;
    const onclick = () => control("links", { from, to, both: linkOptions.both, ...next });
    return el("button", { class: look, title: label, "aria-label": label, off: locked, onclick }, text);
  };
  return el(
    "div.links",
    { "--nodes": ids.length },
    el("span"),
    ids.map((id) => el("span", null, `to n${id}`)),
    ids.map((from) => [
      el("span.from", null, `from n${from}`),
      ids.map((to) => (from === to ? el("span") : link(from, to))),
    ]),
  );
}

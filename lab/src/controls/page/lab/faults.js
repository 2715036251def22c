// The lab's controls for nodes, links, the metadata store, the coordinator and the workload.

import { card, el, icon, segments, select } from "../dom.js";
import { age, limit, list } from "../format.js";
import { change } from "../view.js";
import { control } from "./controls.js";

const ICONS = {
  pause: "M7.5 5v10M12.5 5v10",
  isolate: "M2.5 10h4M13.5 10h4M12 4.5l-4 11",
  reconnect: "M2.5 10h15M7 6.5v7M13 6.5v7",
  clock: "M10 3.8a6.2 6.2 0 1 0 0 12.4 6.2 6.2 0 0 0 0-12.4M10 7v3.2l2.2 1.3",
};
const EFFECTS = [
  ["0", "cut it"],
  ["flap", "make it flap"],
  ...[1, 10, 40, 300, 1000, 2000].map((ms) => [`${ms}`, `slow it by ${limit(ms)}`]),
];
const DIRECTIONS = [
  ["both", "in both directions"],
  ["forward", "only left to right"],
  ["back", "only right to left"],
];
const CLIENTS = [
  [0, "off"],
  [4, "4 clients"],
  [32, "32 clients"],
];

/** What a click on a link does. The effect is a delay in milliseconds, 0 for a cut, or "flap". */
const linkOptions = { effect: "0", direction: "both" };

/** The first column of the console's matrix of replicas, with the faults and the controls of each node. */
export function nodeColumn(lab, locked) {
  const captions = ["pause", "isolate", "clock"].map((name) => el("span", null, name));
  return {
    width: 272,
    heading: [el("span", null, "Node"), el("span.captions", { "aria-hidden": "true" }, captions)],
    describe: (node) => describeNode(node, lab, locked),
  };
}

function describeNode(node, lab, locked) {
  const own = lab.nodes.find(({ id }) => id === node.id);
  if (!own) return { fault: separation(node, lab) };

  const { state, clock_s, metadata } = own;
  const isIsolated = isCut(own.id, "from", lab) && isCut(own.id, "to", lab);
  return {
    fault: { down: "killed", paused: "paused" }[state] ?? (separation(node, lab) || (!metadata && "no etcd")),
    clock: clock_s && `${clock_s < 0 ? "−" : "+"}${age(Math.abs(clock_s) * 1000)}`,
    controls: nodeControls(own, isIsolated, locked),
  };
}

/** Whether all links are cut that have the node `id` at this `end`. */
const isCut = (id, end, { nodes, links }) =>
  links.filter((link) => link.cut && link[end] === id).length === nodes.length - 1;

/** Names the fault that separates a node from all others, if there is one. */
function separation({ id, zone }, lab) {
  const inEffect = (label) => lab.faults.some((fault) => fault.to_ms === null && fault.label === label);
  if (inEffect(`zone ${zone} lost`)) return "zone lost";
  const [cannotSend, cannotHear] = [isCut(id, "from", lab), isCut(id, "to", lab)];
  if (inEffect(`zone ${zone} cut off`) || (cannotSend && cannotHear)) return "cut off";
  return cannotSend ? "cannot send" : cannotHear && "cannot hear";
}

/** The buttons beside the name of a node. */
function nodeControls({ id, state, clock_s }, isIsolated, locked) {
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
    el("button.quiet.kill", { "aria-label": `Kill n${id}`, ...send({ do: "kill" }) }, "Kill"),
    button("pause", `Pause n${id}`, { do: "pause" }),
    isIsolated
      ? button("reconnect", `Reconnect n${id}`, { do: "reconnect" })
      : button("isolate", `Cut n${id} off`, { do: "isolate" }),
    button("clock", `Set the clock of n${id} ${clock_s ? "right" : "1 h ahead"}`, { clock_s: clock_s ? 0 : 3600 }),
  );
}

/** The card with the faults of zones and services. `locked` disables its controls. */
export function faults(lab, locked) {
  const setting = (name, input) => el("div.setting", null, el("span", null, name), input);

  return card(
    "faults",
    { title: "More faults" },
    zones(lab, locked),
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

/** The card with one button for each pair of nodes, and for each node that is cut from the metadata store. */
export function links(lab, locked) {
  const option = (name, options) =>
    select(`link-${name}`, `The ${name} of a click`, options, linkOptions[name], (value) => {
      linkOptions[name] = value;
      change();
    });
  const note = ["Click a link to ", option("effect", EFFECTS), " ", option("direction", DIRECTIONS)];
  const heal = el("button.quiet.tools", { off: locked, onclick: () => control("heal") }, "Heal everything");

  const ids = lab.nodes.map((node) => node.id);
  const buttons = ids.map((left, index) => ids.slice(index + 1).map((right) => link(left, right, lab, locked)));
  const toStore = lab.nodes.filter((node) => !node.metadata).map(({ id }) => cutStoreLink(id, locked));
  return card("links", { title: "Network", note, tools: heal }, el("div.links", null, buttons, toStore));
}

function cutStoreLink(id, locked) {
  const onclick = () => control(`nodes/${id}`, { metadata: true });
  const title = "Heal this link to the metadata store";
  return el("button.cut", { title, off: locked, onclick }, linkName("Heal", id, "etcd"), el("small", null, "cut"));
}

function linkName(verb, id, peer) {
  return [el("span.unseen", null, `${verb} the link `), `n${id}`, el("i", null, " "), peer];
}

/** The button of the link between two nodes. It heals the link if a chosen direction has a fault. */
function link(left, right, lab, locked) {
  const faultOf = (from, to) => {
    const fault = lab.links.find((entry) => entry.from === from && entry.to === to);
    if (fault?.flapping) return "flaps";
    return fault ? (fault.cut ? "cut" : limit(fault.delay_ms)) : "";
  };
  const forward = faultOf(left, right);
  const back = faultOf(right, left);
  const text = forward === back ? forward : `${forward && `→\u00a0${forward}`} ${back && `←\u00a0${back}`}`.trim();

  const [from, to] = linkOptions.direction === "back" ? [right, left] : [left, right];
  const both = linkOptions.direction === "both";
  const delay_ms = Number(linkOptions.effect);
  const loss = linkOptions.effect === "flap" ? ["Flap", { flapping: true }] : ["Cut", { cut: true }];
  const effect = delay_ms ? ["Slow", { delay_ms }] : loss;
  const [verb, next] = (both ? text : faultOf(from, to)) ? ["Heal", {}] : effect;

  const look = text.includes("cut") ? "cut" : text && "slow";
  const onclick = () => control("links", { from, to, both, ...next });
  const name = linkName(verb, left, `n${right}`);
  const title = `${verb} this link`;
  return el("button", { class: look, title, off: locked, onclick }, name, el("small", null, text));
}

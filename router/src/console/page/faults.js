// The lab's controls for nodes, links, the metadata store, the coordinator and the workload.

import { card, el, icon, segments, select } from "./dom.js";
import { limit, list } from "./format.js";
import { change, control } from "./view.js";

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

/** The captions above the buttons of the nodes. */
export const controlNames = () =>
  el(
    "span.captions",
    { "aria-hidden": "true" },
    ["kill", "pause", "cut", "clock"].map((name) => el("span", null, name)),
  );

/** The buttons beside the name of a node. */
export function nodeControls({ id, state, clock_s }, locked) {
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

function links(lab, locked) {
  const ids = lab.nodes.map((node) => node.id);
  const link = (from, to) => {
    const fault = lab.links.find((one) => one.from === from && one.to === to);
    const [look, text, verb, next] = fault?.cut
      ? ["cut", "cut", "Heal", {}]
      : fault
        ? ["slow", limit(fault.delay_ms), "Cut", { cut: true }]
        : ["open", "", "Slow", { delay_ms: linkOptions.delayMs }];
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

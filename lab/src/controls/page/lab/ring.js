// The lab's ring: the slot and the group of a key, and the keys that a split gives to a new group.
//
// The lab computes every placement with the production code. This module only draws the result.

import { hasLabKey, post } from "./controls.js";
import { card, el, remembered, select } from "../dom.js";
import { groupHue, number } from "../format.js";
import { change } from "../view.js";

const ADDED_MAX = 3;
/** Radii in pixels: both edges of the tracks, the example keys, and the whole drawing. */
const RADIUS = { inner: 104, outer: 166, keys: 178, all: 196 };
/** The least distance between the dots of two example keys, as a share of the ring. */
const KEY_GAP = 0.011;
const INTRODUCTION = "The hash of a key selects one of 1,024 slots on a ring, and each slot belongs to a group.";
const PREVIEW = "“Split a group” is a preview, and changes nothing.";
const REAL = "These are the real slots of the scenario's keyspace.";
/** The scenario that splits a group, and its keyspace. */
export const LESSON = { id: "add-a-group", keyspace: "parts" };

let query = { keyspace: null, key: "user/42", added: 0 };
/** The last request, and the response to it or to an earlier one. */
const loaded = { request: null, ring: null, error: null };
const rememberCard = remembered();

function ask(changes) {
  query = { ...query, ...changes };
  change();
}

/** Scrolls to the ring, and lets it follow the lesson. */
export function showRing() {
  ask({ keyspace: null, added: 0 });
  document.getElementById("ring").scrollIntoView();
}

/** Loads the ring if the query or `version` has changed. */
async function load(name, version) {
  const body = { ...query, keyspace: name };
  const request = JSON.stringify([body, version]);
  if (request === loaded.request) return;
  loaded.request = request;

  // Only the response to the newest request counts.
  const response = await post("ring", body).then(
    (ring) => ({ ring: { ...ring, added: ring.groups.length - new Set(ring.consistent.before).size }, error: null }),
    (error) => ({ error: error.message }),
  );
  if (request !== loaded.request) return;
  Object.assign(loaded, response);
  change();
}

export function ring({ keyspaces, lab }) {
  // The lab has the slots of the lesson from its second step on, and keeps them after the run.
  const steps = lab.run?.id === LESSON.id ? lab.run.steps.length : 0;
  const names = keyspaces.map(({ name }) => name).filter((name) => name !== LESSON.keyspace);
  if (steps > 1) names.unshift(LESSON.keyspace);

  const name = names.includes(query.keyspace) ? query.keyspace : names[0];
  const groups = keyspaces.find((keyspace) => keyspace.name === name)?.groups;
  if (name && hasLabKey()) load(name, [groups, steps, lab.metadata]);

  return rememberCard([query, loaded.ring, loaded.error, String(names)], () =>
    card(
      "ring",
      { title: "Consistent hashing", note: "which group has a key", tools: tools(names, name) },
      el("p.story", null, `${INTRODUCTION} ${name === LESSON.keyspace ? REAL : PREVIEW}`),
      el("p.bad", { role: "alert", hidden: !loaded.error }, loaded.error),
      loaded.ring && [
        el(
          "div.pair",
          { class: loaded.error && "outdated" },
          placement("consistent", "Consistent hashing, as in Fulcrum", loaded.ring),
          placement("modulo", "Hashing modulo N, for comparison", loaded.ring),
        ),
        el("p.note", null, legend(loaded.ring)),
      ],
    ),
  );
}

function tools(names, name) {
  const input = { id: "ring-key", value: query.key, maxlength: 200, autocomplete: "off", spellcheck: "false" };
  const options = names.map((keyspace) => [keyspace, keyspace]);
  return el(
    "div.tools",
    null,
    select("ring-keyspace", "Keyspace of the ring", options, name, (keyspace) => ask({ keyspace, added: 0 })),
    el("label.fields", null, "Key", el("input", { ...input, oninput: ({ target }) => ask({ key: target.value }) })),
    el(
      "button.play",
      { off: query.added === ADDED_MAX || name === LESSON.keyspace, onclick: () => ask({ added: query.added + 1 }) },
      "Split a group",
    ),
    el("button.quiet", { off: query.added === 0, onclick: () => ask({ added: 0 }) }, "Reset"),
  );
}

function legend({ added }) {
  const marks = added ? "Strong colours mark the slots and keys that move to a group. " : "";
  return `Each group has a track with its slots. Dots are example keys. ${marks}Modulo N takes the slot number modulo the number of groups.`;
}

/** One method of placement: its ring, the slots of each group, and the example keys. */
function placement(method, title, { [method]: { before, after }, groups, slots, key, examples, added }) {
  const moves = (slot) => before[slot] !== after[slot];
  const hue = (group) => groupHue(groups.indexOf(group));
  const count = (owners, group) => number(owners.filter((owner) => owner === group).length);
  const share = (group) => {
    const slots = `${added ? `${count(before, group)} → ` : ""}${count(after, group)} slots`;
    return el("li", { class: hue(group) }, el("i.dot"), el("b", null, `g${group}:`), ` ${slots}`);
  };

  const whereIs = (slot) =>
    moves(slot) ? `moves from g${before[slot]} to g${after[slot]}` : `${added ? "stays" : "is"} in g${after[slot]}`;
  const chip = ({ key, slot }) =>
    el(
      "button",
      { class: `${hue(after[slot])} ${moves(slot) ? "moves" : ""}`, title: whereIs(slot), onclick: () => ask({ key }) },
      key,
    );

  return el(
    "div.placement",
    { "data-method": method },
    el("h3", null, title),
    circle({ after, groups, slots, key, examples, added, moves, hue }),
    el(
      "div",
      null,
      el("ul", null, groups.map(share)),
      el("p.note", null, "Example keys:"),
      el("div.examples", null, examples.map(chip)),
    ),
    el(
      "p.located",
      { role: "status" },
      el("code", null, key.key),
      ` hashes to slot ${key.slot}, and `,
      el("b", null, whereIs(key.slot)),
    ),
  );
}

/** Draws the slots in ring order, clockwise from the top. */
function circle({ after, groups, slots, key, examples, added, moves, hue }) {
  const ranks = new Map(slots.map((slot, rank) => [slot, rank]));
  // `offset` goes from 0 at the start of the slot to 1 at its end.
  const at = (slot, radius, offset = 0.5) => {
    const angle = (2 * Math.PI * (ranks.get(slot) + offset)) / slots.length;
    return [Math.sin(angle), -Math.cos(angle)].map((part) => (part * radius).toFixed(2));
  };

  // Slots are narrower than a pixel. On a common track, the colours of their groups would blend.
  const pitch = (RADIUS.outer - RADIUS.inner) / groups.length;
  const track = (group, position) => {
    const from = RADIUS.inner + position * pitch;
    const to = from + pitch * 0.82;
    const tick = (slot) => `M${at(slot, from, 0)}L${at(slot, to, 0)} ${at(slot, to, 1)} ${at(slot, from, 1)}z`;
    const owned = slots.filter((slot) => after[slot] === group);
    const staying = owned.filter((slot) => !moves(slot));
    return el(
      "g",
      { class: hue(group) },
      el("circle.track", { r: (from + to) / 2, "stroke-width": to - from }),
      el("path.slots", { class: added > 0 && "staying", d: staying.map(tick).join("") }),
      el("path.slots", { d: owned.filter(moves).map(tick).join("") }),
    );
  };

  // A dot marks each example key, and a needle the user's key.
  const dot = ({ slot, row }) => {
    const [cx, cy] = at(slot, RADIUS.keys + (row - 0.5) * 11);
    return el("circle.example", { cx, cy, r: 4.5, class: `${hue(after[slot])} ${moves(slot) ? "moves" : ""}` });
  };
  const [x, y] = at(key.slot, RADIUS.inner - 23);
  const [cx, cy] = at(key.slot, RADIUS.inner + (groups.indexOf(after[key.slot]) + 0.41) * pitch);

  // The figure in the centre.
  const moved = slots.filter(moves);
  const figure = added ? `${Math.round((100 * moved.length) / slots.length)} %` : number(slots.length);
  const unit = added ? "of the keys move" : "slots";

  const { all } = RADIUS;
  return el(
    "svg",
    { viewBox: `${-all} ${-all} ${2 * all} ${2 * all}`, role: "img", "aria-label": `${figure} ${unit}` },
    groups.map(track),
    inRows(examples, ranks, slots.length * KEY_GAP).map(dot),
    el("path.needle", { d: `M${x},${y}L${cx},${cy}` }),
    el("circle.needle", { cx, cy, r: 5, class: hue(after[key.slot]) }),
    el("rect.slot", { x: x - 19, y: y - 10, width: 38, height: 20, rx: 10 }),
    el("text.slot", { x, y, dy: 4 }, key.slot),
    el("text.total", { y: 4 }, figure),
    el("text.unit", { y: 24 }, unit),
  );
}

/** Gives each key the innermost row in which no other key is within `gap` slots. */
function inRows(keys, ranks, gap) {
  const ends = [];
  return keys
    .toSorted((a, b) => ranks.get(a.slot) - ranks.get(b.slot))
    .map(({ slot }) => {
      const row = [...ends, -Infinity].findIndex((end) => ranks.get(slot) - end >= gap);
      ends[row] = ranks.get(slot);
      return { slot, row };
    });
}

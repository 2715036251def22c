// The lab's ring: the slot and the group of a key, and the keys that a new group takes.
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
const INTRODUCTION =
  "The hash of a key selects one of 1,024 slots on a ring, and each slot belongs to a group. " +
  "Add a group to see which keys must move. This is a preview, and changes nothing.";

let query = { keyspace: null, key: "user/42", added: 0 };
/** The last request, and the response to it or to an earlier one. */
const loaded = { request: null, ring: null, error: null };
const rememberCard = remembered();

function ask(changes) {
  query = { ...query, ...changes };
  change();
}

/** Loads the ring if the query or the slots of its keyspace have changed, or if the metadata store has returned. */
async function load({ name, groups, scale }, hasMetadata) {
  const body = { ...query, keyspace: name };
  const request = JSON.stringify([body, groups, scale?.done, hasMetadata]);
  if (request === loaded.request) return;
  loaded.request = request;

  // Only the response to the newest request counts.
  const response = await post("ring", body).then(
    (ring) => ({ ring: { ...ring, added: body.added }, error: null }),
    (error) => ({ error: error.message }),
  );
  if (request !== loaded.request) return;
  Object.assign(loaded, response);
  change();
}

export function ring({ keyspaces, lab }) {
  const keyspace = keyspaces.find(({ name }) => name === query.keyspace) ?? keyspaces[0];
  if (keyspace && hasLabKey()) load(keyspace, lab.metadata);

  const names = keyspaces.map(({ name }) => name);
  return rememberCard([query, loaded.ring, loaded.error, String(names)], () =>
    card(
      "ring",
      { title: "Consistent hashing", note: "which group has a key", tools: tools(names, keyspace?.name) },
      el("p.story", null, INTRODUCTION),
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
      { off: query.added === ADDED_MAX, onclick: () => ask({ added: query.added + 1 }) },
      "Add a group",
    ),
    el("button.quiet", { off: query.added === 0, onclick: () => ask({ added: 0 }) }, "Reset"),
  );
}

function legend({ added }) {
  const marks = added ? "Strong colours mark the slots and keys that move to a group. " : "";
  return `Each group has a track with its slots. Dots are example keys. ${marks}Modulo N takes the slot number modulo the number of groups.`;
}

/** One method of placement: its ring, the slots of each group, and the example keys. */
function placement(method, title, { [method]: { before, after }, groups, key, examples, added }) {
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
  const moved = examples.filter(({ slot }) => moves(slot)).length;

  return el(
    "div.placement",
    { "data-method": method },
    el("h3", null, title),
    circle({ after, groups, key, examples, added, moves, hue }),
    el(
      "div",
      null,
      el("ul", null, groups.map(share)),
      el("p.note", null, added ? `${moved} of ${examples.length} example keys move:` : "Example keys:"),
      el("div.examples", null, examples.map(chip)),
    ),
    el(
      "p.located",
      { role: "status" },
      el("code", null, key.key || "The empty key"),
      ` hashes to slot ${key.slot}, and `,
      el("b", null, whereIs(key.slot)),
    ),
  );
}

/** Draws the slots clockwise from the top. */
function circle({ after, groups, key, examples, added, moves, hue }) {
  const slots = [...after.keys()];
  const at = (slot, radius) => {
    const angle = (2 * Math.PI * slot) / slots.length;
    return [Math.sin(angle), -Math.cos(angle)].map((part) => (part * radius).toFixed(2));
  };

  // Slots are narrower than a pixel. On a common track, the colours of their groups would blend.
  const pitch = (RADIUS.outer - RADIUS.inner) / groups.length;
  const track = (group, position) => {
    const from = RADIUS.inner + position * pitch;
    const to = from + pitch * 0.82;
    const tick = (slot) => `M${at(slot, from)}L${at(slot, to)} ${at(slot + 1, to)} ${at(slot + 1, from)}z`;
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
    const [cx, cy] = at(slot + 0.5, RADIUS.keys + (row - 0.5) * 11);
    return el("circle.example", { cx, cy, r: 4.5, class: `${hue(after[slot])} ${moves(slot) ? "moves" : ""}` });
  };
  const [x, y] = at(key.slot + 0.5, RADIUS.inner - 23);
  const [cx, cy] = at(key.slot + 0.5, RADIUS.inner + (groups.indexOf(after[key.slot]) + 0.41) * pitch);

  // The figure in the centre.
  const moved = slots.filter(moves);
  const figure = added ? `${Math.round((100 * moved.length) / slots.length)} %` : number(slots.length);
  const unit = added ? "of the keys move" : "slots";

  const { all } = RADIUS;
  return el(
    "svg",
    { viewBox: `${-all} ${-all} ${2 * all} ${2 * all}`, role: "img", "aria-label": `${figure} ${unit}` },
    groups.map(track),
    inRows(examples, slots.length * KEY_GAP).map(dot),
    el("path.needle", { d: `M${x},${y}L${cx},${cy}` }),
    el("circle.needle", { cx, cy, r: 5, class: hue(after[key.slot]) }),
    el("rect.slot", { x: x - 19, y: y - 10, width: 38, height: 20, rx: 10 }),
    el("text.slot", { x, y, dy: 4 }, key.slot),
    el("text.total", { y: 4 }, figure),
    el("text.unit", { y: 24 }, unit),
  );
}

/** Gives each key the innermost row in which no other key is within `gap` slots. */
function inRows(keys, gap) {
  const ends = [];
  return keys
    .toSorted((a, b) => a.slot - b.slot)
    .map(({ slot }) => {
      const row = [...ends, -Infinity].findIndex((end) => slot - end >= gap);
      ends[row] = slot;
      return { slot, row };
    });
}

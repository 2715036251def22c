// Draws the steps of a diagram as SVG. Each party has a vertical line, and time runs downwards.
//
// Rows have the height that their words need, so the picture shows the order of events and not their durations.
//
// From left to right, the picture has a gutter with times, the lines (`lanes`), and a margin with sentences. `layOut`
// places all rows, and `drawing` draws the visible ones. A `frame` is that layout with the scroll position. A `world`
// has the states of the replicas and the faults after a step. A `look` consists of CSS classes.

import { caption, dot, newestValues, vectorClock } from "./captions.js";
import { el } from "../dom.js";
import { duration, epochHue, sum } from "../format.js";
import { isVoting } from "./messages.js";
import { epochAt } from "./steps.js";

/** Heights in pixels: the states above and below the lines, a line of the margin, and a pause between two steps. */
const STATE_HEIGHT = 78;
const LINE_HEIGHT = 16;
const PAUSE_HEIGHT = 18;
const ROW_HEIGHT = { band: 28, state: 26, text: 24, client: 22, send: 21, arrive: 11 };
/** An arrival has its label below the arrow, so that the label does not hide the tip. */
const LABELLED_ARRIVAL_HEIGHT = 28;
/** Steps that are further apart get a note of the time between them. */
const PAUSE_US = 150_000;
/** Widths in pixels: the column of the times, the least room of a replica, and a log entry. */
const GUTTER = 66;
const LANE_MIN = 112;
const ENTRY_WIDTH = 29;
/** Width in pixels of an average character, in the margin, in a label, in a pill and in the name of a line. */
const CHARACTER = { margin: 7, label: 6.4, pill: 6.6, name: 8.6 };
/** A narrower margin is omitted. */
const MARGIN_MIN = 260;
/** The drawing includes the arrows that began up to so many rows above it. */
const EARLIER_ROWS = 200;
/** The label of the fault that stops the metadata store. */
const STORE_DOWN = "metadata store down";

/** The room of a line, relative to that of a replica. */
const share = ({ name, node }) => (node ? 1 : Math.max(0.85, (name.length * CHARACTER.name + 8) / LANE_MIN));

/** Places the lines and the rows of `diagram` in `room` pixels of width. */
export function layOut(diagram, room, showsLamport) {
  const { lanes, steps } = diagram;

  // The lines get their least room first, then the margin, and then the lines get the rest.
  const shares = sum(lanes, share);
  const wanted = Math.min(lanes.length > 3 ? 370 : 390, room - GUTTER - shares * LANE_MIN);
  const margin = wanted < MARGIN_MIN ? 0 : wanted;
  const gap = Math.max(LANE_MIN, (room - GUTTER - margin) / shares);
  const right = GUTTER + gap * shares;
  const middle = (lane, index) => GUTTER + gap * (sum(lanes.slice(0, index), share) + share(lane) / 2);
  const xs = new Map(lanes.map((lane, index) => [lane.id, Math.round(middle(lane, index))]));

  // Each row is as high as its words need.
  let top = 0;
  const rows = steps.map((step, index) => {
    const words = caption(step, diagram);
    const lines = margin && words.major ? wrap(words.text, (margin - 16) / CHARACTER.margin) : [];

    const waitUs = step.at_us - (steps[index - 1] ?? step).at_us;
    const pause = waitUs >= PAUSE_US ? PAUSE_HEIGHT : 0;
    const hasLabelBelow = step.type === "arrive" && words.label;
    const height = Math.max(
      hasLabelBelow ? LABELLED_ARRIVAL_HEIGHT : 0,
      words.label || showsLamport ? ROW_HEIGHT.send : 0,
      ROW_HEIGHT[step.type],
      lines.length * LINE_HEIGHT + 5,
    );

    const y = top + pause + height / 2 + (step.type === "send" ? 2 : 0) - (hasLabelBelow ? 3 : 0);
    const row = { ...step, ...words, index, lines, waitUs, pause, top, y, bottom: top + pause + height };
    top = row.bottom;
    return row;
  });
  return { ...diagram, rows, xs, gap, right, showsLamport, width: Math.floor(right + margin) };
}

/** Breaks a text into lines of about `limit` characters. Numbers stay with their nouns. */
function wrap(text, limit) {
  const joined = text.replace(/(epoch|entry) (?=\d)/gi, "$1\u00a0").replaceAll(" = ", "\u00a0=\u00a0");
  const lines = [];
  for (const word of joined.split(" ")) {
    if (lines.length && lines.at(-1).length + word.length < limit) lines[lines.length - 1] += ` ${word}`;
    else lines.push(word);
  }
  return lines;
}

/** The last row that fits into `height` pixels below the row `first`. */
export function lastVisible({ rows }, first, height) {
  let last = first;
  while (rows[last + 1] && rows[last + 1].bottom - rows[first].top <= height) last++;
  return last;
}

/** Draws the rows from `first` on that fit into `height` pixels. Rows after `current` are faint. */
export function drawing(layout, { first, current, height, select }) {
  const { rows, lanes, width, right } = layout;
  const visible = rows.slice(first, lastVisible(layout, first, height) + 1);
  const shift = STATE_HEIGHT + 8 - rows[first].top;
  const bottom = STATE_HEIGHT + 16 + Math.min(height, rows.at(-1).bottom);
  const frame = { ...layout, first, current, shift, bottom };

  const isVisible = (message) => (message.arrivalStep ?? -1) >= first;
  const earlier = rows.slice(Math.max(0, first - EARLIER_ROWS), first).filter((row) => row.messages?.some(isVisible));
  const before = rows[first].worldBefore;
  const arrows = [...earlier, ...visible].flatMap(
    (row) => row.messages?.map((message) => arrow(row, message, frame)) ?? [],
  );

  // The layers, from back to front. The inner drawing clips the arrows.
  const layer = (name, items, describe) => el(name, null, items.map(describe));
  const heading = (y, text) => el("text.heading", { x: right + 16, y }, text);
  return el(
    "svg",
    { width, height: bottom + STATE_HEIGHT, "aria-hidden": "true" },
    layer("g", visible, (row) => background(row, frame, select)),
    layer("g", lanes, (lane) => lifeline(lane, visible, before, frame)),
    el(
      "svg",
      {
        y: STATE_HEIGHT,
        width,
        height: bottom - STATE_HEIGHT,
        viewBox: `0 ${STATE_HEIGHT} ${width} ${bottom - STATE_HEIGHT}`,
      },
      arrows,
    ),
    layer("g", visible, (row) => foreground(row, frame)),
    layer("g.before", lanes, (lane) => state(lane, before, 0, frame)),
    layer("g.after", lanes, (lane) => state(lane, rows[current].world, bottom + 4, frame)),
    width > right + 1 && [heading(16, "State before these steps"), heading(bottom + 20, "State after the marked step")],
  );
}

function background(row, { shift, width, current, first }, select) {
  const area = { x: 0, y: row.top + row.pause + shift, width, height: row.bottom - row.top - row.pause, rx: 5 };
  const pause = row.pause > 0 && row.index > first;
  return el(
    "g",
    null,
    el("rect.step", { ...area, class: row.index === current && "current", onclick: () => select(row.index) }),
    pause && el("text.pause", { x: 4, y: row.top + shift + 13 }, `${duration(row.waitUs / 1000)} later`),
  );
}

/** The role, the epoch and the health of a line in a world. */
function laneState({ id, node }, { replicas, faults, crashed }, { initial, campaigns }) {
  const replica = replicas.get(id) ?? initial.get(id);

  let fault = null;
  if (faults.killed.includes(node) || crashed.includes(id)) fault = "killed";
  else if (faults.in_lost_zone.includes(node ? `n${node}` : id)) fault = "zone lost";
  else if (id === "store" && faults.labels.includes(STORE_DOWN)) fault = "down";
  else if (faults.paused.includes(node)) fault = "paused";

  const campaignsNow = replica?.role === "backup" && campaigns.has(`${id}/${replica.epoch}`);
  return { replica, fault, role: campaignsNow ? "candidate" : replica?.role };
}

/** The line of a party. It has the colour of the replica's epoch, and is thick while the replica is the primary. */
function lifeline(lane, visible, before, frame) {
  const x = frame.xs.get(lane.id);
  const lookOf = (world) => {
    const { replica, fault, role } = laneState(lane, world, frame);
    if (fault) return "stopped";
    return replica?.epoch ? `${epochHue(replica.epoch)} ${role === "primary" ? "leads" : ""}` : "";
  };

  // A new part begins wherever the look changes.
  const parts = [{ y: STATE_HEIGHT, look: lookOf(before) }];
  for (const row of visible) {
    const look = lookOf(row.world);
    if (look !== parts.at(-1).look) parts.push({ y: row.y + frame.shift, look });
  }

  const line = ({ y, look }, index) =>
    el("path.life", { class: look, d: `M${x} ${y}V${parts[index + 1]?.y ?? frame.bottom}` });
  return el("g", null, parts.map(line));
}

function arrow(row, message, { rows, xs, shift, current, showsLamport }) {
  const x = xs.get(row.lane);
  const y = row.y + shift;
  const target = xs.get(message.toLane);
  const end = rows[message.arrivalStep];
  // A message that does not arrive ends before the line of its recipient.
  const x2 = end ? target : target - Math.sign(target - x) * 22;
  const y2 = end ? end.y + shift : y + 13;

  const angle = (Math.atan2(y2 - y, x2 - x) * 180) / Math.PI;
  const isNow = current === row.index || current === end?.index;
  const look = [message.fate.replace(" ", "-"), message.traffic, row.index > current && "future", isNow && "now"];
  const tip =
    message.fate === "lost"
      ? el("path.cross", { d: "M-4.5-4.5l9 9m0-9l-9 9", transform: `translate(${x2} ${y2})` })
      : el("path.tip", {
          d: `M${showsLamport ? -9 : -3} 0l-9-3.6v7.2z`,
          transform: `translate(${x2} ${y2}) rotate(${angle.toFixed(1)})`,
        });

  return el(
    "g.message",
    { class: look.filter(Boolean).join(" "), "data-kind": message.kind },
    el("path", { d: `M${x} ${y}L${x2} ${y2}` }),
    tip,
  );
}

/** The time of a row, its mark, and its sentence in the margin. */
function foreground(row, frame) {
  const { xs, shift, right, current, showsLamport } = frame;
  const x = xs.get(row.lane);
  const y = row.y + shift;
  const margin = row.lines.map((line, index) =>
    el("text.margin", { x: right + 16, y: y + 4.5 + (index - (row.lines.length - 1) / 2) * LINE_HEIGHT }, line),
  );

  const isTimed = row.major || row.type === "band" || row.index === current;
  return el(
    "g.marks",
    { class: row.index > current && "future", "data-type": row.type },
    isTimed && el("text.time", { x: 4, y: y + 4 }, `${(row.at_us / 1e6).toFixed(3)} s`),
    MARKS[row.type](row, x, y, frame),
    showsLamport &&
      row.lamport > 0 &&
      el("g.lamport", null, el("circle", { cx: x, cy: y, r: 9 }), el("text", { x, y: y + 3.5 }, row.lamport)),
    margin,
  );
}

const point = (x, y) => el("circle.point", { cx: x, cy: y, r: 3 });
const truncate = (text, pixels) =>
  text.length * CHARACTER.label > pixels ? `${text.slice(0, Math.max(3, pixels / CHARACTER.label - 1))}…` : text;

/** The attributes that narrow a text if it is wider than `pixels`. Its end is too important to be cut. */
const squeezed = (text, pixels) =>
  text.length * CHARACTER.label > pixels ? { textLength: pixels, lengthAdjust: "spacingAndGlyphs" } : {};

/** The side of a line that has room for a label. The margin begins to the right of the last line. */
const freeSide = (x, { right, gap }) => (x + gap > right ? -1 : 1);

/** A label beside a line, between the times and `right`. `side` is 1 for the right side and -1 for the left. */
function label(text, line, y, side, look, right) {
  const x = line + side * 12;
  const fitting = truncate(text, side > 0 ? right - x : x - GUTTER);
  return el("text.label", { x, y, "text-anchor": side > 0 ? "start" : "end", class: look }, fitting);
}

/** A text in a rounded box around `center`. The box stays between the times and `right`. */
function pill(text, center, y, look, right) {
  const width = text.length * CHARACTER.pill + 18;
  const x = Math.max(GUTTER + width / 2, Math.min(center, right - width / 2));
  return el(
    "g.pill",
    { class: look },
    el("rect", { x: x - width / 2, y: y - 9.5, width, height: 19, rx: 9.5 }),
    el("text", { x, y: y + 4 }, text),
  );
}

/** Draws the mark of a step at `x` and `y`, by the type of the step. */
const MARKS = {
  band({ label, title, began }, _, y, { right, lanes, xs }) {
    const text = truncate(label.replaceAll("`", ""), right - GUTTER - 60);
    const look = title ? "title" : began.length ? "fault" : "plain";
    const victim = began?.length === 1 && lanes.find(({ name }) => label.startsWith(`${name} `));
    const x = victim && label === began[0] ? xs.get(victim.id) : (GUTTER + right) / 2;
    return [el("path.rule", { d: `M${GUTTER} ${y}H${right}`, class: look }), pill(text, x, y, look, right)];
  },

  state({ label, change, state }, x, y, { gap, right }) {
    const look = change === "values" && newestValues(state).length > 1 ? "siblings" : change === "primary" && "leads";
    return pill(truncate(label, gap * 1.7), x, y, `${epochHue(state.epoch)} ${look || ""}`, right);
  },

  text: ({ label, isConclusion }, x, y, { right }) =>
    pill(truncate(label, right - GUTTER - 30), x, y, isConclusion ? "conclusion" : "plain", right),

  arrive: (row, x, y, frame) => [
    point(x, y),
    row.label && label(row.label, x, y + 14, freeSide(x, frame), row.votes ? "votes" : "bad", frame.right),
  ],

  send({ messages, label: text }, x, y, { xs, gap, right }) {
    const { toLane } = messages.find(({ fate }) => fate !== "lost") ?? messages[0];
    return [point(x, y), label(truncate(text, gap * 1.4), x, y - 3, Math.sign(xs.get(toLane) - x) || 1, null, right)];
  },

  // A client of a scenario runs beside the node that it uses, so its arrow is short.
  client({ message, label: text }, x, y, frame) {
    const { gap, right, showsLamport } = frame;
    const side = freeSide(x, frame);
    const near = x + side * (showsLamport ? 9 : 4);
    const far = x + side * 26;
    const [from, to] = message.to === "client" ? [near, far] : [far, near];
    const head = `M${to} ${y}l${Math.sign(from - to) * 8} -3.4v6.8z`;
    const stub = el("g.message.arrived", null, el("path", { d: `M${from} ${y}H${to}` }), el("path.tip", { d: head }));
    return [
      stub,
      point(x, y),
      label(truncate(text, gap), x + side * 19, y + 4, side, message.kind === "error" && "bad", right),
    ];
  },
};

const describeRole = (role, replica) =>
  role === "learner" && isVoting(replica) ? "learner, no vote" : `${role}, epoch ${replica.epoch}`;

/** The name of a party, with the role and the log or the values of its replica. */
function state(lane, world, top, frame) {
  const x = frame.xs.get(lane.id);
  const { replica, fault, role } = laneState(lane, world, frame);
  const name = frame.groups.length > 1 && lane.group ? `g${lane.group} · ${lane.name}` : lane.name;
  // Above the lines, a name without a log moves down to its line.
  if (!replica && top === 0) top = fault ? 36 : 52;

  const isPeer = replica?.mode === "leaderless";
  const summary = isPeer ? `clock ${vectorClock(replica, frame)}` : replica && describeRole(role, replica);
  const status = fault ?? summary ?? "";
  return el(
    "g.state",
    { "data-lane": lane.id, class: fault && "stopped" },
    el("text.name", { x, y: top + 16 }, name),
    el("text.role", { x, y: top + 33, class: fault && "bad", ...squeezed(status, frame.gap - 8) }, status),
    replica && (isPeer ? siblings : log)(replica, x, top + 41, world, frame),
  );
}

/** The last entries of a log. The replicas of a group show the same indexes, unless one is far behind. */
function log(replica, x, y, world, { gap, entries }) {
  const count = Math.min(6, Math.floor((gap - 8) / ENTRY_WIDTH));
  const peers = [...world.replicas.values()].filter(({ group }) => group === replica.group);
  const longest = Math.max(replica.last, ...peers.map(({ last }) => last));
  const first = Math.max(1, (longest - replica.last < count ? longest : replica.last) - count + 1);

  return Array.from({ length: count }, (_, offset) => {
    const index = first + offset;
    const left = x + (offset - count / 2) * ENTRY_WIDTH + 1;
    const epoch = epochAt(replica, index);
    const box = el("rect", { x: left, y, width: ENTRY_WIDTH - 2, height: 30, rx: 4 });
    if (epoch === undefined) return el("g.entry.none", null, box);

    const known = entries.get(`${replica.group}/${index}/${epoch}`);
    const isCommitted = index <= replica.commit;
    const title = `entry ${index} of epoch ${epoch}, ${isCommitted ? "" : "not "}committed${known ? `: ${known.text}` : ""}`;
    return el(
      "g.entry",
      { class: `${epochHue(epoch)} ${isCommitted ? "committed" : ""}` },
      el("title", null, title),
      box,
      el("text", { x: left + ENTRY_WIDTH / 2 - 1, y: y + 14 }, index < 1000 ? index : `…${String(index).slice(-2)}`),
      el("text.epoch", { x: left + ENTRY_WIDTH / 2 - 1, y: y + 25.5 }, `e${epoch}`),
    );
  });
}

/** The values of a leaderless replica, each with the name of its write. */
function siblings(replica, x, y, _, frame) {
  const values = newestValues(replica).slice(0, 3);
  const width = Math.min(120, (frame.gap - 12) / values.length);
  return values.map((value, offset) => {
    const left = x + (offset - values.length / 2) * width;
    return el(
      "g.entry.value",
      { class: values.length > 1 ? "siblings" : epochHue(0) },
      el("rect", { x: left + 1, y, width: width - 2, height: 30, rx: 4 }),
      el("text", { x: left + width / 2, y: y + 14 }, truncate(value.text, width - 8)),
      el("text.epoch", { x: left + width / 2, y: y + 25.5 }, `write ${dot(value, frame)}`),
    );
  });
}

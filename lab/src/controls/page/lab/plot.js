// The plot of the scenario `eventually`: the share of current reads against the time since the write, for each mode.

import { card, el } from "../dom.js";
import { hue, number, percent, sum } from "../format.js";

/** The id of the scenario that measures the curves. */
export const PLOTTED = "eventually";

const HEIGHT = 420;
const MARGIN = { top: 34, right: 18, bottom: 54, left: 58 };
/** The modes can have equal curves, so each is shifted by this many pixels against the one before. */
const SHIFT = 3.5;
/** A circle, a square, a triangle, a diamond and an inverted triangle. */
const MARKERS = [
  "M-5 0a5 5 0 1 0 10 0a5 5 0 1 0-10 0",
  "M-4.5-4.5h9v9h-9z",
  "M0-6l6 11h-12z",
  "M0-6l6 6-6 6-6-6z",
  "M0 6l6-11h-12z",
];

/** `run` is the lab's latest run, and `width` the room inside the card. */
export function plot(run, width) {
  const header = { title: "Current reads after a write", note: "eventual reads, in equal parts in regions a, b and c" };
  const curves = run?.steps.flatMap((step) => step.curves) ?? [];
  // A card without content is hidden, so the page could not scroll to it.
  if (!curves.length) return card("plot", header, el("p.note", null, "The curves appear when the scenario has run."));

  const times = curves[0].points.map(({ after_ms }) => after_ms);
  const scale = {
    x: (ms) => MARGIN.left + (ms / times.at(-1)) * (width - MARGIN.left - MARGIN.right),
    y: (share) => MARGIN.top + (1 - share) * (HEIGHT - MARGIN.top - MARGIN.bottom),
  };
  const lines = curves.map((curve, index) => line(curve, index, curves.length, scale));
  const drawing = { viewBox: `0 0 ${width} ${HEIGHT}`, role: "img", "aria-label": curves.map(inWords).join(" ") };

  const reads = sum(curves, ({ points }) => sum(points, (point) => point.reads));
  const isBusy = curves.some(({ points }) => measured(points).length < points.length || falls(points));
  const note =
    `${number(reads)} reads. Region a serves its own write at once. Each rise is a message that reaches another ` +
    "region. The curves are drawn slightly apart, so that equal ones stay visible.";
  return card(
    "plot",
    header,
    el("div.chart", null, el("ul.legend", null, curves.map(legend)), el("svg", drawing, axes(times, scale), lines)),
    el("p.note", null, note, isBusy && " This machine was busy and missed some reads, so a curve falls or has gaps."),
  );
}

const measured = (points) => points.filter(({ reads }) => reads > 0);

/** No replica returns to an older value. A share falls only if two times have the reads of different writes. */
function falls(points) {
  const shares = measured(points).map(({ reads, current }) => current / reads);
  return shares.some((share, index) => share < shares[index - 1]);
}

function inWords({ mode, points }) {
  const share = ({ after_ms, reads, current }) => `${percent(current / reads)} at ${after_ms} ms`;
  return `${mode}: ${measured(points).map(share).join(", ")}.`;
}

function marker(index, [x, y]) {
  return el("path.marker", { d: MARKERS[index % MARKERS.length], transform: `translate(${x} ${y})` });
}

function legend({ mode }, index) {
  const sample = [el("path.curve", { d: "M0 7h30" }), marker(index, [15, 7])];
  return el("li", { class: hue(mode) }, el("svg", { "aria-hidden": "true" }, sample), mode);
}

function axes(times, { x, y }) {
  const end = times.at(-1);
  const text = (left, top, anchor, words) => el("text", { x: left, y: top, "text-anchor": anchor }, words);
  const level = (share) => [
    el("path.grid", { d: `M${x(0)} ${y(share)}H${x(end)}` }),
    text(x(0) - 16, y(share) + 4, "end", `${Math.round(share * 100)} %`),
  ];
  const tick = (ms) => [el("path.grid", { d: `M${x(ms)} ${y(1)}V${y(0) + 5}` }), text(x(ms), y(0) + 19, "middle", ms)];
  return [
    [0, 1 / 3, 2 / 3, 1].map(level),
    times.filter((_, index) => index % 2 === 0).map(tick),
    text(0, 14, "start", "reads that return the write"),
    text(x(end / 2), HEIGHT - 16, "middle", "ms since the acknowledgement"),
  ];
}

/** The curves take turns with their markers, so that no marker hides another. */
function line({ mode, points }, index, count, { x, y }) {
  const shift = (index - (count - 1) / 2) * SHIFT;
  const place = ({ after_ms, reads, current }) => [x(after_ms) + shift / 2, y(current / reads) + shift];
  const marked = measured(points).filter((_, position) => position % count === index);
  return el(
    "g",
    { class: hue(mode), "data-mode": mode },
    el("polyline.curve", { points: measured(points).map(place).join(" ") }),
    marked.map((point) => marker(index, place(point))),
  );
}

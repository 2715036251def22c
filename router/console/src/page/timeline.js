// The chart of acknowledged requests with faults and pauses, and the slider that moves the page to a past moment.

import { card, el, segments } from "./dom.js";
import { age, groupName, hue, list, perSecond, plural, sum } from "./format.js";
import { HISTORY_MS, requestRate } from "./history.js";
import { change, view } from "./view.js";

const MAX_LANES = 6;
/** The height of the row of fault labels, in pixels. */
const TOP = 14;
/** The height of the text between two lanes. */
const GAP = 22;
/** The estimated width of a character of a label. */
const CHARACTER = 6.7;
/** A curve has at most this many points. */
const POINTS = 120;
/** The chart covers at least this time. */
const MIN_LENGTH_MS = 20_000;
/** The resolution of the slider. */
const STEP_MS = 250;
/** A shorter pause without a failover gets a mark but no label. */
const LABELLED_PAUSE_MS = 600;
/** Pauses that are at most this far apart count as one. */
const PAUSE_SLACK_MS = 300;
/** A curve is interrupted where samples are missing for this long. */
const CURVE_GAP_MS = 1500;
/** A chart of fewer pixels has fewer labels on its axis. */
const NARROW = 560;

/** Shows a past moment on the whole page. The chart stands still meanwhile, and grows if it lacks the moment. */
export function showMoment(moment, history) {
  const chartEnd = Math.max(view.chartEnd ?? history.live.time_ms, moment);
  const chartMs = chartEnd - moment > view.chartMs ? HISTORY_MS : view.chartMs;
  change({ moment: Math.max(moment, history.states[0].time_ms), chartEnd, chartMs });
}

export const showLive = () => change({ moment: null, chartEnd: null });

/** `width` is the room inside the card in pixels. The chart marks the times of `faults`. */
export function timeline(state, history, width, faults = history.outages) {
  const end = view.chartEnd ?? history.live.time_ms;
  // The chart grows with the history, so that a new page is not mostly empty.
  const recorded = Math.ceil((end - history.states[0].time_ms) / STEP_MS) * STEP_MS;
  const length = Math.min(view.chartMs, Math.max(MIN_LENGTH_MS, recorded));
  const start = end - length;
  const x = (time) => Math.round(Math.max(0, Math.min(1, (time - start) / length)) * width * 10) / 10;

  const spans = [
    [60_000, "1 min"],
    [HISTORY_MS, "10 min"],
  ];
  const tools = el(
    "div.tools",
    null,
    segments("Time span", spans, view.chartMs, (chartMs) => change({ chartMs })),
  );
  return card(
    "timeline",
    { title: "Client requests", note: "acknowledged per second, at this router; grey marks faults", tools },
    chart(state, history, faults, { start, end, width, x }),
    slider(history, end, length),
  );
}

function slider(history, end, length) {
  const value = view.moment === null ? 0 : view.moment - end;
  const move = ({ target }) =>
    Number(target.value) === 0 ? showLive() : showMoment(end + Number(target.value), history);

  return el("input", {
    id: "moment",
    type: "range",
    min: -length,
    max: 0,
    step: STEP_MS,
    value: String(value),
    title: "Drag to show the whole page at a past moment",
    "aria-label": "Moment that the page shows",
    "aria-valuetext": value ? `${(-value / 1000).toFixed(1)} seconds before the end of the chart` : "live",
    oninput: move,
  });
}

function chart(state, history, faults, scale) {
  const { start, end, width, x } = scale;
  const samples = history.samples.filter((sample) => sample.time_ms >= start && sample.time_ms <= end);
  const keyspaces = busiest(state.keyspaces, samples);
  const height = keyspaces.length > 2 ? 32 : 58;
  const bottom = TOP + Math.max(1, keyspaces.length) * (height + GAP);
  const omitted = state.keyspaces.length - keyspaces.length;

  const faultSpans = faults.map((fault) => ({
    from: fault.from_ms,
    to: fault.to_ms ?? history.live.time_ms,
    label: fault.label,
  }));
  const lanes = keyspaces.map((keyspace, index) => {
    const base = TOP + (index + 1) * (height + GAP);
    const rate = requestRate(history.samples, view.moment ?? end, [keyspace]);
    const paused = pauses(keyspace.name, samples, history.live);
    return lane({ ...keyspace, rate }, samples, paused, { ...scale, base, height });
  });

  const drawing = el(
    "svg",
    {
      viewBox: `0 0 ${width} ${bottom + 20}`,
      role: "img",
      "aria-label": "Acknowledged requests per second by keyspace",
    },
    el("g", null, bands(faultSpans, scale, bottom)),
    el("path.cursor", { d: view.moment !== null && `M${x(view.moment)} ${TOP}V${bottom + 4}` }),
    el("g", null, lanes),
    el("g", null, axis(scale, history.live.time_ms, bottom + 17)),
  );
  const note = omitted > 0 && el("p.note", null, `The keyspace filter shows the other ${plural(omitted, "keyspace")}.`);
  return el("div.chart", null, drawing, note);
}

/** The keyspaces with the most requests, in their usual order. */
function busiest(keyspaces, samples) {
  if (keyspaces.length <= MAX_LANES) return keyspaces;
  const totals = new Map(
    keyspaces.map((keyspace) => [keyspace, sum(samples, (sample) => sample.keyspaces[keyspace.name]?.ok)]),
  );
  const top = keyspaces.toSorted((a, b) => totals.get(b) - totals.get(a)).slice(0, MAX_LANES);
  return keyspaces.filter((keyspace) => top.includes(keyspace));
}

/** Joins time spans that overlap or are at most `slack` apart. Each result lists its `parts`. */
function joined(spans, slack) {
  const results = [];
  for (const span of spans.toSorted((a, b) => a.from - b.from)) {
    const last = results.at(-1);
    if (last && span.from <= last.to + slack) {
      last.to = Math.max(last.to, span.to);
      last.parts.push(span);
    } else results.push({ from: span.from, to: span.to, parts: [span] });
  }
  return results;
}

/**
 * Places labels from right to left, between `left` and `right`. Each span has `texts` of decreasing length, and gets
 * the first one that has room. A label begins at its span, unless it would leave the chart there.
 */
function labels(name, spans, y, left, { width, x }) {
  let right = width;
  return spans.toReversed().map(({ from, texts, bad }) => {
    const start = Math.max(left, x(from));
    const room = right - (right === width ? left : start);
    const text = texts.find(({ length }) => length * CHARACTER <= room);
    if (!text) return null;

    const at = Math.min(start, width - text.length * CHARACTER);
    right = at - 10;
    const place = at < start ? { x: width, "text-anchor": "end" } : { x: at };
    return el(name, { ...place, y, class: bad && "loss" }, text);
  });
}

/** The grey bands of the faults, with their labels. */
function bands(faults, { start, end, width, x }, bottom) {
  const visible = joined(
    faults.filter(({ from, to }) => to > start && from < end),
    0,
  );
  const spans = visible.map((span) => {
    const names = [...new Set(span.parts.map((part) => part.label))];
    const short = names.length > 1 ? `${names[0]}, …` : names[0];
    return { ...span, names, texts: [names.length > 3 ? short : names.join(", "), short] };
  });

  const band = ({ from, to, names }) => {
    const box = { x: x(from), y: TOP - 2, width: Math.max(2, x(to) - x(from)), height: bottom - TOP + 2 };
    return el("rect.fault", box, el("title", null, names.join(", ")));
  };
  return [spans.map(band), labels("text.fault-text", spans, 7, 0, { width, x })];
}

/** The times in which groups of a keyspace accepted no writes, from the polls and from the recorded failovers. */
function pauses(name, samples, { groups, failovers, certificates, time_ms: now }) {
  const polled = samples
    .filter((sample) => sample.keyspaces[name]?.paused.length)
    .map(({ time_ms, seconds, keyspaces }) => ({
      from: time_ms - seconds * 1000,
      to: time_ms,
      groups: keyspaces[name].paused,
    }));
  // The router can have seen a pause for longer than this page.
  const current = groups
    .filter((group) => group.keyspace === name && group.paused_since_ms !== null)
    .map((group) => ({ from: group.paused_since_ms, to: now, groups: [group.id] }));
  const recorded = failovers
    .filter((failover) => failover.keyspace === name)
    .map((failover) => ({
      from: failover.at_ms - failover.pause_ms,
      to: failover.at_ms,
      groups: [failover.group],
      failover,
    }));

  // The polls have measured a whole pause only if they saw writes accepted just before and just after it.
  const writable = samples.filter((sample) => !sample.keyspaces[name]?.paused.length);
  const wasWritable = (from, to) => writable.some(({ time_ms }) => time_ms > from && time_ms < to);
  const isWhole = ({ from, to }) =>
    wasWritable(from - CURVE_GAP_MS, from + PAUSE_SLACK_MS) && wasWritable(to, to + CURVE_GAP_MS);

  const spans = joined([...polled, ...current, ...recorded], PAUSE_SLACK_MS);
  return spans.map((span) => describePause({ ...span, isWhole: isWhole(span) }, samples, certificates));
}

/** Adds the texts for the label of a pause, from the longest to the shortest. */
function describePause({ from, to, parts, isWhole }, samples, certificates) {
  const groups = [...new Set(parts.flatMap((part) => part.groups))].sort((a, b) => a - b);
  const ended = parts.map((part) => part.failover).filter(Boolean);
  const losses = certificates.filter((certificate) =>
    ended.some(({ group, epoch }) => certificate.group === group && certificate.new_epoch === epoch),
  );

  const lost = sum(losses, (certificate) => certificate.acknowledged_lost);
  const unknown = losses.some((certificate) => !certificate.extent_known);
  const continues = to === samples.at(-1)?.time_ms;
  const verdict = lost ? `${plural(lost, "write")} lost` : "no write lost";
  let loss = "";
  if (unknown) loss = ", unknown loss";
  else if (ended.length && !continues) loss = `, ${verdict}`;

  // A failover is measured exactly. The polls add up to one interval, so they count only if they show much more.
  const longest = Math.max(0, ...ended.map((failover) => failover.pause_ms));
  const isMeasured = ended.length > 0 && to - from < longest + 1000;
  const ms = isMeasured ? longest : to - from;
  const isExact = isMeasured ? ended.some((failover) => failover.from !== null) : isWhole;

  const subject = groups.length > 2 ? `${groups.length} groups` : list(groups.map(groupName));
  const seconds = `${isExact ? "" : "≥"}${(ms / 1000).toFixed(1)} s`;
  const texts = [
    `${subject} paused ${seconds}${loss}${loss && " in this failover"}`,
    `${subject} paused ${seconds}${loss}`,
    `paused ${seconds}${loss}`,
    `${seconds}${loss}`,
    seconds,
  ];
  return { from, to, texts, bad: lost > 0, labelled: ended.length > 0 || ms >= LABELLED_PAUSE_MS };
}

/** The mean rates of equal time spans, as runs of points. A new run begins where the page received no events. */
function curves(name, samples, length) {
  const span = Math.ceil(length / POINTS / 500) * 500;
  const runs = [];
  let previous = -Infinity;
  for (const { time_ms, seconds, keyspaces } of samples) {
    if (time_ms - seconds * 1000 > previous + CURVE_GAP_MS) runs.push([]);
    previous = time_ms;

    const run = runs.at(-1);
    const slot = Math.floor(time_ms / span);
    if (run.at(-1)?.slot !== slot) run.push({ slot, requests: 0, seconds: 0 });
    const point = run.at(-1);
    point.requests += (keyspaces[name]?.ok ?? 0) * seconds;
    point.seconds += seconds;
    Object.assign(point, { time: time_ms, rate: point.requests / point.seconds });
  }
  return runs;
}

/** The rate at the top of a lane. Short bursts are clipped, because they would flatten the rest of the curve. */
function ceiling(rates) {
  const busy = rates.filter((rate) => rate > 0).sort((a, b) => a - b);
  return busy.length ? Math.min(busy.at(-1), 1.5 * busy[Math.floor(busy.length * 0.9)]) : 1;
}

/** The curve of one keyspace, with its title and its pauses. `base` is the position of the rate 0. */
function lane({ name, mode, rate }, samples, allPauses, { start, end, width, x, base, height }) {
  const runs = curves(name, samples, end - start);
  const top = ceiling(runs.flat().map((point) => point.rate));
  const level = (rate) => (base - Math.min(1, rate / top) * (height - 2)).toFixed(1);
  const points = (run) => run.map(({ time, rate }) => `${x(time)} ${level(rate)}`).join("L");

  const visible = allPauses.filter(({ from, to }) => to > start && from < end);
  const y = base - height - 4;
  const title = ` ${mode}, ${perSecond(rate)}/s`;
  const longest = Math.floor(width / 3 / CHARACTER);
  const shortName = name.length > longest ? `${name.slice(0, longest - 1)}…` : name;
  const titleEnd = (shortName.length + title.length + 2) * CHARACTER;
  const mark = ({ from, to, texts }) =>
    el("path.pause", { d: `M${x(from)} ${base}H${Math.max(x(to), x(from) + 2)}` }, el("title", null, texts[0]));

  return el(
    "g",
    { class: hue(mode), "data-lane": name },
    el("path.area", { d: runs.map((run) => `M${x(run[0].time)} ${base}L${points(run)}V${base}Z`).join("") }),
    el("path.grid", { d: `M0 ${base + 0.5}H${width}` }),
    el("path.curve", { d: runs.map((run) => `M${points(run)}`).join("") }),
    el("text", { x: 0, y }, el("tspan.label", null, shortName), title),
    visible.map(mark),
    labels(
      "text.pause-text",
      visible.filter((pause) => pause.labelled),
      y,
      titleEnd,
      { width, x },
    ),
  );
}

function axis({ start, end, width, x }, now, y) {
  const steps = [5000, 15_000, 30_000, 60_000, 120_000, 300_000];
  const step = steps.find((ms) => (end - start) / ms <= (width < NARROW ? 3 : 6)) ?? HISTORY_MS;
  return Array.from({ length: Math.floor((end - start) / step) + 1 }, (_, index) => {
    const time = end - index * step;
    const anchor = index === 0 ? "end" : x(time) < 30 ? "start" : "middle";
    const before = now - time < 120_000 ? `${Math.round((now - time) / 1000)} s` : age(now - time);
    return el("text", { x: x(time), y, "text-anchor": anchor }, time === now ? "now" : `${before} ago`);
  });
}

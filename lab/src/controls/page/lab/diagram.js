// The lab's space-time diagram: the card, and the replay of its steps.
//
// `recording.js` loads the events. `messages.js` and `steps.js` select and order them, `captions.js` explains them,
// and `drawing.js` draws them.

import { card, el, icon, remembered, segments } from "../dom.js";
import { list, number } from "../format.js";
import { change, view } from "../view.js";
import { control, hasLabKey, showError } from "./controls.js";
import { drawing, lastVisible, layOut } from "./drawing.js";
import { hasSteps, recording, showLatest, shownRecording, showPlayed } from "./recording.js";
import { stepsOf } from "./steps.js";

/** How long slow motion shows a step with a sentence in the margin, and any other step. */
const MAJOR_MS = 1800;
const MINOR_MS = 500;
/** The `scroll-padding-top` of base.css. */
const SCROLL_PADDING = 72;
const NO_MESSAGES = "This tab does not have the messages of this step. Play the scenario again to record them.";
const ICONS = {
  back: "M12 5l-5 5 5 5",
  forward: "M8 5l5 5-5 5",
  play: "M6 4l10 6-10 6z",
  pause: "M7.5 5v10M12.5 5v10",
};
const OPTIONS = {
  replication: "Replication",
  heartbeats: "Heartbeats",
  workload: "Workload",
  lamport: "Lamport times",
};

/** What the user has chosen for the recording `id`. `current` is null until the user selects a step. */
let replay = { id: null };
/** The last layout, and the inputs from which it was computed. */
let cached = { key: null, layout: null };
/** Set while slow motion plays. */
let timer = null;
const rememberDrawing = remembered();

/** The height of the rows. The card fits into a window of 840 pixels or more. */
const rowsHeight = () => Math.max(380, Math.min(1000, innerHeight - 460));

/** The options of the recording, with the user's changes. */
const optionsOf = ({ shows_lamport, shows_replication }) => ({
  replication: shows_replication,
  heartbeats: false,
  workload: false,
  lamport: shows_lamport,
  ...replay.options,
});

export const showDiagram = () => document.getElementById("diagram")?.scrollIntoView();

/** Runs `redraw`. A drawing at the top of the window stays there, although faults resize the cards above it. */
export function keepingDrawingInView(redraw) {
  const isAtTop = (drawn) => Math.abs(drawn.getBoundingClientRect().top - SCROLL_PADDING) < 2;
  const id = [...document.querySelectorAll("#diagram, #ring, #plot")].find(isAtTop)?.id;
  redraw();
  if (id) document.getElementById(id)?.scrollIntoView();
}

/** `width` is the room inside the card. `busy` disables the start of a recording. */
export function diagram(state, width, busy) {
  const latest = state.lab.recording;
  const summary = shownRecording(state.lab);
  if (replay.id !== summary.id) {
    pause();
    replay = { id: summary.id, tab: 0, first: 0, current: null, options: {} };
  }

  const groups = summary.diagrams[replay.tab];
  const layout = groups && layoutOf(groups, summary, width);
  const group = state.groups.find(({ id }) => id === view.group) ?? state.groups[0];
  const back = summary.id !== latest.id && el("button.quiet", { onclick: showLatest }, "Show my recording");
  const tools = el("div.tools", null, tabs(summary), group && recordButton(latest, group, busy), back);
  return card(
    "diagram",
    { title: "Messages", note: subject(state.lab, summary), tools },
    layout?.rows.length ? figure(layout, summary) : el("p.none", null, placeholder(summary)),
    layout && el("div.options", null, legend(layout), optionButtons(summary)),
    el("p.note", { hidden: !remark(summary) }, remark(summary)),
  );
}

/** Names the recorded scenario, because the page can already explain the next one. Many tabs leave less room. */
function subject({ run, scenarios }, { diagrams }) {
  const played = hasSteps() && scenarios.find(({ id }) => id === run?.id);
  return [played && `of “${played.title}”. `, diagrams.length < 2 && "Time runs downwards, not to scale."];
}

function placeholder({ id, is_running, events }) {
  if (!hasLabKey()) return "The messages need the key of this lab. Open the whole address that fulcrum lab printed.";
  if (!id) return "Play a scenario, or record a group and break it. The lab then draws the messages of its replicas.";
  if (recording.error) return "The page cannot load the messages.";
  if (!is_running && recording.events.length < events) return "Loading the messages.";
  return is_running
    ? "No message yet. Cause a fault, write a key, or show the heartbeats."
    : "No message was recorded.";
}

function remark({ is_full, is_thinned }) {
  if (is_full) return "The recording has ended at its limit of 16 MiB.";
  return (
    recording.error ?? (is_thinned && "The recording is long, so its later part lacks heartbeats and the workload.")
  );
}

/** Returns the cached layout, or computes a new one and moves the replay to the same times in it. */
function layoutOf(groups, summary, width) {
  const options = { ...optionsOf(summary), marks: replay.tab === 0 };
  const key = JSON.stringify([recording.id, recording.events.length, groups, options, width]);
  if (cached.key === key) return cached.layout;

  const layout = layOut(stepsOf(recording.events, groups, options), width, options.lamport);

  // Other options give the steps other numbers, so the replay keeps its times.
  const moved = (index) =>
    Math.max(
      0,
      layout.rows.findLastIndex((row) => row.at_us <= cached.layout.rows[index]?.at_us),
    );
  if (replay.current !== null && cached.layout.rows[replay.current]?.at_us !== layout.rows[replay.current]?.at_us) {
    Object.assign(replay, { first: moved(replay.first), current: moved(replay.current) });
  }

  cached = { key, layout };
  return layout;
}

/**
 * Updates `replay.first`, and returns the first visible step and the marked step. Without a choice, they follow a
 * running recording.
 */
function scrollToMarkedStep(layout, isRunning) {
  const last = layout.rows.length - 1;
  const height = rowsHeight();
  const opening = isRunning ? last : (layout.conclusion ?? lastVisible(layout, layout.moment, height));
  const current = Math.min(last, replay.current ?? opening);

  // Scroll just far enough to show the marked step.
  let first = Math.min(current, replay.current === null && !isRunning ? layout.moment : replay.first);
  while (layout.rows[current].bottom - layout.rows[first].top > height && first < current) first++;
  replay.first = first;
  return { first, current, height };
}

function select(index) {
  replay.current = Math.max(0, Math.min(index, cached.layout.rows.length - 1));
  change();
}

function pause() {
  clearTimeout(timer);
  timer = null;
}

/** Plays the steps from `index` on in slow motion. */
function play(index) {
  const row = cached.layout.rows[index];
  timer = cached.layout.rows[index + 1] ? setTimeout(play, row.major ? MAJOR_MS : MINOR_MS, index + 1) : null;
  select(index);
}

/** Brings the diagram into the window, and moves it to the start of a step of the lab's last run. */
export function showScenarioStep(lab, number) {
  showPlayed(lab);
  showDiagram();
  const [row, next] = cached.layout?.rows.filter(({ title }) => title).slice(number) ?? [];
  showError(!row && hasLabKey() ? NO_MESSAGES : null);
  if (!row) return;
  pause();
  const current = Math.min(lastVisible(cached.layout, row.index, rowsHeight()), (next?.index ?? Infinity) - 1);
  Object.assign(replay, { first: row.index, current });
}

function goTo(index) {
  pause();
  select(index);
}

/** The drawing, the caption of the marked step, and the controls of the replay. */
function figure(layout, summary) {
  const { first, current, height } = scrollToMarkedStep(layout, summary.is_running);
  const last = layout.rows.length - 1;

  // Before the first choice, slow motion plays the steps that lead to the marked one.
  const start = replay.current === null || current === last ? Math.min(first, layout.moment) : current;
  const toggle = () => (timer ? goTo(current) : play(start));
  const page = lastVisible(layout, first, height) - first || 1;
  const onkeydown = (event) => handleKey(event, { current, last, page, toggle });

  return [
    el(
      "div.figure",
      { tabindex: 0, role: "group", "aria-label": "Space-time diagram. The arrow keys move by one step.", onkeydown },
      rememberDrawing([layout, first, current, height], () =>
        drawing(layout, { first, current, height, select: goTo }),
      ),
    ),
    el("p", { id: "caption", "aria-live": summary.is_running ? "off" : "polite" }, layout.rows[current].text),
    replayControls(current, last, toggle),
  ];
}

/** The space bar toggles slow motion. Other keys move the marked step. */
function handleKey(event, { current, last, page, toggle }) {
  const distances = {
    ArrowLeft: -1,
    ArrowUp: -1,
    ArrowRight: 1,
    ArrowDown: 1,
    PageUp: -page,
    PageDown: page,
    Home: -last,
    End: last,
  };
  if (event.altKey || event.ctrlKey || event.metaKey || !(event.key in distances || event.key === " ")) return;

  event.preventDefault();
  if (event.key === " ") toggle();
  else goTo(current + distances[event.key]);
}

function replayControls(current, last, toggle) {
  const button = (name, label, off, onclick) =>
    el("button.icon", { "aria-label": label, title: label, off, onclick }, icon(ICONS[name]));
  const slider = { id: "step", type: "range", "aria-label": "Step", min: 0, max: last, value: String(current) };

  return el(
    "div.replay",
    null,
    button("back", "Previous step", current === 0, () => goTo(current - 1)),
    button("forward", "Next step", current === last, () => goTo(current + 1)),
    el("button.quiet", { onclick: toggle }, icon(ICONS[timer ? "pause" : "play"]), timer ? "Pause" : "Slow motion"),
    el("input", { ...slider, oninput: (event) => goTo(Number(event.target.value)) }),
    el("span.note", null, `step ${number(current + 1)} of ${number(last + 1)}`),
  );
}

/** One button for each diagram of the recording. */
function tabs({ diagrams }) {
  const name = (ids) => {
    const replica = recording.events.find(({ type, group }) => type === "replica" && group === ids[0]);
    const isAmbiguous = diagrams.some((other) => other.length < ids.length && other[0] === ids[0]);
    return replica && !isAmbiguous ? `${replica.keyspace} (${replica.mode})` : list(ids.map((id) => `g${id}`));
  };
  const choose = (tab) => {
    pause();
    Object.assign(replay, { tab, current: null });
    change();
  };

  return (
    diagrams.length > 0 &&
    segments(
      "Diagram",
      diagrams.map((ids, tab) => [tab, name(ids)]),
      replay.tab,
      choose,
    )
  );
}

function recordButton({ is_running }, { id, keyspace }, busy) {
  const onclick = () => control("record", { group: is_running ? null : id });
  const title = "Click a replica above to choose another group";
  return el(
    "button.quiet",
    { id: "record", off: busy, title, onclick },
    is_running ? "Stop recording" : `Record g${id} of ${keyspace}`,
  );
}

function optionButtons(summary) {
  const button = ([name, text]) => {
    const isOn = optionsOf(summary)[name];
    const onclick = () => {
      pause();
      replay.options[name] = !isOn;
      change();
    };
    return el("button", { "aria-pressed": String(isOn), onclick }, text);
  };
  return el("div.segments", { role: "group", "aria-label": "Also show" }, Object.entries(OPTIONS).map(button));
}

function legend({ initial }) {
  const [replica] = initial.values();
  const items =
    replica?.mode === "leaderless"
      ? [`Vector clock: the writes seen from ${replica.in_sync.map((id) => `n${id}`).join(", ")}.`]
      : ["Thick line: primary.", "Colour: epoch.", "Boxes: the log, filled if committed."];
  return el("p.note", null, ["Cross: lost message.", "Dashed: has not arrived.", ...items].join(" "));
}

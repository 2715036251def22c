// The lab's scenarios: the chosen one with its steps and result, and the list of all.

import { card, el, icon, remembered } from "../dom.js";
import { withCode } from "../format.js";
import { showLive, showMoment } from "../timeline.js";
import { change, view } from "../view.js";
import { control } from "./controls.js";
import { showDiagram, showScenarioStep } from "./diagram.js";
import { PLOTTED } from "./plot.js";
import { LESSON, showRing } from "./ring.js";

const PLAY = "M6 4l10 6-10 6z";
const VERDICTS = {
  shown: "Result of this run",
  not_shown: "The effect did not appear",
  guarantee_broken: "A guarantee was broken",
};

/** The problems that summarise the last minute. */
const ABOUT_LAST_MINUTE = ["request-errors", "latency-budget-burns"];
/** Makes the page show only the keyspaces of the scenario that is playing. */
const FOCUS = { label: "Scenario's keyspaces", keyspaces: scenarioKeyspaces };
/** An older state does not stand for a moment. The polls of a lab with a paused node take 2 s. */
const STATE_AGE_MAX_MS = 5000;
const NO_STATE = "This tab has no data from the time of some steps. Their links move only the diagram.";

/** The id of the scenario that the user has chosen. */
let chosenId = null;
/** Whether the last redraw showed a scenario live. */
let wasWatching = false;

export const isPlaying = (lab) => Boolean(lab.run && !lab.run.outcome);

/** The keyspaces of the groups that the recording draws. */
function scenarioKeyspaces({ lab, groups }) {
  const drawn = lab.recording.diagrams.flat();
  return groups.filter(({ id }) => drawn.includes(id)).map(({ keyspace }) => keyspace);
}

/** Applies `FOCUS` while the page shows a scenario live. Afterwards, it would hide the effects of the user's faults. */
export function focusOnRun(lab) {
  const isWatching = isPlaying(lab) && view.moment === null;
  if (isWatching === wasWatching) return;
  wasWatching = isWatching;
  // The caller is a redraw, which must end before the next one.
  queueMicrotask(() => change({ focus: isWatching && !view.keyspace ? FOCUS : null }));
}

/** Omits the warnings about the last minute while that minute began before the scenario. */
export function withoutEarlierWarnings(state) {
  if (!state.lab?.run || state.time_ms - state.lab.run.began_ms > 60_000) return state;
  return { ...state, problems: state.problems.filter(({ id }) => !ABOUT_LAST_MINUTE.includes(id)) };
}

const showsNotes = () => Boolean(view.expanded.notes);
const toggleNotes = () => change({ expanded: { ...view.expanded, notes: !showsNotes() } });

function chosenScenario(lab) {
  const id = isPlaying(lab) ? lab.run.id : (chosenId ?? lab.run?.id);
  return lab.scenarios.find((scenario) => scenario.id === id) ?? lab.scenarios[0];
}

/** Whether the ring belongs beside the chosen scenario. */
export const isAboutRing = (lab) => chosenScenario(lab).id === LESSON.id;

/** Whether the plot belongs beside the chosen scenario. */
export const hasPlot = (lab) => chosenScenario(lab).id === PLOTTED;

function choose(id) {
  chosenId = id;
  change();
  if (id === LESSON.id) showRing();
  else document.getElementById("course").scrollIntoView();
}

function play(id) {
  chosenId = id;
  change({ moment: null, chartEnd: null, keyspace: "" });
  if (id === LESSON.id) showRing();
  else if (id === PLOTTED) document.getElementById("plot").scrollIntoView();
  else showDiagram();
  control(`scenarios/${id}`);
}

/**
 * The chosen scenario. It shows the latest run even while the page shows a past moment, because its steps lead to
 * those moments. `busy` disables the start of a run.
 */
export function scenario(history, busy) {
  const { lab } = history.live;
  const chosen = chosenScenario(lab);
  const { id, title, chapter, concept, text, steps } = chosen;
  const position = lab.scenarios.indexOf(chosen) + 1;
  const next = lab.scenarios[position];
  const run = lab.run?.id === id ? lab.run : null;
  const playing = isPlaying(lab);

  const label = run ? "Play again" : "Play";
  const start = [
    el("button.play", { off: busy, onclick: () => play(id) }, icon(PLAY), playing ? "Playing" : label),
    el("button.quiet", { off: playing || !next, title: next?.title, onclick: () => choose(next.id) }, "Next"),
    el("code", null, `fulcrum lab run ${id}`),
  ];
  const status = [
    playing && !run.steps.length && el("p.note", null, "The lab first heals all faults and restores its modes."),
    run?.outcome && result(run.outcome),
  ];
  const items = steps.map((step, index) => stepOf(step, index, run, history));

  return el(
    "section.card",
    { id: "scenario", key: "scenario", "data-scenario": id },
    el("p.chapter", null, `${position} of ${lab.scenarios.length} · ${chapter}`),
    el("header", null, el("h2", null, title), el("span.concept", null, concept)),
    el("p.story", null, withCode(text)),
    el("div.start", null, start),
    el("div", { role: "status" }, status),
    el("ol.steps", null, items),
    run?.steps.some((_, index) => !hasState(endOf(run, index), history)) && el("p.note", null, NO_STATE),
    run && [LESSON.id, PLOTTED].includes(id) && el("a.link.more", { href: "#diagram" }, "See the messages"),
    run && notesButton(),
  );
}

function result({ verdict, text }) {
  return el("p.result", { "data-verdict": verdict }, el("b", null, `${VERDICTS[verdict]}: `), withCode(text));
}

function notesButton() {
  const text = `${showsNotes() ? "Hide" : "Show"} measurements`;
  return el("button.link.more", { onclick: toggleNotes, "aria-expanded": String(showsNotes()) }, text);
}

/** The time of day at which a step has ended, or has last changed. Its effect is visible then. */
const endOf = (run, index) => run.began_ms + (run.steps[index + 1]?.at_ms ?? run.took_ms);

/** Whether the tab has received the state of a moment. It has none from before its last reload. */
function hasState(moment, history) {
  const ageMs = moment - history.at(moment).time_ms;
  return ageMs >= 0 && ageMs <= STATE_AGE_MAX_MS;
}

function stepOf(text, index, run, history) {
  const begun = run?.steps[index];
  if (!begun) return el("li", null, el("div", null, withCode(text)));

  const current = !run.outcome && index === run.steps.length - 1;
  const seconds = `at ${(begun.at_ms / 1000).toFixed(1)} s`;
  const end = endOf(run, index);
  const isKnown = hasState(end, history);
  const label = `Began ${seconds} of the run. Show its messages${isKnown ? ", and the page at its end" : ""}`;
  const show = () => {
    showScenarioStep(history.live.lab, index);
    if (isKnown) showMoment(end, history);
    else showLive();
  };

  return el(
    "li",
    { class: current ? "current" : "done", "aria-current": current && "step" },
    el("div", null, withCode(text), showsNotes() && begun.notes.map((note) => el("small", null, withCode(note)))),
    el("button.link", { title: label, "aria-label": label, off: current, onclick: show }, seconds),
  );
}

const rememberCatalogue = remembered();

/** All scenarios, by chapter, in the order of the course. */
export function catalogue(lab, busy) {
  const chosen = chosenScenario(lab);
  const numbered = lab.scenarios.map((item, index) => ({ ...item, title: `${index + 1}. ${item.title}` }));
  const entry = ({ id, title, concept }) =>
    el(
      "li",
      { "aria-current": id === chosen.id && "true" },
      el("button.title", { off: isPlaying(lab), onclick: () => choose(id) }, title, el("span.concept", null, concept)),
      el(
        "button.icon",
        { "aria-label": `Play: ${title}`, title: "Play", "data-play": id, off: busy, onclick: () => play(id) },
        icon(PLAY),
      ),
    );

  const section = (name) =>
    el("div", null, el("h3", null, name), el("ol", null, numbered.filter((item) => item.chapter === name).map(entry)));
  const chapters = [...new Set(numbered.map(({ chapter }) => chapter))];
  return rememberCatalogue([chosen.id, busy, isPlaying(lab)], () =>
    card("catalogue", { title: "All scenarios" }, el("div.chapters", null, chapters.map(section))),
  );
}

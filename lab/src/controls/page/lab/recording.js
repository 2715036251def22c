// Loads the events of the lab's recording, and keeps them for the diagram.

import { hasLabKey, post } from "./controls.js";
import { change } from "../view.js";

/** The events that have been loaded. The position of an event of type `sent` is the id of its message. */
export const recording = { id: 0, events: [], error: null };
let isLoading = false;
/** The `summary` and `events` of the last run that this tab has loaded. The lab keeps only one recording. */
let played = null;
/** The id of the lab's recording, while the page shows `played` in its place. */
let hiddenId = null;

/** Whether the loaded events are those of a scenario. */
export const hasSteps = () => recording.events.some(({ type }) => type === "step");

/** Returns the summary of the recording that the page shows, and loads its events. */
export function shownRecording({ run, recording: latest }) {
  const summary = latest.id === hiddenId ? played.summary : latest;
  if (hasLabKey()) follow(summary);
  const isComplete = run?.outcome && recording.events.length === summary.events;
  if (isComplete && hasSteps()) played = { began_ms: run.began_ms, summary, events: recording.events };
  return summary;
}

/** Shows the recording of the last run, if this tab has it, until the next recording begins. */
export function showPlayed({ run, recording: latest }) {
  if (played?.began_ms === run.began_ms) hiddenId = latest.id;
  change();
}

export function showLatest() {
  hiddenId = null;
  change();
}

/** Loads the events that `summary` announces and that are missing, and then redraws the page. */
async function follow(summary) {
  const events = summary.id === played?.summary.id ? played.events : [];
  if (summary.id !== recording.id) Object.assign(recording, { id: summary.id, events, error: null });
  if (isLoading || recording.events.length >= summary.events) return;

  isLoading = true;
  try {
    while (recording.id === summary.id && recording.events.length < summary.events) {
      const page = await post("events", { from: recording.events.length });
      if (page.id !== summary.id || recording.id !== summary.id || !page.events.length) return;
      recording.events.push(...page.events);
    }

    recording.error = null;
    // A running recording is drawn with the next event of the router.
    if (!summary.is_running) change();
  } catch (error) {
    recording.error = error.message;
  } finally {
    isLoading = false;
  }
}

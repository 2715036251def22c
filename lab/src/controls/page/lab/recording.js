// Loads the events of the lab's recording, and keeps them for the diagram.

import { post } from "./controls.js";
import { change } from "../view.js";

/** The events that have been loaded. The position of an event of type `sent` is the id of its message. */
export const recording = { id: 0, events: [], error: null };
let isLoading = false;

/** Loads the events that `summary` announces and that are missing, and then redraws the page. */
export async function follow(summary) {
  if (summary.id !== recording.id) Object.assign(recording, { id: summary.id, events: [], error: null });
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

// Calls the lab's controls with its key, which stays in the tab, and shows their errors.

import { send } from "../api.js";
import { el } from "../dom.js";
import { change } from "../view.js";

/** The error of the last control, until the user dismisses it. */
let lastError = null;

export const hasLabKey = () => sessionStorage.getItem("lab-key") !== null;

/** Moves the lab's key from the address into the tab's storage, so that screenshots and bookmarks lack it. */
export function takeLabKey() {
  const key = /^#key=(\w+)$/.exec(location.hash)?.[1];
  if (!key) return;
  sessionStorage.setItem("lab-key", key);
  history.replaceState(null, "", location.pathname);
}

/** Uses a control, and returns its response. */
export async function post(path, body = {}) {
  const headers = { "content-type": "application/json", "x-lab-key": sessionStorage.getItem("lab-key") ?? "" };
  const request = { method: "POST", headers, body: JSON.stringify(body) };
  const response = await send(`lab/${path}`, request, "The lab does not answer. The change may have been applied.");
  return response.json();
}

/** Uses a control, and shows its error. The effect arrives with the next event. */
export function control(path, body) {
  showError(null);
  post(path, body).catch((error) => showError(error.message));
}

export function showError(message) {
  lastError = message;
  change();
}

/** The error of a control. It floats at the bottom of the window, so that it moves nothing. */
export function notices() {
  const dismiss = el("button.quiet", { onclick: () => showError(null) }, "Dismiss");
  const notice = lastError && el("p.notice", null, el("span.bad", null, lastError), dismiss);
  return el("div.notices", { role: "alert" }, notice);
}

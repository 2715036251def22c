// Calls the console's HTTP API, and keeps the token for the lifetime of the tab.

import { claimStream } from "./tabs.js";

const REQUEST_TIMEOUT_MS = 35_000;
/** The page reconnects if the event stream is silent for this long. */
const SILENCE_TIMEOUT_MS = 10_000;
const RECONNECT_MS = 1000;

export const hasToken = () => sessionStorage.getItem("token") !== null;
export const isTokenRejected = (error) => error?.status === 401 || error?.status === 403;

/** Stores the token, or removes it if it is null. It discards all data and the filter of the last token. */
export function useToken(token) {
  if (token === null) sessionStorage.removeItem("token");
  else sessionStorage.setItem("token", token);
  sessionStorage.removeItem("keyspace");
  location.reload();
}

/** Reads JSON. Parameters that are null or empty are omitted. */
export async function get(path, parameters) {
  const query = new URLSearchParams(Object.entries(parameters).filter(([, value]) => value != null && value !== ""));
  const response = await send(`api/${path}?${query}`, {}, "The router does not answer. Try again.");
  return response.json();
}

/**
 * Passes each server-sent event to `onEvent`, and each failure to `onError`. Reconnects until the router rejects the
 * token. `EventSource` is not used, because it cannot send a token.
 */
export async function follow(onEvent, onError) {
  for (;;) {
    try {
      await readEvents(onEvent);
    } catch (error) {
      onError(error);
      if (isTokenRejected(error)) return;
    }
    await new Promise((resolve) => setTimeout(resolve, RECONNECT_MS));
  }
}

async function readEvents(onEvent) {
  const abort = new AbortController();
  const startWatchdog = () => setTimeout(() => abort.abort(), SILENCE_TIMEOUT_MS);
  let watchdog = startWatchdog();
  // The other tabs do not hear a frozen tab, so it must release its connection.
  document.addEventListener("freeze", () => abort.abort(), { signal: abort.signal });
  try {
    const response = await send("api/events", { signal: abort.signal }, "The router does not answer.");
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();

    // A chunk can end within an event.
    let rest = "";
    for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
      clearTimeout(watchdog);
      watchdog = startWatchdog();
      const events = (rest + chunk.value).split("\n\n");
      rest = events.pop();
      for (const event of events) {
        const [, name, data] = /^event: (\w+)\ndata: (.*)$/s.exec(event) ?? [];
        if (name) onEvent(name, JSON.parse(data));
      }
      if (events.length > 0 && !claimStream()) return;
    }
  } finally {
    clearTimeout(watchdog);
    abort.abort();
  }
}

/** Sends a request with the token. Throws an error with the `status` and the message of a failed response. */
export async function send(path, request, unreachable) {
  const headers = { ...request.headers };
  if (hasToken()) headers.authorization = `Bearer ${sessionStorage.getItem("token")}`;

  const signal = request.signal ?? AbortSignal.timeout(REQUEST_TIMEOUT_MS);
  const response = await fetch(path, { ...request, headers, signal }).catch(() => {
    throw new Error(unreachable);
  });
  if (response.ok) return response;

  const body = await response.json().catch(() => null);
  const message = body?.error?.message ?? `The router answered with status ${response.status}.`;
  throw Object.assign(new Error(message), { status: response.status });
}

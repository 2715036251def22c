// Decides whether this tab may keep its event stream open.
//
// A browser opens at most 6 connections to a host for all its tabs, and each stream occupies one. The newest tabs keep
// their streams. The others read one state per second, and release the connection in between.

const STREAMS_MAX = 3;
/** A tab that has announced nothing for this long counts as closed. */
const SILENCE_MS = 5000;

const channel = new BroadcastChannel("streams");
/** When each newer tab was last heard, by the time of its start. @type {Map<number, number>} */
const newerTabs = new Map();

/** @param {{ data: number }} message */
channel.onmessage = ({ data: startedAt }) => {
  if (startedAt > performance.timeOrigin) newerTabs.set(startedAt, performance.now());
};

/** Announces this tab to the others, and returns whether it may keep its stream. */
export function claimStream() {
  channel.postMessage(performance.timeOrigin);
  for (const [startedAt, heardAt] of newerTabs) {
    if (performance.now() - heardAt > SILENCE_MS) newerTabs.delete(startedAt);
  }
  return newerTabs.size < STREAMS_MAX;
}

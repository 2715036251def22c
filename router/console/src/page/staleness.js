// Puts the measured staleness into words: the visibility delay, and the share of stale reads.

import { duration, sum } from "./format.js";

/** A figure with fewer samples is unknown. The dashboard "Trade-offs" has the same limit. */
const SAMPLES_MIN = 20;
/** The router stops waiting for a replica after this time. */
const DELAY_MAX_MS = 10_000;

/** Whether a replica in an entry of `state.visibility` has not served writes in time. */
export const isOverdue = ({ p99_ms }) => p99_ms >= DELAY_MAX_MS;

/** The highest delay among entries of `state.visibility`. A replica that is cut off counts even with few samples. */
export function visibilityDelay(entries) {
  if (entries.some(isOverdue)) return ">10 s";
  const known = entries.filter(({ samples }) => samples >= SAMPLES_MIN);
  if (!known.length) return "unknown";

  // A delay of 0 counts in the first bucket of the histogram, which ends at 0.05 ms.
  const ms = Math.max(...known.map(({ p99_ms }) => p99_ms));
  return duration(ms > 0.05 ? ms : 0);
}

/** The share of stale reads in entries of `state.weak_reads`. Reads of unknown freshness make it an upper limit. */
export function staleShare(entries) {
  const total = (field) => sum(entries, (entry) => entry[field]);
  const judged = total("current") + total("stale");
  if (total("samples") < SAMPLES_MIN || judged === 0) return "unknown";

  // The share is rounded up, so that "0 %" means none.
  const permille = Math.ceil((1000 * (total("stale") + total("unknown"))) / (judged + total("unknown")));
  return `${total("unknown") ? "≤" : ""}${permille / 10} %`;
}

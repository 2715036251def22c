// Formats numbers, times, names and bytes for display.

import { el } from "./dom.js";

const integers = new Intl.NumberFormat("en-US", { maximumFractionDigits: 0 });

/** The router sends null for a figure that it does not know. */
export const number = (value) => (value === null ? "?" : integers.format(value));
/** A rate per second. A low one keeps its first digit, so that only 0 means no traffic. */
export const perSecond = (rate) => (rate && rate < 1 ? String(Number(rate.toPrecision(1))) : number(rate));
export const plural = (count, one, many = `${one}s`) => `${number(count)} ${count === 1 ? one : many}`;
export const sum = (items, valueOf) => items.reduce((total, item) => total + (valueOf(item) ?? 0), 0);
export const nodeNames = (ids) => list(ids.toSorted((a, b) => a - b).map((id) => `n${id}`));
/** With etcd, the id of a group is its number followed by 9 random digits. */
export const groupName = (id) => `g${id < 1e9 ? id : Math.floor(id / 1e9)}`;
export const sentence = (text) => text.charAt(0).toUpperCase() + text.slice(1);

/** "a, b and c". */
export function list(items) {
  return items.length < 3 ? items.join(" and ") : `${items.slice(0, -1).join(", ")} and ${items.at(-1)}`;
}

/** A duration in milliseconds, with two or three digits and its unit. */
export function duration(ms) {
  if (ms >= 100_000) return age(ms);
  if (ms >= 999.5) return `${(ms / 1000).toFixed(ms < 9995 ? 2 : 1)} s`;
  if (ms === 0) return "0 ms";
  if (ms < 0.095) return `${ms.toFixed(2)} ms`;
  return `${ms.toFixed(ms < 9.95 ? 1 : 0)} ms`;
}

/** A round duration in milliseconds, without trailing zeros. */
export const limit = (ms) => (ms < 1000 ? `${ms} ms` : `${ms / 1000} s`);

/** A duration in milliseconds, in its largest whole unit. */
export function age(ms) {
  const units = [
    [86_400_000, "d"],
    [3_600_000, "h"],
    [60_000, "min"],
  ];
  const [size, unit] = units.find(([size]) => ms >= size) ?? [1000, "s"];
  return `${Math.floor(ms / size)} ${unit}`;
}

export const ago = (ms) => (ms < 2000 ? "just now" : `${age(ms)} ago`);

/** A time of day in milliseconds since the Unix epoch. A client can set an expiry beyond the range of `Date`. */
export const utcTime = (ms) => new Date(ms).toJSON()?.replace(/T(.{8}).*/, " $1 UTC") ?? "after the year 275000";

/** A share between 0 and 1. It rounds down, so that "100 %" means all. */
export const percent = (share) => `${Math.floor(share * 1000 + 1e-9) / 10} %`;

/** A size in binary units, as the command line prints it. */
export function size(bytes) {
  if (bytes === null) return "?";
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let power = 0;
  while (bytes / 1024 ** power >= 1000 && power + 1 < units.length) power += 1;
  const scaled = bytes / 1024 ** power;
  return `${scaled.toFixed(power && scaled < 10 ? 1 : 0)} ${units[power]}`;
}

/** Characters that can hide or reorder other text, or look like a space. Then spaces that a reader would overlook. */
const INVISIBLE = /((?:(?! )[\p{Cc}\p{Cf}\p{Z}])+|^ +| +$| {2,})/u;
const ESCAPES = { "\n": "\\n", "\r": "\\r", "\t": "\\t" };

/**
 * A key or value of the API. Bytes that are not UTF-8 appear in hexadecimal, and invisible characters as escapes. Both
 * have their own style, so that they differ from text that spells the same escapes.
 */
export function printable({ text, base64, truncated }) {
  const hex = (byte) => `\\x${byte.charCodeAt(0).toString(16).padStart(2, "0")}`;
  const escape = (character) => ESCAPES[character] ?? `\\u{${character.codePointAt(0).toString(16)}}`;
  const marked = (part) =>
    part.startsWith(" ")
      ? el("mark.spaces", null, part)
      : el("mark", { class: part.endsWith("\n") && "line-end" }, [...part].map(escape).join(""));

  const parts = text?.split(INVISIBLE).map((part, index) => (index % 2 ? marked(part) : part));
  return el("bdi.data", null, parts ?? el("mark", null, [...atob(base64)].map(hex).join("")), truncated && "…");
}

/** Shows the parts of a text between backticks as code, and keeps numbers on one line with their units. */
export function withCode(text) {
  const parts = text.replace(/(\d) (ms|s|h)\b/g, "$1\u00a0$2").split("`");
  return parts.map((part, index) => (index % 2 ? el("code", null, part) : part));
}

const MODES = ["sync", "async", "raft", "paxos", "leaderless"];
const HUES = MODES.length + 1;

/** The CSS class with the colour of a mode. It is the same on every page. Unknown modes share the last colour. */
export const hue = (mode) => `hue${MODES.includes(mode) ? MODES.indexOf(mode) : MODES.length}`;

/** The CSS class with the colour of an epoch. */
export const epochHue = (epoch) => `hue${(epoch + HUES - 1) % HUES}`;

/** The CSS class with the colour of a group, by its position in its keyspace. */
export const groupHue = (position) => `hue${position % HUES}`;

const WRITES_WAIT_FOR = {
  sync: "all in-sync replicas",
  async: "the primary only",
  raft: "a majority",
  paxos: "a majority",
  leaderless: "a quorum",
};

/** What a write waits for in a mode. Undefined for a mode that the page does not know. */
export const writesWaitFor = (mode) => WRITES_WAIT_FOR[mode];

/** The name of a keyspace with its mode and colour. */
export function keyspaceLabel({ name, mode }) {
  return el(
    "span.keyspace",
    { class: hue(mode), title: `keyspace ${name}, replication mode ${mode}` },
    el("i.dot"),
    el("b", null, name),
    ` ${mode}`,
    el("span.word", null, " mode"),
  );
}

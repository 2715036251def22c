// Failovers with their phases, and loss certificates with their entries.

import { get } from "./api.js";
import { card, el } from "./dom.js";
import { cutNote, shortened } from "./expand.js";
import { ago, duration, groupName, hue, number, plural, printable } from "./format.js";
import { change } from "./view.js";

const PHASES = [
  ["earlier_ms", "already paused"],
  ["detect_ms", "detect failure"],
  ["fence_ms", "elect primary"],
  ["catch_up_ms", "catch up"],
  ["first_write_ms", "then first write"],
];

export function failovers(state) {
  const [shown, more] = shortened("failovers", state.failovers, 3);
  const items = shown.map((record) => failover(record, state.time_ms));
  const header = { title: "Failovers", note: "time until a backup took over" };
  return card("failovers", header, items.length > 0 && el("ol.records", null, items), more);
}

function failover(record, now) {
  const { group, keyspace, mode, from, to, epoch, at_ms, pause_ms } = record;
  const phases = PHASES.map(([field, name]) => [name, record[field]]).filter(([, ms]) => ms !== null);
  return el(
    "li",
    { class: hue(mode) },
    el(
      "div.line",
      null,
      el("b", null, keyspace),
      el("span", null, `${from === null ? "" : `from n${from} `}to n${to}`),
      el("time", null, ago(now - at_ms)),
      el("b", null, from === null && "at least ", duration(pause_ms)),
    ),
    el(
      "div.bar",
      { "aria-hidden": "true" },
      phases.map(([, ms]) => el("i", { "--share": Math.ceil(ms) })),
    ),
    el(
      "div.phases",
      null,
      el("span", null, `n${to} became the primary of ${groupName(group)}, in epoch ${epoch}`),
      phases.map(([name, ms]) => el("span", null, `${name} ${duration(ms)}`)),
      from === null && el("span", null, `n${to} heard no old primary, so the pause may have begun earlier`),
    ),
  );
}

/** Certificates with a loss, or with an unknown one, come first. The card is absent if there are none. */
export function certificates(state) {
  const matters = (record) => record.acknowledged_lost > 0 || !record.extent_known;
  const sorted = [...state.certificates.filter(matters), ...state.certificates.filter((record) => !matters(record))];
  const [shown, more] = shortened("certificates", sorted, 2);

  const items = shown.map((record) => certificate(record, state));
  const header = { title: "Loss certificates", note: `what each single failover lost${cutNote(sorted)}` };
  return items.length > 0 && card("certificates", header, el("ol.records", null, items), more);
}

function certificate(record, { time_ms, cluster }) {
  const { group, keyspace, old_epoch, new_epoch, at_ms, extent_known, waits_for, command } = record;
  const lost = record.acknowledged_lost;
  const unacknowledged = record.never_acknowledged;
  const verdict = !extent_known ? "loss not known yet" : `${plural(lost, "acknowledged write")} lost`;
  const remark = !extent_known
    ? `When ${waits_for === null ? "the old primary" : `n${waits_for}`} returns, it reports the writes that only it had.`
    : unacknowledged > 0 && `${plural(unacknowledged, "other write was", "other writes were")} never acknowledged.`;

  return el(
    "li.certificate",
    { "data-group": group, "data-lost": lost },
    el(
      "div.line",
      null,
      el("b", null, keyspace),
      el("span", { class: lost > 0 && "bad" }, verdict),
      at_ms !== null && el("time", null, ago(time_ms - at_ms)),
    ),
    el("p.note", null, `Failover of ${groupName(group)} from epoch ${old_epoch} to ${new_epoch}. `, remark),
    record.closed && el("p.note", null, "An operator has replayed or dismissed these writes."),
    cluster.values && lost + unacknowledged > 0 && entries(record),
    command && el("code.command", null, command),
  );
}

/** The entries that the page has loaded, by certificate. */
const loaded = new Map();

/** The keys of a certificate's lost entries. The first call starts to load them. */
function entries(record) {
  const total = record.acknowledged_lost + record.never_acknowledged;
  const id = `${record.group}/${record.new_epoch}/${record.at_ms}/${total}`;
  if (!loaded.has(id)) {
    loaded.set(id, { entries: [], next: 0, pages: 0, error: null, busy: false });
    loadPage(record, loaded.get(id));
  }

  const pages = loaded.get(id);
  const [shown, more] = shortened(`entries/${id}`, pages.entries, 8);
  const chip = ({ acknowledged, index, writes, write_count }) => {
    const keys = writes.map(({ key }, place) => [place > 0 && ", ", printable(key)]);
    const title = `index ${index}, ${plural(write_count, "key")}, ${acknowledged ? "acknowledged" : "never acknowledged"}`;
    return el("li", { class: !acknowledged && "never", title }, keys.length ? keys : `index ${number(index)}`);
  };

  const incomplete = pages.error || (shown === pages.entries && pages.next < pages.pages);
  return el(
    "div.entries",
    null,
    el("ul", null, shown.map(chip)),
    more,
    pages.error && el("p.bad", null, pages.error),
    incomplete && el("button.link", { onclick: () => loadPage(record, pages) }, "Load more entries"),
  );
}

async function loadPage({ group, new_epoch }, pages) {
  if (pages.busy) return;
  pages.busy = true;

  try {
    const page = await get(`certificates/${group}`, { epoch: new_epoch, page: pages.next });
    Object.assign(pages, {
      entries: [...pages.entries, ...page.entries],
      next: page.page + 1,
      pages: page.pages,
      error: null,
    });
  } catch (error) {
    pages.error = error.message;
  }

  pages.busy = false;
  change();
}

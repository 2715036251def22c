// The advice for one keyspace, as `fulcrum advise` prints it. The router computes all figures and sentences.

import { get } from "./api.js";
import { card, el, segments, select } from "./dom.js";
import { ago, withCode } from "./format.js";
import { matrix } from "./matrix.js";
import { change, view } from "./view.js";

const INTRODUCTION =
  "Predicts what each mode and each zone of the primaries would cost, from the round trips, disks and traffic of " +
  "this cluster. It changes nothing, and sends no load.";

/** What the user has entered. */
const form = { keyspace: null, within: "" };
/** The newest request: its `keyspace`, `settings` and `time`, later its `report` or `error`, and the chosen `tab`. */
let asked = null;

/** What an advice presumes about its keyspace. A keyspace that was created again has another id. */
const settingsOf = ({ id, mode, primary_zone, zones, replication_factor, min_in_sync }) =>
  [id, mode, primary_zone, zones, replication_factor, min_in_sync].join();

async function ask(keyspace) {
  const request = { keyspace: keyspace.name, settings: settingsOf(keyspace), time: Date.now() };
  asked = request;
  try {
    request.report = (await get("advice", { keyspace: keyspace.name, within_ms: form.within })).report;
  } catch (error) {
    request.error = error.message;
  }
  change();
}

/** The card. The router asks every node for an advice, so only a click or a change of the keyspace requests one. */
export function advice({ keyspaces }) {
  const header = { title: "Advice", note: "which mode suits this traffic" };
  const names = keyspaces.map(({ name }) => name).filter((name) => !view.keyspace || name === view.keyspace);
  if (!names.length) return card("advice", header);

  const chosen = names.includes(form.keyspace) ? form.keyspace : names[0];
  const keyspace = keyspaces.find(({ name }) => name === chosen);
  if (asked?.keyspace === chosen && asked.settings !== settingsOf(keyspace)) ask(keyspace);
  const zones = keyspace.zones && `; ${chosen} may use only the zones ${keyspace.zones}`;
  return card("advice", { ...header, note: [header.note, zones], tools: question(names, keyspace) }, answer(chosen));
}

function question(names, keyspace) {
  const choose = (name) => {
    form.keyspace = name;
    change();
  };
  const onsubmit = (event) => {
    event.preventDefault();
    ask(keyspace);
    change();
  };
  const target = {
    type: "number",
    min: 1,
    placeholder: "any",
    value: form.within,
    oninput: (event) => (form.within = event.target.value),
  };

  const options = names.map((name) => [name, name]);
  return el(
    "form.tools.fields",
    { onsubmit },
    select("advice-keyspace", "Keyspace of the advice", options, keyspace.name, choose),
    el("label.note", null, "within ", el("input", target), " ms"),
    el("button.quiet", { type: "submit" }, "Advise"),
  );
}

function answer(keyspace) {
  if (asked?.keyspace !== keyspace) return el("p.none", null, INTRODUCTION);
  if (asked.error) return el("p.bad", { role: "alert" }, asked.error);
  if (!asked.report) return el("p.none", null, "The router collects the measurements.");

  const { facts, tables, verdict } = asked.report;
  const finding = ({ text, command }) =>
    el("li", null, withCode(text), " ", command && el("code.command", null, command));
  return [
    el("ul.verdict", null, verdict.map(finding)),
    tables.length > 0 && choices(tables),
    el("p.inputs.note", null, el("time", null, `Computed ${ago(Date.now() - asked.time)}. `), facts.join(" ")),
  ];
}

/** One tab per table. The one with the present choice is open at first. */
function choices(tables) {
  const open = asked.tab ?? tables.find(({ present }) => present) ?? tables[0];
  const choose = (table) => {
    asked.tab = table;
    change();
  };
  const tabs = tables.map((table) => [table, table.caption]);
  return [segments("Table of the advice", tabs, open, choose), matrix(open, tables)];
}

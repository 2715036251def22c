// The key browser. It reads only when the user asks, and shows the receipt of each read or write.

import { get } from "./api.js";
import { card, el, remembered, select } from "./dom.js";
import { ago, duration, groupName, nodeNames, number, plural, printable, size, utcTime } from "./format.js";
import { filtered } from "./history.js";
import { change, chosenKeyspaces } from "./view.js";

const PAGE_SIZE = 8;
/** A value can consist of thousands of elements. */
const rememberSlip = remembered();

/** What proves the staleness bound of a read, by `staleness_basis` of the receipt. */
const PROOFS = {
  lease: "the primary's lease",
  confirming_round: "asking the backups",
  read_lease: "the backup's read lease",
  heartbeat_ack: "a recent heartbeat",
  quorum: "asking a quorum",
  repair: "a recent repair",
};

const browser = {
  keyspace: null,
  /** The id of the keyspace. It changes if the keyspace is dropped and created again. */
  id: null,
  /** The number of its keys at the last `refillEmptyList`. */
  keyCount: null,
  level: null,
  prefix: "",
  /** The `after` parameter of each page up to the current one. */
  cursors: [null],
  /** The response with the current page, or `{ error }`. Like `result`, it has the `time` of its arrival. */
  page: null,
  /** The chosen key. */
  key: null,
  /** The response of the last read or write, or `{ error }`. */
  result: null,
  /** The number of the latest request of each kind. Responses to earlier requests are ignored. */
  latest: { page: 0, result: 0 },
};

/** The card, unless the console hides values. With the function `sendWrite`, it also has a form for writes. */
export function keys(live, sendWrite = null) {
  if (!live.cluster.values) return null;

  // The card ignores `view.focus`, because its reads would disturb what the page observes there.
  const { keyspaces } = filtered(live, chosenKeyspaces());
  const keyspace = keyspaces.find(({ name }) => name === browser.keyspace) ?? keyspaces[0];
  if (!keyspace) return card("keys", { title: "Keys" });
  if (keyspace.id !== browser.id) open(keyspace);
  refillEmptyList(keyspace.keys);

  const left = el("div", null, searchForm(), tupleHint(), keyList(), arrival("Listed", browser.page));
  const right = el("div", null, slip(), arrival("Answered", browser.result), sendWrite && writeForm(sendWrite));
  const note = "each read returns a receipt that states its guarantee";
  return card("keys", { title: "Keys", note, tools: tools(keyspaces, keyspace) }, el("div.browser", null, left, right));
}

function tools(keyspaces, chosen) {
  const choose = (name) => {
    open(keyspaces.find((keyspace) => keyspace.name === name));
    change();
  };
  const names = keyspaces.map(({ name }) => [name, name]);
  const levels = chosen.levels.map((level) => [level, level]);

  return el(
    "div.tools",
    null,
    select("keys-keyspace", "Keyspace to browse", names, chosen.name, choose),
    select("keys-level", "Read level", levels, browser.level, setLevel),
  );
}

/** Shows the first keys of a keyspace, and ignores the responses for the previous one. */
function open({ id, name, levels, default_level }) {
  const level = levels.includes(default_level) ? default_level : levels[0];
  Object.assign(browser, { id, keyspace: name, level, prefix: "", page: null, key: null, result: null });
  browser.keyCount = null;
  browser.latest.result += 1;
  list([null]);
}

/** Lists the keys again if their number has changed, so that an empty list or an error does not outlast its cause. */
function refillEmptyList(keyCount) {
  if (!browser.page || browser.page.rows?.length || browser.prefix || keyCount === browser.keyCount) return;
  browser.keyCount = keyCount;
  if (keyCount > 0) list([null]);
}

function setLevel(level) {
  browser.level = level;
  list(browser.cursors);
  if (browser.key) read(browser.key);
}

/** Stores the response or the error in `browser[field]`, unless a later request has replaced this one. */
async function request(field, response) {
  const id = ++browser.latest[field];
  const outcome = await response.catch((error) => ({ error: error.message }));
  if (id !== browser.latest[field]) return false;
  browser[field] = { ...outcome, time: Date.now() };
  change();
  return !outcome.error;
}

async function list(cursors) {
  const { keyspace, level, prefix } = browser;
  browser.cursors = cursors;
  const parameters = { keyspace, level, prefix, after: cursors.at(-1), limit: PAGE_SIZE };
  const listed = await request("page", get("keys", parameters));
  if (listed && !browser.key && browser.page.rows.length) read(browser.page.rows[0].key);
}

function read(key) {
  Object.assign(browser, { key, result: null });
  request("result", get("value", { keyspace: browser.keyspace, level: browser.level, key: key.text }));
}

async function write(sendWrite, key, value) {
  Object.assign(browser, { key: { text: key }, result: null });
  const written = sendWrite({ keyspace: browser.keyspace, key, value });
  const shown = { text: value, length: new Blob([value]).size };
  const result = written.then(({ receipt }) => ({ receipt, value: shown, written: true }));
  if (await request("result", result)) list(browser.cursors);
}

function form(name, submit, ...children) {
  const onsubmit = (event) => {
    event.preventDefault();
    submit(Object.fromEntries(new FormData(event.target)));
  };
  return el("form.fields", { id: name, key: browser.id, onsubmit }, children);
}

function field(name, label, required) {
  const plain = { autocomplete: "off", spellcheck: "false" };
  return el("input", { name, "aria-label": label, placeholder: label, required, ...plain });
}

function search({ prefix }) {
  document.querySelector("#search input").value = prefix;
  Object.assign(browser, { prefix, key: null, result: null });
  list([null]);
}

function searchForm() {
  const prefix = field("prefix", 'Key prefix, such as user/ or ("order")');
  return form("search", search, prefix, el("button.quiet", { type: "submit" }, "List"));
}

function writeForm(sendWrite) {
  const fields = [field("key", "Key", true), field("value", "Value")];
  return form(
    "write",
    ({ key, value }) => write(sendWrite, key, value),
    fields,
    el("button.quiet", { type: "submit" }, "Write"),
  );
}

/** The card does not follow changes of keys, so it says how old each response is. */
function arrival(verb, response) {
  return el("time.note", null, response && `${response.error ? "Failed" : verb} ${ago(Date.now() - response.time)}`);
}

function tupleHint() {
  const prefix = browser.page?.suggestion;
  const text = prefix && [
    `Text does not match tuple keys such as ${prefix.slice(0, -1)}, …). `,
    el("button.link", { onclick: () => search({ prefix }) }, `List ${prefix}`),
  ];
  return el("p.none", { id: "tuple-hint", hidden: !prefix }, text);
}

function keyList() {
  const { page, cursors } = browser;
  if (!page) return el("p.none", null, "Reading.");
  if (page.error) return el("p.bad", null, page.error);
  if (!page.rows.length) return el("p.none", null, "No key found.");

  const entry = ({ key, value, siblings }) => {
    const preview = siblings ? plural(siblings.length, "sibling") : value && printable(value);
    const attributes = { "aria-current": key.text === browser.key?.text && "true", onclick: () => read(key) };
    return el("li", null, el("button", attributes, el("code", null, printable(key)), el("span", null, preview)));
  };
  return [
    el("ul", { id: "key-list" }, page.rows.map(entry)),
    el(
      "div.pages",
      null,
      el("button.link", { off: cursors.length === 1, onclick: () => list(cursors.slice(0, -1)) }, "Previous"),
      el("button.link", { off: !page.next, onclick: () => list([...cursors, page.next]) }, "Next"),
    ),
  ];
}

/** The value of the chosen key, with the receipt of its read or write. */
function slip() {
  const describe = () => el("div.slip", { id: "receipt", "aria-live": "polite" }, slipContent(browser));
  return rememberSlip([browser.key, browser.result], describe);
}

function slipContent({ key, result }) {
  if (!key) return el("p", null, "Choose a key to see its value and the receipt of the read.");
  const subject = el("div.subject", null, printable(key));
  if (!result) return [subject, el("p", null, "Waiting for the response.")];
  if (result.error) return [subject, el("p.bad", null, result.error)];

  const { value, siblings, receipt, written } = result;
  const box = (content, index) => {
    const label = siblings ? `Sibling ${index + 1}` : "Value";
    return el(
      "div.value",
      { tabindex: 0, role: "group", "aria-label": label },
      content ? printable(content) : "no value",
    );
  };
  const values = siblings ?? [value];
  return [subject, values.map(box), values[0] && valueLines(result), receiptLines(receipt, written)];
}

/** A list of terms. It omits those without a text. */
function lines(name, pairs) {
  const shown = pairs.filter(([, text]) => text);
  return el(name, null, ...shown.map(([term, text]) => [el("dt", null, term), el("dd", null, text)]));
}

/** A leaderless value has the version 0, and the response to a write has neither version nor expiry. */
function valueLines({ value, siblings, version, expires_at_ms, written }) {
  const describe = ({ length, text, truncated }) =>
    `${size(length)} of ${text === undefined ? "binary data" : "text"}${truncated ? ", shown in part" : ""}`;
  const expiry = (one) => (one.expires_at_ms ? utcTime(one.expires_at_ms) : "never");
  return lines("dl.about", [
    ["size", (siblings ?? [value]).map(describe).join("; ")],
    ["version", version],
    ["expires", !written && (siblings ?? [{ expires_at_ms }]).map(expiry).join("; ")],
  ]);
}

function receiptLines(receipt, written) {
  const { quorum } = receipt;
  const staleness = receipt.staleness_us == null ? "not bounded" : duration(receipt.staleness_us / 1000);
  const total = written
    ? [receipt.durable ? "on disk at" : "in memory at", nodeNames(receipt.acknowledged_by)]
    : ["stale at most", staleness];

  return [
    lines("dl", [
      ["level asked", receipt.asked],
      ["level achieved", receipt.achieved],
      ["served by", `n${receipt.replica}, ${receipt.role}`],
      ["group", quorum ? groupName(receipt.group) : `${groupName(receipt.group)}, epoch ${receipt.epoch}`],
      ["log position", !quorum && number(receipt.index)],
      ["quorum", quorum && `${quorum.required}, answered by ${nodeNames(receipt.acknowledged_by)}`],
      ["siblings", quorum?.siblings > 1 && `${quorum.siblings} concurrent values`],
      ["waited for", receipt.rounds ? `${plural(receipt.rounds, "round trip")} to replicas` : "no other replica"],
      ["elapsed", duration(receipt.elapsed_us / 1000)],
    ]),
    lines("dl.total", [total, ["proved by", !written && PROOFS[receipt.staleness_basis]]]),
  ];
}

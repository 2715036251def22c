// What surrounds the cards: the bar at the top, the glossary, and the login form.

import { hasToken, isTokenRejected, useToken } from "./api.js";
import { card, el, icon, select } from "./dom.js";
import { age } from "./format.js";
import { showLive } from "./timeline.js";
import { change, view } from "./view.js";

/** The value of the keyspace filter while `view.focus` replaces it. No keyspace can have this name. */
const FOCUS = " ";
const THEME_ICON = "M10 3.5a6.5 6.5 0 1 0 0 13 6.5 6.5 0 0 0 0-13v13M12 4.5v11M14 5.5v9";

/** Applies the theme that the user chose earlier. Without a choice, the page follows the system. */
export function restoreTheme() {
  document.documentElement.dataset.theme = localStorage.getItem("theme") ?? "system";
}

function switchTheme() {
  const chosen = localStorage.getItem("theme");
  const dark = chosen ? chosen === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  localStorage.setItem("theme", dark ? "light" : "dark");
  restoreTheme();
}

/** The logo. Its beam tilts with the `level` of the headline. */
function brand(level) {
  const parts = [el("path.beam", { d: "M3 8h26" }), el("path.pivot", { d: "M16 11l8 15H8z" })];
  return el(
    "span.brand",
    null,
    el("svg", { class: level, viewBox: "0 0 32 32", "aria-hidden": "true" }, parts),
    el("span", null, "Fulcrum"),
  );
}

/** `lost` is null while events arrive. */
export function topBar({ cluster, headline, keyspaces, time_ms }, layout, lost) {
  const theme = {
    id: "theme",
    "aria-label": "Switch between light and dark",
    title: "Light or dark",
    onclick: switchTheme,
  };
  const tools = [
    el("button.quiet.back", { id: "back-to-live", hidden: view.moment === null, onclick: showLive }, "Back to live"),
    keyspaceFilter(keyspaces),
    freshness(time_ms, lost),
    el("button.icon", theme, icon(THEME_ICON)),
    hasToken() && el("button.quiet", { onclick: () => useToken(null) }, "Sign out"),
  ];

  return el(
    "header.top",
    { class: view.moment !== null && "past" },
    el("a.skip", { href: "#main" }, "Skip to content"),
    brand(headline.level),
    layout.badge(cluster),
    navigation(layout, cluster),
    el("div.tools", null, tools),
  );
}

function navigation(layout, cluster) {
  const sections = Object.entries(layout.sections);
  if (cluster.values) sections.push(["keys", "Keys"]);
  sections.push(["terms", "Terms"]);

  const links = sections.map(([id, text]) => el("a", { href: `#${id}` }, text));
  return el("nav", { "aria-label": "Sections" }, links);
}

function keyspaceFilter(keyspaces) {
  // The chosen keyspace stays in the list after it was dropped.
  const names = new Set([...keyspaces.map(({ name }) => name), view.keyspace].filter(Boolean));
  const options = [["", "All keyspaces"], ...[...names].map((name) => [name, name])];
  if (view.focus) options.push([FOCUS, view.focus.label]);

  const choose = (keyspace) => {
    if (keyspace !== FOCUS) change({ keyspace, focus: null });
  };
  return select("filter", "Keyspace filter", options, view.focus ? FOCUS : view.keyspace, choose);
}

/** Says whether the page is live, shows a past moment, or has lost its router. */
function freshness(now, lost) {
  const indicator = (look, text) => el("span.live", { id: "live", class: look }, el("i"), el("span", null, text));
  if (lost) return indicator("lost", `${age(lost.ageMs)} old`);
  if (view.moment !== null) return indicator("past", `${age(now - view.moment)} ago`);
  return indicator(null, "Live");
}

const TERMS = [
  ["Keyspace", "A named set of keys, like a table. Its replication mode decides what a write waits for."],
  ["Group", "A shard: one part of the keys of a keyspace. It has its own replicas and fails over on its own."],
  ["Node, replica", "A node is a server process. A replica is the copy of one group on one node."],
  ["Primary, backup", "The primary of a group orders its writes. The other replicas are backups and copy them."],
  ["Failover, epoch", "In a failover, a backup becomes the primary. Each election raises the epoch of the group."],
  ["Acknowledged", "The client received a success. A write counts as lost only if it was acknowledged."],
  ["Router", "The server that clients connect to. It forwards requests to the nodes, and serves this page."],
  ["Metadata store", "The service, normally etcd, that records the members of the cluster and its groups."],
  ["Stale", "A read is stale if it misses an acknowledged write. The staleness is the age of that write."],
  ["Weak read", "A read below the level linearizable. A near replica can serve it, and it can be stale."],
  ["Visibility delay", "The time from the acknowledgement until a replica serves a write, for 99 % of the samples."],
  ["Lease", "A time in which no other replica can become the primary. The primary then answers reads alone."],
  ["Fenced", "A primary is fenced if it cannot prove that it is still the primary. It then rejects requests."],
  ["Coordinator", "The process that commits a transaction across groups, by two-phase commit (2PC)."],
];

/** The glossary. It never changes, so redraws skip it. */
export const terms = card(
  "terms",
  { title: "Terms" },
  el(
    "dl",
    null,
    TERMS.map(([term, text]) => el("div", null, el("dt", null, term), el("dd", null, text))),
  ),
);

/** The page without data: it waits for the router, or asks for a token. */
export function gate(error) {
  const rejected = isTokenRejected(error);
  const waiting = el(
    "p",
    { role: "status" },
    error ? `${error.message} The page tries again every second.` : "Connecting to the router.",
  );
  return el(
    "main.gate",
    { key: "gate" },
    brand("ok"),
    el("h1", null, rejected ? "Sign in" : "Console"),
    rejected ? login(error) : waiting,
  );
}

function login(error) {
  const onsubmit = (event) => {
    event.preventDefault();
    useToken(document.getElementById("token").value.trim());
  };

  // The field has no name, so the token can never become part of an address.
  const input = {
    id: "token",
    type: "password",
    required: true,
    pattern: "\\s*[!-~]+\\s*",
    autocomplete: "off",
    autofocus: true,
  };

  return el(
    "form",
    { onsubmit },
    el("p", null, "This cluster requires a token with the right to read. The token stays in this tab."),
    el("label", { for: "token" }, "Token"),
    el("div.fields", null, el("input", input), el("button.play", { type: "submit" }, "Sign in")),
    hasToken() && el("p.bad", { role: "alert" }, error.message),
    el(
      "p",
      null,
      "An administrator creates one with ",
      el("code.command", null, "fulcrum token create NAME --right '*:read'"),
    ),
  );
}

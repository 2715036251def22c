// What surrounds the cards: the bar at the top and the login form.

import { hasToken, isTokenRejected, useToken } from "./api.js";
import { el, icon, select } from "./dom.js";
import { age } from "./format.js";
import { showLive } from "./timeline.js";
import { change, view } from "./view.js";

/** The value of the keyspace filter while `view.focus` replaces it. No keyspace can have this name. */
const FOCUS = " ";
/** The router does not tell a client why its token is invalid. */
const INVALID_TOKEN = "This token is wrong, expired or revoked. The router's log has the reason.";
const NO_READ_RIGHT = "This token is valid, but has no right to read.";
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

/** `lost` is null while events arrive. `hidden` has the ids of the cards that get no link. */
export function topBar({ cluster, headline, keyspaces, time_ms }, layout, lost, hidden) {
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
    navigation(layout, cluster, hidden),
    el("div.tools", null, tools),
  );
}

function navigation(layout, cluster, hidden) {
  const sections = Object.entries(layout.sections);
  if (cluster.values) sections.push(["keys", "Keys"]);

  const links = sections.filter(([id]) => !hidden.includes(id)).map(([id, text]) => el("a", { href: `#${id}` }, text));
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
    hasToken() && el("p.bad", { role: "alert" }, error.status === 401 ? INVALID_TOKEN : NO_READ_RIGHT),
    el(
      "p",
      null,
      "An administrator creates one with ",
      el("code.command", null, "fulcrum token create NAME --right '*:read'"),
    ),
  );
}

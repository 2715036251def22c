// Starts the page: follows the router's events, and arranges the cards for the operations page or the lab.
//
// `history.js` keeps the states and `view.js` the user's choices. Each card is a function of these two.

import { follow, hasLabKey, takeLabKey } from "./api.js";
import { diagram, keepingDiagramInView } from "./diagram.js";
import { draw, el } from "./dom.js";
import { certificates, failovers } from "./failovers.js";
import { faults } from "./faults.js";
import { gate, notices, restoreTheme, terms, topBar } from "./frame.js";
import { health } from "./health.js";
import { filtered, History } from "./history.js";
import { keys } from "./keys.js";
import { replicas } from "./replicas.js";
import { ring } from "./ring.js";
import { catalogue, isPlaying, scenario, scenarioKeyspaces, withoutEarlierWarnings } from "./scenarios.js";
import { costs, inDoubt, sizes, slots } from "./tables.js";
import { timeline } from "./timeline.js";
import { tradeoff } from "./tradeoff.js";
import { onChange, view } from "./view.js";

/** Events cause at most one redraw in this time. */
const REDRAW_MS = 450;
/** The page marks its data as old if an event is this late. */
const LATE_MS = 3000;
const NO_KEY = "The controls need the key of this lab. Open the whole address that fulcrum lab printed.";

const history = new History();
const connection = { lastEvent: 0, error: null };
/** The room inside a card of the wide column, in pixels. */
let width = 900;
let lastRedraw = 0;
let redrawTimer = null;

/** Null while events arrive. Otherwise the age of the data and the reason. */
function lostConnection() {
  const ageMs = Date.now() - connection.lastEvent;
  if (!connection.error && ageMs < history.live.cluster.interval_ms + LATE_MS) return null;
  return { ageMs, reason: connection.error?.status ? "The router rejects this page" : "The router does not answer" };
}

function page() {
  const { live } = history;
  if (!live) return gate(connection.error);
  const state = filtered(
    withoutEarlierWarnings(view.moment === null ? live : history.at(view.moment)),
    shownKeyspaces(),
  );
  const lost = lostConnection();
  const { id, version, router } = live.cluster;
  return [
    topBar(live, lost),
    el(
      "main",
      { id: "main", tabindex: -1, class: lost && "old" },
      health(state, history.samples, lost),
      live.lab && state.lab ? labCards(state, lost) : operationsCards(state),
      terms,
      notices(),
    ),
    el(
      "footer",
      null,
      `Fulcrum ${version}, cluster ${id}, router ${router}. `,
      live.lab ? "This cluster exists only while the lab runs." : "This page cannot change the cluster.",
    ),
  ];
}

const chosenKeyspaces = () => (view.keyspace ? [view.keyspace] : []);
const shownKeyspaces = () => (view.followsScenario ? scenarioKeyspaces(history.live) : chosenKeyspaces());

/** The key browser ignores the keyspaces of a scenario, because its reads would appear in the diagram. */
function keyBrowser(writable) {
  return history.live.cluster.values && keys(filtered(history.live, chosenKeyspaces()).keyspaces, writable);
}

function operationsCards(state) {
  return el(
    "div.columns",
    null,
    el(
      "div.wide",
      null,
      replicas(state, width, true),
      timeline(state, history, width),
      costs(state),
      keyBrowser(false),
    ),
    el("div.rail", null, slots(state), failovers(state), certificates(state), inDoubt(state), sizes(state)),
  );
}

function labCards(state, lost) {
  const { lab } = history.live;
  const busy = Boolean(lost || !hasLabKey() || isPlaying(lab) || lab.tradeoff?.running);
  const locked = busy || view.moment !== null;
  const records = el("div.pair", null, failovers(state), certificates(state));
  return [
    el("p.notice", { hidden: hasLabKey() }, NO_KEY),
    el(
      "div.columns.lab",
      { class: view.followsScenario && "followed" },
      el(
        "div.wide",
        null,
        replicas(state, width, locked),
        timeline(state, history, width),
        diagram(history.live, width, busy),
      ),
      el("div.rail", null, scenario(history, busy)),
    ),
    el(
      "div.columns.lab",
      null,
      el("div.wide", null, catalogue(lab, busy), costs(state), records),
      el("div.rail", null, faults(state.lab, locked), inDoubt(state)),
    ),
    ring(history.live),
    tradeoff(lab, busy),
    el("div.columns", null, keyBrowser(hasLabKey()), sizes(state)),
  ];
}

/** Redraws the cards when the room inside them changes. */
const resizes = new ResizeObserver((entries) => {
  for (const { contentRect } of entries) {
    if (!contentRect.width || Math.floor(contentRect.width) === width) continue;
    width = Math.floor(contentRect.width);
    requestAnimationFrame(redraw);
  }
});
const measured = new WeakSet();

function redraw() {
  clearTimeout(redrawTimer);
  redrawTimer = null;
  lastRedraw = performance.now();
  const root = document.getElementById("page");
  try {
    keepingDiagramInView(() => draw(root, page()));
  } catch (error) {
    // Otherwise the page would keep its last picture and call it live.
    draw(root, gate(new Error(`Cannot show the router's data: ${error.message}.`)));
    throw error;
  }
  const headline = history.live && document.getElementById("headline").textContent;
  const title = headline ? `${headline} · ${history.live.cluster.id} · Fulcrum` : "Fulcrum console";
  if (document.title !== title) document.title = title;
  for (const card of document.querySelectorAll("#timeline")) {
    if (!measured.has(card)) resizes.observe(card);
    measured.add(card);
  }
}

function redrawSoon() {
  if (document.hidden) return;
  redrawTimer ??= setTimeout(redraw, lastRedraw + REDRAW_MS - performance.now());
}

function onEvent(name, data) {
  Object.assign(connection, { lastEvent: Date.now(), error: null });
  history.apply(name, data);
  redrawSoon();
}

function onError(error) {
  connection.error = error;
  // A token that the router rejects must not show the data that it received earlier.
  if (error.status === 401 || error.status === 403) history.live = null;
  redraw();
}

restoreTheme();
takeLabKey();
onChange(redraw);
addEventListener("hashchange", () => {
  takeLabKey();
  redraw();
});
addEventListener("resize", redrawSoon);
document.addEventListener("visibilitychange", redrawSoon);
setInterval(() => history.live && lostConnection() && redrawSoon(), 1000);
follow(onEvent, onError);

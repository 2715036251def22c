// Runs the page: follows the router's events, and redraws the cards of a layout.
//
// `history.js` keeps the states and `view.js` the user's choices. Each card is a function of these two.

import { follow, isTokenRejected } from "./api.js";
import { draw, el, hiddenCards } from "./dom.js";
import { gate, restoreTheme, topBar } from "./frame.js";
import { health } from "./health.js";
import { filtered, History } from "./history.js";
import { operations } from "./operations.js";
import { chosenKeyspaces, onChange, view } from "./view.js";

/** Events cause at most one redraw in this time. */
const REDRAW_MS = 450;
/** The page marks its data as old if an event is this late. */
const LATE_MS = 3000;

const history = new History();
const connection = { lastEvent: 0, error: null };
/** The layout of the console's extension, if the page has one. */
let extension = null;
/** The room inside two cards in pixels, by their ids. All cards of the wide column have the room of `replicas`. */
const widths = { replicas: 900, timeline: 900 };
let lastRedraw = 0;
let redrawTimer = null;

/** Starts the page. `extensionLayout` replaces the layout `operations` while the router reports an extension. */
export function start(extensionLayout = null) {
  extension = extensionLayout;
  restoreTheme();

  onChange(redraw);
  addEventListener("resize", redrawSoon);
  document.addEventListener("visibilitychange", redrawSoon);
  // Without events, the age of the data must still advance.
  setInterval(() => {
    if (history.live && lostConnection()) redrawSoon();
  }, 1000);

  follow(onEvent, onError);
}

/** Null while events arrive. Otherwise the age of the data and the reason. */
function lostConnection() {
  const ageMs = Date.now() - connection.lastEvent;
  if (!connection.error && ageMs < history.live.cluster.interval_ms + LATE_MS) return null;
  return { ageMs, reason: connection.error?.status ? "The router rejects this page" : "The router does not answer" };
}

const shownState = () => (view.moment === null ? history.live : history.at(view.moment));

function currentLayout() {
  return extension && history.live?.lab && shownState().lab ? extension : operations;
}

function page(layout) {
  const { live } = history;
  if (!live) return gate(connection.error);

  const state = filtered(layout.prepare(shownState()), view.focus?.keyspaces(live) ?? chosenKeyspaces());
  const lost = lostConnection();
  const content = [health(state, history.samples, lost), layout.cards({ state, history, widths, lost })];

  const { id, version, router } = live.cluster;
  return [
    topBar(live, layout, lost, hiddenCards(content)),
    el("main", { id: "main", tabindex: -1, class: lost && "old" }, content),
    el("footer", null, `Fulcrum ${version}, cluster ${id}, router ${router}. `, layout.footer),
  ];
}

/** Redraws the cards when the room inside them changes. */
const resizes = new ResizeObserver((entries) => {
  for (const { contentRect, target } of entries) {
    if (!contentRect.width || Math.floor(contentRect.width) === widths[target.id]) continue;
    widths[target.id] = Math.floor(contentRect.width);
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
    const layout = currentLayout();
    layout.redraw(() => draw(root, page(layout)));
  } catch (error) {
    // Otherwise the page would keep its last picture and call it live.
    draw(root, gate(new Error(`Cannot show the router's data: ${error.message}.`)));
    throw error;
  }

  const headline = history.live && document.getElementById("headline").textContent;
  const title = headline ? `${headline} · ${history.live.cluster.id} · Fulcrum` : "Fulcrum console";
  if (document.title !== title) document.title = title;

  for (const card of document.querySelectorAll("#replicas, #timeline")) {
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
  if (isTokenRejected(error)) history.live = null;
  redraw();
}

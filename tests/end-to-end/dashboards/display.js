// Computes the texts and colours of a panel. Grafana's library applies transformations, overrides, units, mappings and
// thresholds. This file replaces the data source, which turns the results of Prometheus into data frames.

const { JSDOM } = require("jsdom");
const { prometheus } = require("./recording.js");

// The library reads these objects while it loads.
globalThis.window = new JSDOM("", { url: "http://localhost" }).window;
globalThis.document = window.document;
globalThis.navigator ??= window.navigator;
const grafana = require("@grafana/data");

const STEP_SECONDS = 2;
/** Grafana would use 4 scrape intervals, which is 4 s here. Scrapes can be later than that on a busy machine. */
const RATE_INTERVAL = "10s";
const PROPERTIES = ["color", "decimals", "mappings", "max", "min", "noValue", "thresholds", "unit"];
/** Grafana's thresholds for a panel that sets none. */
const DEFAULT_THRESHOLDS = {
  mode: "absolute",
  steps: [
    { color: "green", value: null },
    { color: "red", value: 80 },
  ],
};

const theme = grafana.createTheme();
const context = { theme, replaceVariables: (text) => text };
const units = grafana.getValueFormats().flatMap((category) => category.submenu.map((unit) => unit.value));

grafana.standardTransformersRegistry.setInit(() =>
  [...new Set(Object.values(grafana.standardTransformers))].map((one) => ({ id: one.id, transformation: one })),
);
grafana.standardFieldConfigEditorRegistry.setInit(() =>
  PROPERTIES.map((id) => ({ id, path: id, process: (value) => value, shouldApply: (field) => field.type !== "time" })),
);

/** Replaces the variables of a query, as Grafana does. A variable that is not in `selected` has all values. */
function interpolate(expr, { from, to, selected = {} }) {
  const builtIn = {
    __interval: `${STEP_SECONDS}s`,
    __range: `${Math.round(to - from)}s`,
    __rate_interval: RATE_INTERVAL,
  };
  return expr.replace(/\$(\w+)/g, (_, name) => builtIn[name] ?? selected[name] ?? ".*");
}

/** Runs a query, and returns its series. */
async function query({ expr, instant }, range) {
  const times = instant ? { time: range.to } : { start: range.from, end: range.to, step: STEP_SECONDS };
  const { result } = await prometheus(instant ? "query" : "query_range", { query: interpolate(expr, range), ...times });
  return result.map(({ metric, value, values = [value] }) => ({
    labels: metric,
    times: values.map(([seconds]) => seconds * 1000),
    values: values.map(([, text]) => Number(text.replace("Inf", "Infinity"))),
  }));
}

function toFrames({ format, refId }, series, isOnlyQuery) {
  const frame = (times, ...fields) =>
    grafana.toDataFrame({ refId, fields: [{ name: "Time", type: "time", values: times }, ...fields] });
  if (format !== "table" || series.length === 0) {
    return series.map(({ labels, times, values }) => frame(times, { name: "Value", type: "number", labels, values }));
  }

  const names = [...new Set(series.flatMap((one) => Object.keys(one.labels)))].sort();
  const labels = names.map((name) => ({ name, type: "string", values: series.map((one) => one.labels[name]) }));
  const times = series.map((one) => one.times[0]);
  const name = isOnlyQuery ? "Value" : `Value #${refId}`;
  return [frame(times, ...labels, { name, type: "number", values: series.map((one) => one.values[0]) })];
}

/** The field configuration as Grafana loads it. JSON stores the lowest threshold, minus infinity, as null. */
function fieldConfigOf(panel) {
  const revive = (key, value) => (key === "value" && value === null ? -Infinity : value);
  const defaults = { thresholds: DEFAULT_THRESHOLDS, ...panel.fieldConfig.defaults };
  return JSON.parse(JSON.stringify({ ...panel.fieldConfig, defaults }), revive);
}

/** The data frames of a panel, after its transformations and overrides. */
async function framesOf(panel, range) {
  const load = async (target) => toFrames(target, await query(target, range), panel.targets.length === 1);
  const frames = await Promise.all(panel.targets.map(load));
  const data = await new Promise((next, error) =>
    grafana.transformDataFrame(panel.transformations ?? [], frames.flat()).subscribe({ next, error }),
  );
  return grafana.applyFieldOverrides({ ...context, data, fieldConfig: fieldConfigOf(panel) });
}

/** The text of a display value, followed by its colour if that has a meaning: "5 (red)". */
function describe(display) {
  const matches = (name) => theme.visualization.getColorByName(name).toLowerCase() === display.color?.toLowerCase();
  const colour = ["green", "orange", "red"].find(matches);
  return grafana.formattedValueToString(display) + (colour ? ` (${colour})` : "");
}

/** What a stat panel shows. */
async function stat(panel, range) {
  const options = { ...context, fieldConfig: fieldConfigOf(panel), reduceOptions: panel.options.reduceOptions };
  const values = grafana.getFieldDisplayValues({ ...options, data: await framesOf(panel, range) });
  return values.map(({ display }) => describe(display)).join(", ");
}

/** What a table shows: an object for each row, with the titles of the columns as keys. */
async function table(panel, range) {
  const [frame] = await framesOf(panel, range);
  const cell = (field, row) => {
    const display = field.display(field.values[row]);
    // The colour of a mode identifies it, and does not rate it.
    return [grafana.getFieldDisplayName(field, frame), field.name === "mode" ? display.text : describe(display)];
  };
  return Array.from({ length: frame?.length }, (_, row) =>
    Object.fromEntries(frame.fields.map((one) => cell(one, row))),
  );
}

module.exports = { interpolate, query, stat, table, units };

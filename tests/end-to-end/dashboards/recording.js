// The dashboards, and the Prometheus that `cargo xtask dashboards check` has filled.

const assert = require("node:assert/strict");
const fs = require("node:fs");
const path = require("node:path");

const DEPLOY = path.join(__dirname, "../../../deploy");
const FOLDER = path.join(DEPLOY, "helm/fulcrum/dashboards");
const dashboards = fs.readdirSync(FOLDER).map((name) => JSON.parse(fs.readFileSync(path.join(FOLDER, name))));

/**
 * The cluster had load and failures between `from` and `to`. It had no etcd at `withoutEtcd`, and was down at `outage`.
 * Times are Unix seconds.
 */
const recording = JSON.parse(process.env.FULCRUM_RECORDING);

/** All panels of a dashboard, including those of collapsed rows. */
const panelsOf = (dashboard) => dashboard.panels.flatMap((panel) => (panel.type === "row" ? panel.panels : panel));

/** Calls the HTTP API of Prometheus, and returns the data of the response. */
async function prometheus(call, parameters) {
  const url = `http://${recording.prometheus}/api/v1/${call}?${new URLSearchParams(parameters)}`;
  const response = await fetch(url, { signal: AbortSignal.timeout(20_000) });
  const body = await response.json();
  assert.equal(body.status, "success", `${body.error}: ${JSON.stringify(parameters)}`);
  return body.data;
}

module.exports = { DEPLOY, FOLDER, dashboards, panelsOf, prometheus, recording };

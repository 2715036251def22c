// Starts the Grafana of deploy/compose.yaml with docker, and opens every dashboard in a browser.

const assert = require("node:assert/strict");
const { execFileSync } = require("node:child_process");
const fs = require("node:fs");
const path = require("node:path");
const { after, before, test } = require("node:test");
const { setTimeout: sleep } = require("node:timers/promises");
const { chromium } = require("playwright-core");
const { DEPLOY, FOLDER, dashboards, panelsOf, recording } = require("./recording.js");

const { FULCRUM_CHROMIUM, FULCRUM_GRAFANA_PORT, FULCRUM_PICTURES } = process.env;
const GRAFANA = `http://127.0.0.1:${FULCRUM_GRAFANA_PORT}`;
const START_SECONDS = 120;
/** Grafana loads only the panels in view, so the window must hold all rows. */
const VIEWPORT = { width: 1440, height: 3000 };

const docker = (...words) => execFileSync("docker", words, { encoding: "utf8", timeout: 600_000 }).trim();
let container;
let browser;

before(async () => {
  const [, image] = fs.readFileSync(path.join(DEPLOY, "compose.yaml"), "utf8").match(/GRAFANA_IMAGE:-(.+)}/);
  container = docker(
    ...["run", "--detach", "--network=host"],
    "--env=GF_SERVER_HTTP_ADDR=127.0.0.1",
    `--env=GF_SERVER_HTTP_PORT=${FULCRUM_GRAFANA_PORT}`,
    "--env=GF_AUTH_ANONYMOUS_ENABLED=true",
    "--env=GF_ANALYTICS_REPORTING_ENABLED=false",
    `--env=FULCRUM_PROMETHEUS_URL=http://${recording.prometheus}`,
    `--volume=${DEPLOY}/grafana/provisioning:/etc/grafana/provisioning:ro`,
    `--volume=${FOLDER}:/etc/grafana/dashboards/fulcrum:ro`,
    process.env.GRAFANA_IMAGE ?? image,
  );
  browser = await chromium.launch({ executablePath: FULCRUM_CHROMIUM });
});

after(async () => {
  await browser?.close();
  if (container) docker("rm", "--force", "--volumes", container);
});

async function untilProvisioned(uid) {
  for (let second = 0; second < START_SECONDS; second += 1) {
    const response = await fetch(`${GRAFANA}/api/dashboards/uid/${uid}`).catch(() => null);
    if (response?.ok) return;
    await sleep(1000);
  }
  assert.fail(`Grafana did not load ${uid} within ${START_SECONDS} s:\n${docker("logs", "--tail=50", container)}`);
}

async function checkPanels(page, dashboard) {
  // Grafana's test ids start with the name of their attribute.
  const byId = (parent, id) => parent.getByTestId(`data-testid ${id}`);
  for (const row of dashboard.panels.filter((panel) => panel.collapsed)) {
    await byId(page, `dashboard-row-title-${row.title}`).click();
  }

  for (const { title, type } of panelsOf(dashboard)) {
    const content = byId(byId(page, `Panel header ${title}`), "panel content");
    const drawn = {
      stat: content.getByText(/\d|^Act|^no /i),
      table: content.getByRole("cell"),
      timeseries: content.locator("canvas"),
    };
    await drawn[type].first().waitFor();
  }
  await byId(page, "annotation-marker").first().waitFor({ state: "attached" });
  assert.equal(await byId(page, "Panel status error").count(), 0, "a panel shows an error");
}

for (const dashboard of dashboards) {
  test(`Grafana draws every panel and the failovers of ${dashboard.title}`, async () => {
    await untilProvisioned(dashboard.uid);
    const page = await browser.newPage({ viewport: VIEWPORT, locale: "en-US" });
    const range = new URLSearchParams({ from: Math.round(recording.from * 1000), to: Math.round(recording.to * 1000) });
    await page.goto(`${GRAFANA}/d/${dashboard.uid}?${range}`);
    try {
      await checkPanels(page, dashboard);
    } finally {
      await page.screenshot({ path: path.join(FULCRUM_PICTURES, `${dashboard.uid}.png`) });
      await page.close();
    }
  });
}

// Starts clusters and the browser, and contains the checks that several test files share.

const assert = require("node:assert/strict");
const { execFile, spawn } = require("node:child_process");
const { once } = require("node:events");
const path = require("node:path");
const readline = require("node:readline");
const { setTimeout: sleep } = require("node:timers/promises");
const { promisify } = require("node:util");
const axe = require("axe-core");
const { chromium } = require("playwright-core");

const { FULCRUM_CHROMIUM, FULCRUM_PICTURES, FULCRUM_PROGRAM } = process.env;
const TIMEOUT_MS = 30_000;
const SIZES = { desktop: [1440, 900], tablet: [1024, 768], phone: [390, 844] };

/** Starts `fulcrum lab` or `fulcrum dev` on free ports, and waits until it is ready. */
async function startCluster(command, consoleAddress = "127.0.0.1:0") {
  const flags = ["-o", "json", "--listen", "127.0.0.1:0", "--console-listen", consoleAddress];
  const child = spawn(FULCRUM_PROGRAM, [command, ...flags], { stdio: ["ignore", "pipe", "pipe"] });
  const exited = once(child, "exit");
  let log = "";
  child.stderr.on("data", (data) => (log = (log + data).slice(-4000)));
  const failed = exited.then(() => assert.fail(`fulcrum ${command} ended:\n${log}`));
  const [line] = await Promise.race([once(readline.createInterface(child.stdout), "line"), failed]);
  const ready = JSON.parse(line);
  const cli = async (...args) => {
    const running = promisify(execFile)(FULCRUM_PROGRAM, ["--router", ready.router, "-o", "json", ...args], {
      maxBuffer: 1 << 26,
    });
    // `fulcrum status` prints its result even if its exit code reports a problem of the cluster.
    const { stdout } = await running.catch((error) =>
      args[0] === "status" && error.stdout ? error : Promise.reject(error),
    );
    return JSON.parse(stdout);
  };
  const stop = async () => {
    child.kill("SIGCONT");
    child.kill("SIGTERM");
    await exited;
  };
  return { url: ready.page ?? ready.console, process: child, cli, stop };
}

function startBrowser() {
  return chromium.launch({ executablePath: FULCRUM_CHROMIUM, args: ["--disable-gpu", "--disable-quic"] });
}

/** Opens a page. `page.faults` collects script errors, policy violations, dialogs and requests to other hosts. */
async function openPage(browser, url, prepare = async () => {}) {
  const context = await browser.newContext({ viewport: { width: 1440, height: 900 }, reducedMotion: "reduce" });
  const page = await context.newPage();
  page.setDefaultTimeout(TIMEOUT_MS);
  page.faults = [];
  page.on("pageerror", (error) => page.faults.includes(error.stack) || page.faults.push(error.stack));
  page.on("dialog", (dialog) => page.faults.push(`dialog: ${dialog.message()}`) && dialog.dismiss());
  page.on("console", (message) => /Content Security Policy/i.test(message.text()) && page.faults.push(message.text()));
  page.on(
    "request",
    (request) => new URL(request.url()).origin === new URL(url).origin || page.faults.push(request.url()),
  );
  await prepare(page);
  await page.goto(url);
  return page;
}

/** Repeats a check until it passes. Throws its last error after 30 s. */
async function eventually(check) {
  const deadline = Date.now() + TIMEOUT_MS;
  for (;;) {
    try {
      return await check();
    } catch (error) {
      if (Date.now() > deadline) throw error;
      await sleep(200);
    }
  }
}

/** Waits until the text of an element matches. */
function shows(page, selector, pattern) {
  return eventually(async () => assert.match(await page.locator(selector).first().textContent(), pattern));
}

/** Waits until the page and `fulcrum status` agree about nodes, primaries, epochs and in-sync sets. */
function matchesStatus(page, cluster) {
  return eventually(async () => {
    const status = await cluster.cli("status");
    const expected = status.groups.flatMap((group) =>
      group.replicas.map(({ node, reachable }) => {
        const serving =
          group.primary === node ? `epoch ${group.epoch}` : group.in_sync.includes(node) ? "in sync" : "learner";
        return `g${group.id} n${node} ${reachable ? serving : "down"}`;
      }),
    );
    const cells = await page.locator(".cell[data-group]").evaluateAll((all) =>
      all.map((cell) => {
        const text = cell.matches(".learner") ? "learner" : cell.textContent.replace(/^−.*/, "in sync");
        return `g${cell.dataset.group} n${cell.closest(".row").dataset.node} ${text}`;
      }),
    );
    assert.deepEqual(cells.sort(), expected.sort());
    const nodes = status.nodes.map(({ id, primaries, replicas }) => [`n${id}`, `${primaries}`, `${replicas}`]);
    assert.deepEqual(
      (await rows(page, "#sizes [data-node]")).map((row) => row.slice(0, 3)),
      nodes,
    );
    assert.equal(await page.textContent(".cluster"), status.cluster_id);
  });
}

/** The texts of the cells of table rows. */
function rows(page, selector) {
  return page.locator(selector).evaluateAll((all) => all.map((row) => [...row.cells].map((cell) => cell.textContent)));
}

/** Writes a screenshot of a page or of a part of it. */
function picture(subject, name, options) {
  return subject.screenshot({ path: path.join(FULCRUM_PICTURES, `${name}.png`), ...options });
}

/** Runs axe-core and takes a screenshot, in three sizes and both themes. The page must not scroll sideways. */
async function review(page, name) {
  await page.evaluate(axe.source);
  const findings = [];
  for (const [size, [width, height]] of Object.entries(SIZES)) {
    await page.setViewportSize({ width, height });
    for (const colorScheme of ["light", "dark"]) {
      await page.emulateMedia({ colorScheme });
      await page.evaluate(() => new Promise((resolve) => (scrollTo(0, 0), setTimeout(resolve, 200))));
      await picture(page, `${name}-${size}-${colorScheme}`, { fullPage: true });
      // axe-core would load the style sheets with requests that the content security policy may forbid.
      const { violations } = await page.evaluate(() => axe.run({ preload: false, resultTypes: ["violations"] }));
      for (const { id, nodes } of violations) {
        findings.push(`${size}, ${colorScheme}: ${id} at ${nodes[0].target}: ${nodes[0].failureSummary}`);
      }
    }
    if (await page.evaluate(() => document.documentElement.scrollWidth > innerWidth))
      findings.push(`${size}: too wide`);
  }
  await page.setViewportSize({ width: 1440, height: 900 });
  await page.emulateMedia({ colorScheme: "light" });
  assert.deepEqual(findings, []);
}

module.exports = {
  eventually,
  matchesStatus,
  openPage,
  picture,
  review,
  rows,
  shows,
  sleep,
  startBrowser,
  startCluster,
};

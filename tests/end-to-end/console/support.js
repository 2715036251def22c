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

/** Starts a process. `stop` ends it, and `failed` rejects with the end of its log when it ends. */
function start(program, args, env) {
  const child = spawn(program, args, { stdio: ["ignore", "pipe", "pipe"], env: { ...process.env, ...env } });
  const exited = once(child, "exit");
  let log = "";
  child.stderr.on("data", (data) => (log = (log + data).slice(-4000)));
  const failed = exited.then(() => assert.fail(`${program} ${args.join(" ")} ended:\n${log}`));
  failed.catch(() => {});
  const stop = async (signal = "SIGTERM") => {
    child.kill("SIGCONT");
    child.kill(signal);
    await exited;
  };
  return { process: child, failed, stop };
}

/** Waits for the line of JSON that a process prints when it is ready. */
async function ready(started) {
  const [line] = await Promise.race([once(readline.createInterface(started.process.stdout), "line"), started.failed]);
  return JSON.parse(line);
}

/** Runs the command `fulcrum`, and returns its JSON. */
async function fulcrum(args, env) {
  const options = { maxBuffer: 1 << 26, env: { ...process.env, ...env } };
  // `fulcrum status` prints its result even if its exit code reports a problem of the cluster.
  const { stdout } = await promisify(execFile)(FULCRUM_PROGRAM, ["-o", "json", ...args], options).catch((error) =>
    args[0] === "status" && error.stdout ? error : Promise.reject(error),
  );
  return JSON.parse(stdout);
}

/** Starts `fulcrum lab` or `fulcrum dev` on free ports, and waits until it is ready. */
async function startCluster(command, consoleAddress = "127.0.0.1:0") {
  const flags = ["-o", "json", "--listen", "127.0.0.1:0", "--console-listen", consoleAddress];
  const started = start(FULCRUM_PROGRAM, [command, ...flags]);
  const addresses = await ready(started);
  const cli = (...args) => fulcrum(args, { FULCRUM_ROUTER: addresses.router });
  return { ...started, url: addresses.page ?? addresses.console, cli };
}

function startBrowser() {
  return chromium.launch({
    executablePath: FULCRUM_CHROMIUM,
    args: ["--disable-gpu", "--disable-lcd-text", "--disable-quic"],
  });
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
async function eventually(check, timeoutMs = TIMEOUT_MS) {
  const deadline = Date.now() + timeoutMs;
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

/** Waits until an element is completely in the window. */
function isInView(page, selector) {
  return eventually(async () => {
    const { y, height } = await page.locator(selector).boundingBox();
    assert.ok(y >= 0 && y + height <= page.viewportSize().height, `${selector} is from ${y} to ${y + height}`);
  });
}

/** Waits until the page and `fulcrum status` agree about nodes, primaries, epochs and in-sync sets. */
function matchesStatus(page, cluster) {
  return eventually(async () => {
    const status = await cluster.cli("status");
    const expected = status.groups.flatMap((group) =>
      group.replicas.map(({ node, reachable }) => {
        const serving =
          group.primary === node
            ? `primary epoch ${group.epoch}`
            : group.in_sync.includes(node)
              ? "in sync"
              : "learner";
        return `g${group.id} n${node} ${reachable ? serving : "down"}`;
      }),
    );
    const cells = await page.locator(".cell[data-group]").evaluateAll((all) =>
      all.map((cell) => {
        const text = cell.matches(".learner") ? "learner" : cell.textContent.replace(/^(lag .*|ready)$/, "in sync");
        return `g${cell.dataset.group} n${cell.closest(".row").dataset.node} ${text}`;
      }),
    );
    assert.deepEqual(cells.sort(), expected.sort());
    const nodes = status.nodes.map(({ id, reachable, primaries, replicas }) =>
      reachable ? [`n${id}`, `${primaries}`, `${replicas}`] : [`n${id}`, "?", "?"],
    );
    assert.deepEqual(
      (await rows(page, "#sizes [data-node]")).map((row) => row.slice(0, 3)),
      nodes,
    );
    assert.ok((await page.textContent("footer")).includes(`cluster ${status.cluster_id},`));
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
  fulcrum,
  isInView,
  matchesStatus,
  openPage,
  picture,
  ready,
  review,
  rows,
  shows,
  sleep,
  start,
  startBrowser,
  startCluster,
};

// Plays every scenario of `fulcrum lab` with one click, and measures the trade-off matrix.
//
// Each test starts its own lab, so it also runs alone. Its subtests are the steps of one visit.

const assert = require("node:assert/strict");
const { after, afterEach, before, test } = require("node:test");
const {
  eventually,
  isInView,
  matchesStatus,
  openPage,
  picture,
  review,
  shows,
  sleep,
  startBrowser,
  startCluster,
} = require("./support");

const RUN_TIMEOUT_MS = 180_000;
/** The warnings about latency need 60 requests per keyspace, and the medians of 5 s. No event shows their absence. */
const WARNINGS_DUE_MS = 8000;
let browser, lab, page;

before(async () => (browser = await startBrowser()));
afterEach(() => assert.deepEqual(page.faults.splice(0), []));
after(() => browser?.close());

/** Starts a lab for the test `t`, and opens its page. */
async function openLab(t) {
  lab = await startCluster("lab");
  t.after(() => Promise.all([page?.close(), lab.stop()]));
  page = await openPage(browser, lab.url);
}

/** Lets requests fill the timeline. Only the README's screenshot needs that: set `FULCRUM_FULL_TIMELINE=1` for it. */
async function fillTimeline(ms) {
  if (process.env.FULCRUM_FULL_TIMELINE) await sleep(ms);
}

/** Waits for the end of the scenario, and returns the text of its result. */
async function result(id) {
  const shown = page.locator(`[data-scenario="${id}"] .result`);
  await shown.waitFor({ timeout: RUN_TIMEOUT_MS });
  const text = await shown.textContent();
  assert.equal(await shown.getAttribute("data-verdict"), "shown", text);
  assert.equal(await page.locator(".steps li:not(.done)").count(), 0, "every step has been played");
  return text;
}

test("a visitor plays every scenario, and measures the trade-off", async (t) => {
  const began = Date.now();
  await openLab(t);
  await t.test("one command and one click play the first scenario within 10 s", (t) => playFirstScenario(t, began));
  await t.test("the first scenario shows its split on the ring", checkRing);
  await t.test("Next leads to every other scenario, which shows its effect beside its diagram", playOtherScenarios);
  await t.test("the trade-off picture has a column for every mode, and marks what a mode gives up", measureTradeoff);
  await t.test("the lab is accessible in all sizes and themes", () => review(page, "lab"));
});

async function playFirstScenario(t, began) {
  await page.click("#scenario .play");
  await page.waitForSelector(".steps :is(.current, .done)");
  const playing = Date.now() - began;
  await result(await page.getAttribute("#scenario", "data-scenario"));
  t.diagnostic(`first step after ${playing} ms, result after ${Date.now() - began} ms`);
  assert.ok(playing < 10_000, `${playing} ms`);
}

async function checkRing() {
  await shows(page, "#ring", /real slots.*2\d %.*0 → 2\d\d slots/);
  const shares = async (selector) => (await page.locator(selector).allTextContents()).join().match(/\d+.%/g);
  assert.deepEqual(await shares(".result"), await shares("#ring .total"));
  for (const selector of ["#ring", ".result"]) await isInView(page, selector);
}

/** Checks that each mode has a curve of its own. On a busy machine, a curve can end before it rises. */
async function checkPlot() {
  const modes = await page.locator("#plot .legend li").allTextContents();
  assert.deepEqual(modes, ["sync", "async", "raft", "paxos", "leaderless"]);
  const lines = page.locator("#plot polyline");
  const curves = await lines.evaluateAll((all) => all.map((line) => [...line.points].map(({ y }) => y)));
  const rises = (curve) => curve.at(-1) < curve[0];
  assert.ok(curves.some(rises), JSON.stringify(curves));
  assert.equal(new Set(curves.map(String)).size, modes.length);

  for (const colorScheme of ["dark", "light"]) {
    await page.emulateMedia({ colorScheme });
    await picture(page.locator("#plot"), `eventually-${colorScheme}`);
  }
}

async function playOtherScenarios(t) {
  const ids = await page.locator("[data-play]").evaluateAll((all) => all.map((button) => button.dataset.play));
  assert.equal(ids.length, 24);
  for (const id of ids.slice(1)) {
    await t.test(id, async (t) => {
      const lostBefore = await page.textContent("#fact-lost");
      await page.locator("#scenario").getByRole("button", { name: "Next", exact: true }).click();
      await page.click(`[data-scenario="${id}"] .play`);
      const text = await result(id);
      t.diagnostic(text);
      assert.equal(/loss certificate/.test(text), id === "lose-a-write");
      await page.waitForSelector("#diagram .message");
      const beside = id === "eventually" ? ["#plot"] : [".figure", ".replay"];
      for (const selector of [...beside, ".result"]) await isInView(page, selector);
      if (id === "eventually") await checkPlot();
      await picture(page, `scenario-${id}`);
      assert.equal(await page.inputValue("#filter"), "", "the scenario's filter ends with it");
      // Only a run that has lost writes itself may end with a warning about lost writes.
      await eventually(async () => {
        const warnings = await page.locator('[data-problem="acknowledged-writes-lost"]').count();
        assert.ok(warnings === 0 || (await page.textContent("#fact-lost")) !== lostBefore);
      });
      await shows(page, "#costs", /differ only by their mode/);
      await matchesStatus(page, lab);
    });
  }
}

async function measureTradeoff() {
  await page.click("#measure");
  await page.locator("#measure", { hasText: "Measure again" }).waitFor({ timeout: RUN_TIMEOUT_MS });
  const modes = new Set((await lab.cli("status")).groups.map((group) => group.mode));
  assert.deepEqual(new Set(await page.locator(".picture .mode").allTextContents()), modes);
  assert.equal(await page.locator(".picture .latency").count(), 2 * (5 + 18 + 4));
  const costs = page.locator(".picture tr", { hasText: "transactions" }).locator(".cost");
  assert.deepEqual(await costs.allTextContents(), ["no", "no"]);
  await picture(page.locator("#tradeoff"), "tradeoff");
}

test("a visitor loses a write, and looks back", async (t) => {
  await openLab(t);
  await fillTimeline(20_000);
  await page.click('[data-play="lose-a-write"]');
  await result("lose-a-write");
  await t.test("the page lists the writes that fulcrum failover report calls lost", checkLostWrites);
  await t.test("a step of the scenario moves the page to its moment", visitSteps);
});

async function checkLostWrites() {
  await eventually(async () => {
    const { certificates } = await lab.cli("failover", "report");
    const lost = certificates.reduce((sum, certificate) => sum + certificate.acknowledged_lost, 0);
    assert.ok(lost > 0);
    assert.equal(await page.textContent("#fact-lost"), lost.toLocaleString("en-US"));
  });
  await page.waitForSelector(".certificate .entries li:not(.never)");
  await shows(page, '[data-lane="feed"] .loss', /paused \d\.\d s, [1-9]\d* writes? lost/);
  await shows(page, '[data-lane="orders"]', /paused \d\.\d s, no write lost/);
  assert.equal(await page.locator('[data-lane="orders"] .loss').count(), 0, "only a loss is red");
  await fillTimeline(8000);
  await page.evaluate(() => scrollTo(0, 0));
  await picture(page, "lab");
}

async function visitSteps() {
  await page.emulateMedia({ colorScheme: "dark" });
  const moments = [];
  for (const step of await page.locator(".steps .link").all()) {
    await step.click();
    await shows(page, "#live", /ago/);
    const down = await page.locator(".node.down").count();
    if (down && !moments.includes(down)) await picture(page, "lab-dark");
    moments.push(down);
  }
  assert.ok(moments.includes(1), "one moment shows the killed node");
  await page.click("#back-to-live");
  await eventually(async () => assert.equal(await page.locator(".node.down").count(), 0));
}

test("three regions raise no warning, and a scenario restores a changed mode", async (t) => {
  await openLab(t);
  await page.getByRole("button", { name: "three regions" }).click();
  await sleep(WARNINGS_DUE_MS);
  await eventually(async () => assert.deepEqual(await page.locator("[data-problem]").allTextContents(), []));

  await lab.cli("keyspace", "alter", "orders", "--mode", "raft");
  await page.click('[data-play="slow-replica"]');
  await result("slow-replica");
});

// The controls of `fulcrum lab`, their protection, the time slider and the keyspace filter.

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

const NEEDS_IDLE = { skip: process.env.FULCRUM_SHARED_MACHINE === "true" };
const SCENARIO_TIMEOUT_MS = 180_000;
let browser, lab, page;

before(async () => {
  [browser, lab] = await Promise.all([startBrowser(), startCluster("lab")]);
  page = await openPage(browser, lab.url);
  await healthy();
});
afterEach(() => assert.deepEqual(page.faults.splice(0), []));
after(() => Promise.all([browser?.close(), lab?.stop()]));

const button = (name) => page.getByRole("button", { name, exact: true });
const healthy = () => shows(page, "#headline", /^All \d+ groups accept writes$/);

test("the page equals fulcrum status, and hides the key from its address", async () => {
  await matchesStatus(page, lab);
  assert.match(await page.textContent(".armed"), /^Lab: /);
  assert.equal(new URL(page.url()).hash, "");
});

test("the first screen shows the nodes, the requests, and how to kill a node or cut a link", NEEDS_IDLE, async () => {
  await page.setViewportSize({ width: 1280, height: 720 });
  for (const selector of ['[data-node="5"] .kill', "#timeline .chart", ".links"]) await isInView(page, selector);
  await picture(page, "first-screen");
  await page.setViewportSize({ width: 1440, height: 900 });
});

test("the table of costs compares modes whose primaries are in the same zone", async () => {
  await shows(page, "#costs", /(primaries in b\d.*){4}differ only by their mode/);
});

test("the first screen and the costs show the measured staleness", async () => {
  await shows(page, "#fact-visibility", /^[\d.]+ ms$/);
  await shows(page, "#fact-stale", /^≤?[\d.]+ %$/);
  await shows(page, "#costs", /visible in c: [\d.]+ ms.*stale: ≤?[\d.]+ %/);
});

test("the advice marks the present choice, and has the command for a faster one", NEEDS_IDLE, async () => {
  await page.fill("#advice input", "50");
  await eventually(async () => {
    await button("Advise").click();
    await page.waitForSelector("#advice .verdict");
    assert.deepEqual(await page.locator("#advice .mode.present").allTextContents(), ["sync present"]);
    assert.ok(await page.locator("#advice .command").count(), "a busy machine gets no recommendation");
  }, 120_000);
  await shows(page, "#advice .command", /^fulcrum keyspace alter orders .*--primary-zone a/);
  await shows(page, "#advice .verdict", /50\sms/);
  await picture(page.locator("#advice"), "advice");

  await page.click('#advice .segments [aria-pressed="false"]');
  assert.equal(await page.locator("#advice .present").count(), 0);
  await page.selectOption("#advice-keyspace", "feed");
  assert.equal(await page.locator("#advice table").count(), 0, "the advice was for another keyspace");
  await page.evaluate(() => scrollTo(0, 0));
});

test("an open page keeps the browser's main thread under 5 % busy", NEEDS_IDLE, async (t) => {
  const session = await page.context().newCDPSession(page);
  await session.send("Performance.enable", { timeDomain: "threadTicks" });
  const busy = async () =>
    (await session.send("Performance.getMetrics")).metrics.find(({ name }) => name === "TaskDuration").value;
  await sleep(5000);
  const before = await busy();
  await sleep(10_000);
  const share = ((await busy()) - before) / 10;
  t.diagnostic(`${(share * 100).toFixed(1)} %`);
  assert.ok(share < 0.05, `${share}`);
});

test("a killed node appears within 1.5 s, with its problem and a runbook", NEEDS_IDLE, async (t) => {
  // The time is measured in the page, so that it excludes the delays of the test driver.
  const took = await button("Kill n2").evaluate(async (kill) => {
    const began = performance.now();
    kill.click();
    while (!document.querySelector('[data-node="2"] .node.down') && performance.now() - began < 30_000) {
      await new Promise((resolve) => setTimeout(resolve, 10));
    }
    return Math.round(performance.now() - began);
  });
  t.diagnostic(`${took} ms`);
  await shows(page, "#problems", /n2 does not answer/);
  await shows(page, "#failovers li", /from n2 to n\d.*epoch \d.*detect/);
  await shows(page, ".fault-text", /n2 killed/);
  await shows(page, "#costs", /do not compare the modes/);
  await matchesStatus(page, lab);
  const runbook = await page
    .locator("#problems a")
    .first()
    .evaluate((link) => link.href);
  assert.match(await (await fetch(runbook)).text(), /^# /);
  assert.ok(took < 1500, `${took} ms`);
});

test("the slider moves the whole page back, and disables the controls", NEEDS_IDLE, async () => {
  // The outage must be longer than one step of the slider, which is a tenth of the chart.
  await sleep(6000);
  await button("Restart n2").click();
  await healthy();
  await page.focus("#moment");
  await eventually(async () => {
    await page.keyboard.press("PageDown");
    assert.match(await page.textContent("#problems"), /n2 does not answer/);
  });
  assert.equal(await page.locator('[data-node="2"] .node.down').count(), 1);
  assert.ok(await button("Kill n3").isDisabled());
  await shows(page, "#live", /\d+ s ago/);
  await review(page, "past");
  await page.keyboard.press("End");
  await shows(page, "#live", /^Live$/);
  await healthy();
});

test("the filter applies to the whole page", async () => {
  await page.selectOption("#filter", "ledger");
  await shows(page, "#headline", /^All groups of ledger accept writes$/);
  assert.doesNotMatch(
    await page.locator("#replicas, #timeline, #costs, #failovers, #sizes, #keys").allTextContents().then(String),
    /orders|feed|stock|carts/,
  );
  assert.equal(await page.locator(".cell.primary").count(), 3);
  await page.selectOption("#filter", "");
});

test("links, clocks, metadata store and workload work by keyboard, and keep the focus", NEEDS_IDLE, async () => {
  await button("Cut the link n1 n3").focus();
  for (const text of [/^cut$/, /^$/]) {
    await page.keyboard.press("Enter");
    await shows(page, ":focus small", text);
  }
  await page.selectOption("#link-effect", "40");
  await page.selectOption("#link-direction", "back");
  await button("Slow the link n1 n3").press("Enter");
  await shows(page, ":focus small", /^←.40 ms$/);
  await page.selectOption("#link-effect", "0");
  await page.selectOption("#link-direction", "both");
  await button("Set the clock of n4 1 h ahead").press("Space");
  await shows(page, '[data-node="4"] .zone', /^\+1 h$/);
  await page.getByRole("switch", { name: "Metadata store answers" }).press("Space");
  await shows(page, "#problems", /metadata store/);
  await button("Heal everything").press("Enter");
  await eventually(async () =>
    assert.equal(await page.locator('.links :is(.cut, .slow), [data-problem^="metadata"]').count(), 0),
  );
  await button("off").press("Enter");
  await shows(page, "#fact-rate", /^0$/);
  await button("4 clients").press("Enter");
  await shows(page, "#fact-rate", /^[1-9]\d\d/);
  await button("Next group").press("Enter");
  await shows(page, "#detail", /^Group g2 of orders/);
});

test("the controls change the distance between the zones, and take a zone away", async () => {
  await button("three regions").click();
  await shows(page, "#round-trips", /a-b 30.ms, a-c 80.ms and b-c 60.ms/);
  await button("one room").click();
  await shows(page, "#round-trips", /no delay/);
  const zone = page.getByRole("switch", { name: /^Zone c is up/ });
  await zone.click();
  await shows(page, '[data-node="3"] .zone', /^zone lost$/);
  await shows(page, "#problems", /n3 does not answer/);
  await zone.click();
  await healthy();
});

test("the page stays usable while 3 of 5 nodes are paused or killed", async () => {
  for (const name of ["Pause n3", "Kill n4", "Kill n5"]) await button(name).click();
  await eventually(async () => assert.equal(await page.locator(".node.down").count(), 3));
  await shows(page, "#headline", /not accept writes/);
  await shows(page, "#live", /^Live$/);
  await page.evaluate(() => scrollTo(0, 0));
  await picture(page, "lab-outage");
  await button("Heal everything").click();
  await healthy();
});

test("a node that is cut off shows its cut from the metadata store, and each cut can be undone", async () => {
  const cuts = () => page.locator(".links .cut").count();
  await button("Cut n4 off").click();
  await shows(page, '[data-node="4"] .zone', /^cut off$/);
  await button("Heal the link n4 etcd cut").waitFor();
  await button("Reconnect n4").click();
  await eventually(async () => assert.equal(await cuts(), 0));

  await button("Cut n4 off").click();
  for (const pair of ["n1 n4", "n2 n4", "n3 n4", "n4 n5"]) await button(`Heal the link ${pair} cut`).click();
  await shows(page, '[data-node="4"] .zone', /^no etcd$/);
  await button("Heal the link n4 etcd cut").click();
  await shows(page, '[data-node="4"] .zone', /^zone a$/);
  assert.equal(await cuts(), 0);
  await healthy();
});

test("a write shows its receipt, and the command line reads the value", async () => {
  await page.selectOption("#keys-keyspace", "orders");
  await page.fill("#write [name=key]", '("order", "ü")');
  await page.fill("#write [name=value]", "refunded");
  await button("Write").click();
  await shows(page, "#receipt", /refunded.*on disk atn\d.* and n\d/);
  assert.match(JSON.stringify(await lab.cli("get", "orders", '("order", "ü")')), /refunded/);
});

test("a leaderless keyspace has ready replicas, no problem, and siblings in the key browser", async () => {
  await page.selectOption("#filter", "carts");
  await shows(page, "#headline", /^All groups of carts accept writes$/);
  await eventually(async () => assert.equal(await page.locator(".cell.backup", { hasText: "ready" }).count(), 9));
  assert.doesNotMatch(await page.textContent("#problems"), /no primary/);
  const put = (...value) => lab.cli("put", "carts", "cart", ...value, "--blind", "--write-quorum", "3");
  await put("milk");
  await put("eggs", "--ttl", "1h");
  await page.fill("#search [name=prefix]", "cart");
  await button("List").click();
  await shows(page, "#key-list", /cart2 siblings/);
  await shows(page, "#receipt", /(milkeggs|eggsmilk).*2 concurrent values/);
  await shows(page, "#receipt .about", /^size4 B of text; 4 B of textexpires(never; .* UTC|.* UTC; never)$/);
  await page.selectOption("#filter", "");
});

test("after a scenario, the page shows a loss in another keyspace, and dismisses it", NEEDS_IDLE, async () => {
  await page.click('[data-play="siblings"]');
  await page.locator('[data-scenario="siblings"] .result').waitFor({ timeout: SCENARIO_TIMEOUT_MS });
  await shows(page, "#replicas", /feed/);

  // The workload writes to feed until the isolated primary's lease ends. A busy machine can send no write in that time.
  const feed = async () => (await lab.cli("status")).groups.filter(({ keyspace }) => keyspace === "feed");
  const certificates = async () => (await lab.cli("failover", "report")).certificates;
  const openLosses = async () => (await certificates()).filter((loss) => loss.acknowledged_lost && !loss.closed);
  for (let attempts = 1; !(await openLosses()).length; attempts++) {
    assert.ok(attempts <= 5, "feed loses no write");
    await shows(page, "#costs", /differ only by their mode/);
    const [{ primary }] = await feed();
    await button(`Cut n${primary} off`).click();
    await eventually(async () => assert.ok((await feed()).every((group) => group.ready && group.primary !== primary)));
    await button("Heal everything").click();
    await eventually(async () => assert.ok((await certificates()).every((loss) => loss.extent_known)));
  }
  await shows(page, "#problems", /feed lost \d+ acknowledged write/);
  await shows(page, "#fact-lost", /^[1-9]/);
  await shows(page, "#losses", /^feed lost [1-9]\d* write.*before any backup had the data: n\d cut off\.$/);
  await page.evaluate(() => scrollTo(0, 0));
  await picture(page, "lost-writes");

  await page.getByRole("link", { name: "Show keys" }).click();
  await shows(page, "#certificates .entries li:not(.never)", /^item/);
  await isInView(page, "#certificates h2");
  await page.locator("#losses").getByRole("button", { name: "Dismiss" }).click();
  await page.locator("#losses").waitFor({ state: "hidden" });
  assert.deepEqual(await openLosses(), []);
  assert.doesNotMatch(await page.textContent("#problems"), /feed lost/);
});

test("a step's link shows no other moment in a tab that lacks the step's own", NEEDS_IDLE, async () => {
  const later = await openPage(browser, lab.url);
  await later.waitForSelector("#diagram .message");
  await later.locator(".steps .link").first().click();
  const step = await later.locator(".steps li > div").first().textContent();
  await shows(later, "#diagram .pill.title", new RegExp(`^${step.slice(0, 12)}`));
  assert.equal(await later.textContent("#live"), "Live");
  await shows(later, "#scenario", /This tab has no data from the time of some steps/);
  assert.deepEqual(later.faults, []);
  await later.close();
});

test("a tab without the key does not deny the recording", NEEDS_IDLE, async () => {
  const stranger = await openPage(browser, new URL(lab.url).origin);
  await shows(stranger, "#diagram .none", /^The messages need the key/);
  await stranger.goto(`${stranger.url()}#key=0123`);
  await shows(stranger, "#diagram", /cannot load the messages.*the key is wrong/);
  await stranger.close();
});

test("at 1,280 px, a step's link shows its messages in the window, also after a recording", NEEDS_IDLE, async (t) => {
  await page.setViewportSize({ width: 1280, height: 800 });
  t.after(() => page.setViewportSize({ width: 1440, height: 900 }));
  await page.click("#record");
  await button("Stop recording").click();
  await shows(page, "#record", /^Record/);

  await page.locator(".steps .link").nth(1).click();
  await shows(page, "#diagram .pill.title", /^Cut one replica off/);
  await isInView(page, "#diagram .pill.title >> nth=0");
  await shows(page, "#live", /ago$/);
  assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), 1280);
  assert.ok(await page.locator("nav").evaluate((links) => links.scrollWidth === links.clientWidth));
  await picture(page, "step-after-recording");
  await button("Show my recording").click();
  assert.equal(await page.locator("#diagram .pill.title").count(), 0);
  await button("Back to live").click();

  const other = await openPage(browser, lab.url);
  t.after(() => other.close());
  await other.locator(".steps .link").first().click();
  await shows(other, ".notices", /does not have the messages of this step/);
});

test("the state before a kill has the live primary, and its log of that moment", async () => {
  const stateBefore = (events) =>
    page.evaluate(async (all) => {
      const modules = await Promise.all(["lab/steps", "lab/drawing", "dom"].map((name) => import(`./${name}.js`)));
      const { stepsOf, layOut, drawing, draw } = Object.assign({}, ...modules);
      const figure = document.createElement("div");
      const layout = layOut(stepsOf(all, [1], { replication: true }), 900);
      draw(figure, drawing(layout, { first: 0, current: 0, height: 400 }));
      return [...figure.querySelectorAll(".before :is(.role, title)")].map((text) => text.textContent);
    }, events);
  const primary = { type: "replica", at: "n1", group: 1, role: "primary", epoch: 1, epoch_starts: [[1, 1]] };
  const withLog = (last) => ({ ...primary, at_us: last, last, commit: last });
  const kill = { type: "faults", at_us: 30, labels: ["n1 killed"], killed: [1], paused: [], in_lost_zone: [] };

  const texts = await stateBefore([withLog(10), withLog(20), kill]);
  assert.deepEqual([texts[0], texts.at(-1)], ["primary, epoch 1", "entry 20 of epoch 1, committed"]);
  const earlierPause = { ...kill, at_us: 0, labels: ["n1 paused"], killed: [], paused: [1] };
  assert.equal((await stateBefore([earlierPause, withLog(10)]))[0], "paused");
});

test("the plot explains a curve that falls", async () => {
  const textOf = (counts) =>
    page.evaluate(async (all) => {
      const points = all.map((current, index) => ({ after_ms: 5 * index, reads: 3, current }));
      const run = { steps: [{ curves: [{ mode: "sync", points }] }] };
      return JSON.stringify((await import("./lab/plot.js")).plot(run, 900));
    }, counts);
  assert.match(await textOf([1, 3, 2]), /machine was busy/);
  assert.doesNotMatch(await textOf([1, 3, 3]), /machine was busy/);
});

test("a control needs the key and the page's own origin", async () => {
  const { origin, hash } = new URL(lab.url);
  const key = hash.slice("#key=".length);
  const send = async (path, headers) =>
    (await fetch(`${origin}/lab/${path}`, { method: "POST", headers, body: '{"do":"kill"}' })).status;
  assert.equal(await send("nodes/1", { origin: "http://example.com", "x-lab-key": key }), 403);
  assert.equal(await send("nodes/1", { "x-lab-key": key }), 403);
  assert.equal(await send("nodes/1", { origin, "x-lab-key": "0".repeat(key.length) }), 403);
  assert.equal(await send("nodes/1", { origin }), 403);
  assert.equal(await send("heal", { origin, "x-lab-key": key }), 200);
  assert.ok((await lab.cli("status")).nodes.every((node) => node.reachable));
});

test("a tab without the right key says so, and its controls do nothing", NEEDS_IDLE, async () => {
  const { origin } = new URL(lab.url);
  const stranger = await openPage(browser, origin);
  await shows(stranger, "main > .notice:visible", /need the key/);
  assert.ok(await stranger.getByRole("button", { name: "Kill n1" }).isDisabled());
  await stranger.goto(`${origin}/#key=0123`);
  await stranger.getByRole("button", { name: "Kill n1" }).click();
  await shows(stranger, ".notices", /key/);
  await stranger.close();
  assert.ok((await lab.cli("status")).nodes.every((node) => node.reachable));
});

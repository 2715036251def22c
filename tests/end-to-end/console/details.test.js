// What the page of `fulcrum dev` says about keys, rare calls and changed keyspaces, and how it behaves in a browser.

const assert = require("node:assert/strict");
const fs = require("node:fs/promises");
const path = require("node:path");
const { after, afterEach, before, test } = require("node:test");
const {
  eventually,
  isInView,
  openPage,
  picture,
  review,
  shows,
  sleep,
  startBrowser,
  startCluster,
} = require("./support");

const RUNBOOKS = path.join(__dirname, "../../../docs/runbooks");
const NEEDS_TIME = { skip: process.env.FULCRUM_SHARED_MACHINE === "true" };
let browser, dev, page, stopRareCalls;

before(async () => {
  [browser, dev] = await Promise.all([startBrowser(), startCluster("dev")]);
  for (const name of ["shop", "rare"]) await dev.cli("keyspace", "create", name, "--groups", "1");
  await dev.cli("put", "shop", "order/1", "paid");

  // The calls begin before the page opens, so that its means have no idle time.
  const calls = [];
  const timer = setInterval(() => calls.push(dev.cli("put", "rare", "key", "value")), 1000 / 0.3).unref();
  stopRareCalls = () => (clearInterval(timer), Promise.all(calls));
  page = await openPage(browser, dev.url);
  await page.setViewportSize({ width: 1280, height: 800 });
});
afterEach(() => assert.deepEqual(page.faults.splice(0), []));
after(() => Promise.all([browser?.close(), dev?.stop()]));

async function listKeys(prefix, level = "linearizable") {
  await page.selectOption("#keys-level", level);
  await page.fill("#search input", prefix);
  await page.keyboard.press("Enter");
}

/** Writes a key, and waits until the page has read it. */
async function putAndShow(key, ...value) {
  await dev.cli("put", "shop", key, ...value);
  await listKeys(key);
  await shows(page, "#receipt", new RegExp(`^${key}.*level asked`, "s"));
}

test("0.3 calls per second do not look like none, and the visibility delay names its percentile", async (t) => {
  t.after(stopRareCalls);
  await shows(page, "#costs", /\D0\.3\/s/);
  await shows(page, "#fact-rate", /^0\.3$/);
  await shows(page, '[data-lane="rare"]', /sync, 0\.3\/s/);
  await shows(page, "#costs .measured", /^99 % visible/);
  await shows(page, ".facts", /visibility delay, p99/);
});

test("the page's own reads are no traffic", async () => {
  await page.selectOption("#filter", "shop");
  for (let round = 0; round < 6; round++) {
    await listKeys("order/", "eventual");
    await shows(page, "#receipt", /paid.*level askedeventual/);
    await sleep(500);
  }
  await shows(page, "#fact-rate", /^0$/);
  assert.ok(await page.isHidden("#costs"));
});

test("a key shows its version and its expiry", async () => {
  await putAndShow("lasting", "1");
  await shows(page, "#receipt", /expiresnever/);
  await putAndShow("session", "1", "--ttl", "1h");
  const { version } = await dev.cli("get", "shop", "session");
  const [, shownVersion, expiry] = /version(\d+)expires(.*? UTC)/.exec(await page.textContent("#receipt")) ?? [];
  assert.equal(Number(shownVersion), version);
  assert.ok(Math.abs(Date.parse(expiry) - Date.now() - 3_600_000) < 120_000, expiry);
});

test("a value shows its size and its exact white space", async () => {
  await putAndShow("spaces", " a  b\tc\u00a0d\ne ");
  assert.equal(await page.innerText("#receipt .value"), " a  b\\tc\\u{a0}d\\ne ");
  const marked = await page.locator("#receipt .value mark").allTextContents();
  assert.deepEqual(marked, [" ", "  ", "\\t", "\\u{a0}", "\\n", " "]);
  await shows(page, "#receipt", /size13 B of text/);
  await picture(page.locator("#keys"), "white-space");
});

test("bytes and the text of their escapes look different", async () => {
  const looks = [];
  for (const [key, value, kind] of [
    ["same/bytes", ["c328", "--hex"], /size2 B of binary data/],
    ["same/text", ["\\xc3\\x28"], /size8 B of text/],
  ]) {
    await putAndShow(key, ...value);
    assert.equal(await page.textContent("#receipt .value"), "\\xc3\\x28");
    looks.push(await page.locator("#receipt .value").screenshot());
    await shows(page, "#receipt", kind);
  }
  assert.notDeepEqual(looks[0], looks[1]);
});

test("long keys that differ only in the middle are shown whole", async () => {
  const keys = ["1", "2"].map((digit) => `long/${"x".repeat(100)}${digit}${"y".repeat(100)}`);
  for (const key of keys) await dev.cli("put", "shop", key, "value");
  await listKeys("long/");
  await eventually(async () => assert.deepEqual(await page.locator("#key-list code").allTextContents(), keys));
  const isCut = (all) => all.some((key) => key.scrollWidth > key.clientWidth);
  assert.ok(!(await page.locator("#key-list code").evaluateAll(isCut)));
  await picture(page.locator("#keys"), "long-keys");
});

test("the prefix order hints at tuple keys, although it also matches text keys", async () => {
  await dev.cli("put", "shop", '("order", 7)', "tea");
  await listKeys("order");
  await shows(page, "#keys", /\("order", …\).*order\/1/);
  await picture(page.locator("#keys"), "tuple-hint");
  await page.getByRole("button", { name: 'List ("order")' }).click();
  await shows(page, "#receipt", /^\("order", 7\)tea/);
});

test("a list shows its age, and another level replaces its error", async () => {
  await page.route(/api\/keys/, (route) => route.abort(), { times: 1 });
  await page.getByRole("button", { name: "List", exact: true }).click();
  await shows(page, "#keys", /does not answer.*Failed (just now|\d+ s ago)/);
  await page.selectOption("#keys-level", "eventual");
  await shows(page, "#keys", /tea.*Listed (just now|\d+ s ago)/);
});

test("at 390 px, keyspaces are sorted by name, the longest name fits, and a link leads to the keys", async (t) => {
  const longest = "m".repeat(63);
  await dev.cli("keyspace", "create", longest, "--groups", "3");
  await dev.cli("put", longest, "key", "value");
  await page.setViewportSize({ width: 390, height: 844 });
  t.after(() => page.setViewportSize({ width: 1280, height: 800 }));
  for (const filter of ["", longest]) {
    await page.selectOption("#filter", filter);
    await shows(page, "#costs tbody", new RegExp(longest));
    await picture(page, `longest-name${filter && "-alone"}`, { fullPage: true });
    await eventually(async () => {
      for (const selector of [`[data-lane="${longest}"] text`, "#replicas .set"]) {
        const { x, width } = await page.locator(selector).first().boundingBox();
        assert.ok(x + width < 376, `${selector} leaves its card`);
      }
      assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), 390);
    });
  }
  assert.deepEqual(await page.locator("#filter option").allTextContents(), ["All keyspaces", longest, "rare", "shop"]);
  await page.getByRole("link", { name: "Keys" }).click();
  await isInView(page, "#keys h2");
});

test("a reload keeps the filter", async () => {
  await page.selectOption("#filter", "shop");
  await page.reload();
  await shows(page, "#headline", /^All groups of shop accept writes$/);
  assert.equal(await page.inputValue("#filter"), "shop");
});

test("seven tabs all stay live, and their requests are answered", async (t) => {
  const tabs = [page];
  t.after(() => Promise.all(tabs.slice(1).map((tab) => tab.close())));
  while (tabs.length < 7) {
    const tab = await page.context().newPage();
    tabs.push(tab);
    await tab.goto(dev.url);
    await shows(tab, "#receipt", /level asked/);
  }
  await dev.cli("keyspace", "create", "later", "--groups", "1");
  for (const tab of tabs) await shows(tab, "#filter", /later/);
});

test("a runbook opens as a page, and its links lead to sections of other runbooks", async () => {
  await page.goto(`${dev.url}runbooks/process-down`);
  await shows(page, "h1", /^FulcrumProcessDown/);
  await page.getByRole("link", { name: "replace the machines" }).click();
  await shows(page, "h2#replace-lost-machines", /^Replace lost machines$/);
  await page.goto(`${dev.url}runbooks/disk-almost-full.md`);
  await shows(page, "th", /^the other replicas of a group$/);
  await review(page, "runbook");
});

test("the page draws all Markdown of the runbooks", NEEDS_TIME, async () => {
  for (const name of (await fs.readdir(RUNBOOKS)).filter((file) => file !== "README.md")) {
    await page.goto(`${dev.url}runbooks/${name}`);
    await page.waitForSelector("h1");
    const prose = await page.locator("main").evaluate((main) => {
      for (const code of main.querySelectorAll("code")) code.replaceWith("code");
      return main.textContent;
    });
    assert.doesNotMatch(prose, /[`*|]|\]\(|^\s*(#+|-|\d+\.) /m, name);
  }
});

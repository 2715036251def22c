// 50 keyspaces with 500 groups lose a node. The cluster needs a machine without other load.

const assert = require("node:assert/strict");
const { after, afterEach, before, test } = require("node:test");
const { startProcesses, stopProcesses } = require("./processes");
const { eventually, openPage, picture, shows, startBrowser } = require("./support");

const LONG_NAME = "customer_notifications_eu";
const NAMES = [LONG_NAME, ...Array.from({ length: 49 }, (_, index) => `tenant${index}`)];
/** Slow timers, so that the load of so many groups causes no further failovers. */
const OPTIONS = ["--groups", 10, "--heartbeat", "1s", "--lease", "5s", "--grace", "6500ms"];
const SETTLE_MS = 120_000;
let browser, cluster, page;
/** The groups that the killed node has led. */
let orphans;

/** Waits until all groups have a primary for which `isWanted` is true, and returns them. */
function groupsWithPrimaries(isWanted) {
  return eventually(async () => {
    const { groups } = await cluster.cli("status");
    assert.equal(groups.filter(({ ready, primary }) => ready && isWanted(primary)).length, 500);
    return groups;
  }, SETTLE_MS);
}

before(async () => {
  [browser, cluster] = await Promise.all([startBrowser(), startProcesses()]);
  for (const name of NAMES) await cluster.cli("keyspace", "create", name, ...OPTIONS);
  orphans = (await groupsWithPrimaries(Boolean)).filter(({ primary }) => primary === 1);
  await cluster.nodes[0].stop("SIGKILL");
  await groupsWithPrimaries((primary) => primary !== 1);

  page = await openPage(browser, cluster.url, cluster.withToken);
  await page.setViewportSize({ width: 1280, height: 800 });
  await shows(page, "#headline", /^All 500 groups accept writes/);
});
afterEach(() => assert.deepEqual(page.faults.splice(0), []));
after(() => Promise.all([browser?.close(), stopProcesses()]));

/** The texts of the elements that end to the right of the card "replicas". */
function beyondCard(selector) {
  return page.locator("#replicas").evaluate((card, parts) => {
    const isBeyond = (part) => part.getBoundingClientRect().right > card.getBoundingClientRect().right;
    return [...card.querySelectorAll(parts)].filter(isBeyond).map((part) => part.textContent);
  }, selector);
}

test("the matrix says which groups it omits", () =>
  shows(page, "#replicas", /The matrix shows 200 of 500 groups: the first of 500 with a problem/));

test("at 1,280 px, the matrix stays in its card", async () => {
  await picture(page, "500-groups", { fullPage: true });
  assert.equal(await page.locator(".cell.primary").count(), 200);
  assert.deepEqual(await beyondCard(".set, .cell"), []);
});

test("at 390 px, a long name leaves the health of every keyspace on the screen", async (t) => {
  await page.setViewportSize({ width: 390, height: 844 });
  t.after(() => page.setViewportSize({ width: 1280, height: 800 }));
  await shows(page, ".counts", new RegExp(`${LONG_NAME} sync mode10 groups, 10 with a problem`));
  await eventually(async () => assert.deepEqual(await beyondCard(".counts > *, .cell"), []));
  assert.ok(await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth));
  await picture(page, "500-groups-phone", { fullPage: true });
});

test("the filter shows the failovers of each keyspace", async () => {
  assert.ok(orphans.length > 2 * 64, `only ${orphans.length} failovers`);
  for (const [name, groups] of Map.groupBy(orphans, ({ keyspace }) => keyspace)) {
    await page.selectOption("#filter", name);
    const more = page.locator('#failovers .more[aria-expanded="false"]');
    if (await more.count()) await more.click();
    const shown = await page.locator("#failovers li").count();
    assert.ok(shown >= groups.length, `${name} shows ${shown} of ${groups.length} failovers`);
  }
});

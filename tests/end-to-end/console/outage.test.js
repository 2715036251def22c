// One outage of all shard-nodes: the page must not show what it does not know as a number.

const assert = require("node:assert/strict");
const { after, afterEach, before, test } = require("node:test");
const { startProcesses, stopProcesses } = require("./processes");
const { eventually, openPage, picture, rows, shows, sleep, startBrowser } = require("./support");

const OUTAGE_S = process.env.FULCRUM_SHARED_MACHINE === "true" ? 8 : 25;
let browser, cluster, page;
/** When the page had noticed the outage. */
let noticedAt;

before(async () => {
  [browser, cluster] = await Promise.all([startBrowser(), startProcesses()]);
  await cluster.cli("keyspace", "create", "orders", "--groups", 1, "--replication-factor", 2);
  await cluster.cli("put", "orders", "order/1", "paid");
  page = await openPage(browser, cluster.url, cluster.withToken);
  await page.setViewportSize({ width: 1280, height: 800 });
  await shows(page, '[data-keyspace="orders"] td:nth-of-type(2)', /^1$/);

  await Promise.all(cluster.nodes.map((node) => node.stop("SIGKILL")));
  await eventually(async () => assert.equal(await page.locator(".node.down").count(), 3));
  noticedAt = Date.now();
});
afterEach(() => assert.deepEqual(page.faults.splice(0), []));
after(() => Promise.all([browser?.close(), stopProcesses()]));

/** The seconds in the text of an element. */
const seconds = async (selector, pattern) => Number(pattern.exec(await page.textContent(selector))?.[1]);

test("the size of a keyspace without a replica and the replicas of a dead node are unknown", async () => {
  assert.deepEqual(await rows(page, "[data-keyspace]"), [["orders sync mode", "1", "?", "?"]]);
  assert.deepEqual(await rows(page, '#sizes [data-node="1"]'), [["n1", "?", "?", "?"]]);
});

test("a group without a replica has no known epoch", async () => {
  assert.match(await page.textContent("#detail"), /No replica answers/);
  assert.doesNotMatch(await page.textContent("#detail"), /epoch is 0|0 log entries/);
});

test("after a reload, a pause keeps its length, and the chart calls its part a lower limit", async () => {
  await sleep(noticedAt + OUTAGE_S * 1000 - Date.now());
  await page.reload();
  await shows(page, ".facts", /longest write pause, at least≥/);
  assert.ok((await seconds("#fact-pause", /([\d.]+) s/)) >= OUTAGE_S - 2, await page.textContent("#fact-pause"));
  await shows(page, ".pause-text", /paused ≥[\d.]+ s/);
  await picture(page, "all-nodes-dead", { fullPage: true });
});

test("the failover after a restart of all replicas has the length of the outage", async () => {
  [1, 2, 3].forEach(cluster.startNode);
  await shows(page, "#failovers", /became the primary/);
  const pause = await seconds("#failovers .line", /at least ([\d.]+) s$/);
  assert.ok(pause >= OUTAGE_S, await page.textContent("#failovers"));
  await shows(page, '[data-keyspace="orders"] td:nth-of-type(2)', /^1$/);
  await picture(page, "after-restart", { fullPage: true });
});

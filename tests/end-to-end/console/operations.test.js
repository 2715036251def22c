// The read-only page of `fulcrum dev`: hostile data, large clusters, and a lost router.

const assert = require("node:assert/strict");
const http = require("node:http");
const { after, afterEach, before, test } = require("node:test");
const {
  eventually,
  matchesStatus,
  openPage,
  picture,
  review,
  rows,
  shows,
  startBrowser,
  startCluster,
} = require("./support");

const HOSTILE = ['<img src=x onerror="alert(1)">', "</code><script>alert(2)</script>", "javascript:alert(3)//&amp;"];
let browser, dev, page;

before(async () => {
  [browser, dev] = await Promise.all([startBrowser(), startCluster("dev")]);
  page = await openPage(browser, dev.url);
});
afterEach(() => assert.deepEqual(page.faults.splice(0), []));
after(() => Promise.all([browser?.close(), dev?.stop()]));

const createKeyspace = (name, groups) => dev.cli("keyspace", "create", name, "--groups", String(groups));

async function listKeys(prefix) {
  await page.fill("#search input", prefix);
  await page.keyboard.press("Enter");
}

test("an empty cluster says what to do next", async () => {
  await shows(page, "#replicas", /fulcrum keyspace create/);
  await picture(page, "empty");
});

test("the page equals fulcrum status, and pages through the keys", async () => {
  await createKeyspace("orders", 4);
  for (let index = 10; index < 22; index++) await dev.cli("put", "orders", `order/${index}`, `paid ${index}`);
  await matchesStatus(page, dev);
  await eventually(async () => {
    const [{ groups, data }] = (await dev.cli("status")).keyspaces;
    assert.equal(data.keys, 12);
    assert.deepEqual(await rows(page, "[data-keyspace]"), [["orders sync mode", `${groups}`, "12", `${data.bytes} B`]]);
  });
  await listKeys("order/");
  await shows(page, "#receipt", /order\/10paid 10size.*level askedlinearizable/);
  await shows(page, "#receipt .total", /proved by(the primary's lease|asking the backups)$/);
  await page.getByRole("button", { name: "Next", exact: true }).click();
  await page.getByRole("button", { name: "order/21" }).click();
  await page.selectOption("#keys-level", "eventual");
  await shows(page, "#receipt", /paid 21size.*level askedeventual/);
});

test("with little traffic, stale reads are unknown, and the advice predicts nothing", async () => {
  await shows(page, "#fact-stale", /^unknown$/);
  await page.getByRole("button", { name: "Advise" }).click();
  await shows(page, "#advice .verdict", /zone|traffic|requests/);
  assert.equal(await page.locator("#advice table").count(), 0);
});

test("few samples, a cut-off replica and reads of unknown freshness do not look fresh", async () => {
  const call = (...args) => page.evaluate(async ([name, all]) => (await import("./staleness.js"))[name](all), args);
  const fast = { samples: 20, p99_ms: 12 };
  assert.equal(await call("visibilityDelay", [fast]), "12 ms");
  assert.equal(await call("visibilityDelay", [{ ...fast, samples: 19 }]), "unknown");
  assert.equal(await call("visibilityDelay", [fast, { samples: 1, p99_ms: 10_000 }]), ">10 s");

  for (const [samples, current, stale, unknown, expected] of [
    [20, 100, 0, 0, "0 %"],
    [19, 100, 0, 0, "unknown"],
    [20, 99_999, 1, 0, "0.1 %"],
    [20, 70, 10, 20, "≤30 %"],
    [20, 0, 0, 100, "unknown"],
  ]) {
    assert.equal(await call("staleShare", [{ samples, current, stale, unknown }]), expected);
  }
});

test("an idle minute does not lower the rate of later requests", async () => {
  const rateAfter = (rates) =>
    page.evaluate(async (all) => {
      const samples = all.map((ok, second) => ({ time_ms: second * 1000, seconds: 1, keyspaces: { orders: { ok } } }));
      return (await import("./history.js")).requestRate(samples, samples.at(-1).time_ms, [{ name: "orders" }]);
    }, rates);
  assert.equal(await rateAfter([...Array(58).fill(0), 3, 3]), 3);
  assert.equal(await rateAfter([...Array(59).fill(0), 3]), 0.05);
});

test("keyspaces with a critical problem come first, and then those with a warning", async () => {
  const state = {
    keyspaces: ["a", "b", "c", "d"].map((name) => ({ name })),
    problems: [
      { severity: "warning", keyspaces: ["b", "d"] },
      { severity: "critical", keyspaces: ["d"] },
    ],
  };
  const prepared = await page.evaluate(async (one) => (await import("./operations.js")).operations.prepare(one), state);
  assert.equal(prepared.keyspaces.map(({ name }) => name).join(""), "dbac");
});

test("hostile keys and values appear as text", async () => {
  // An eventual read could miss a key that was just written.
  await page.selectOption("#keys-level", "linearizable");
  for (const text of HOSTILE) {
    await dev.cli("put", "orders", text, text);
    await listKeys(text);
    await eventually(async () => assert.equal(await page.textContent("#receipt .value"), text));
    assert.deepEqual(await page.locator("#key-list button > *").allTextContents(), [text, text]);
  }
  assert.equal(await page.locator("body :is(img, script)").count(), 0);

  await dev.cli("put", "orders", "binary", "c328", "--hex");
  await listKeys("binary");
  await shows(page, "#key-list", /^binary\\xc3\\x28$/);
  const long = `bytes\u202e${"W".repeat(300)}`;
  await dev.cli("put", "orders", long, "W".repeat(100_000));
  await listKeys("bytes");
  await shows(page, "#receipt", /^b"bytes\\xe2\\x80\\xaeW{100}/);
  await shows(page, "#receipt dl", /^size98 KiB/);
});

test("tuple keys are shown and searched as on the command line", async () => {
  await dev.cli("put", "orders", '("stock", {"tea"}, 7)', "oolong");
  await listKeys('("stock"');
  await shows(page, "#keys .bad", /not a tuple such as/);
  await listKeys("stock");
  await page.getByRole("button", { name: 'List ("stock")' }).click();
  await shows(page, "#receipt", /^\("stock", \{"tea"\}, 7\)oolong/);
});

test("one sentence replaces the costs of idle keyspaces and levels", async () => {
  await createKeyspace("unused", 1);
  await dev.cli("get", "orders", "order/10");
  await shows(page, "#costs", /Linearizable reads.*orders.*Idle .*session reads.*1 keyspace \(unused\)/);
  assert.doesNotMatch(await page.textContent("#costs table"), /unused|Session/);
});

test("the operations page is accessible in all sizes and themes", () => review(page, "operations"));

test("the page has no control, and the server has no route for one", async () => {
  assert.equal(await page.locator(".controls, .armed:visible, #scenario, #write").count(), 0);
  const { origin } = new URL(dev.url);
  for (const route of ["nodes/1", "links", "metadata", "load", "heal", "write", "scenarios/lose-a-write", "tradeoff"]) {
    const response = await fetch(`${origin}/lab/${route}`, { method: "POST", headers: { origin }, body: "{}" });
    assert.equal(response.status, 404, route);
  }
  const rebound = await new Promise((resolve) => http.get(dev.url, { headers: { host: "example.com" } }, resolve));
  assert.equal(rebound.resume().statusCode, 421);
  assert.match(
    (await fetch(dev.url)).headers.get("content-security-policy"),
    /^default-src 'none'; script-src 'self';/,
  );
});

test("the theme button overrides the system, also after a reload", async () => {
  const background = () => page.evaluate(() => getComputedStyle(document.body).backgroundColor);
  const light = await background();
  await page.click("#theme");
  await page.reload();
  await page.waitForSelector("#headline");
  assert.notEqual(await background(), light);
  await page.click("#theme");
  assert.equal(await background(), light);
  await page.evaluate(() => localStorage.clear());
  await page.reload();
});

test("64 groups are squares, and over 200 groups are counts", async () => {
  await createKeyspace("events", 59);
  await matchesStatus(page, dev);
  assert.equal(await page.locator(".dense .cell.primary").count(), 64);
  await review(page, "64-groups");
  for (const name of ["logs", "metrics", "traces"]) await createKeyspace(name, 50);
  await shows(page, ".counts", /traces sync mode50 groups, all in sync/);
  await eventually(async () => assert.equal(await page.locator(".cell").count(), 0));
  await picture(page, "214-groups");
  await page.selectOption("#filter", "logs");
  assert.equal(await page.locator(".cell.primary").count(), 50);
  await page.selectOption("#filter", "");
});

test("a page that loses its router says how old its data is, and recovers", async () => {
  dev.process.kill("SIGSTOP");
  await shows(page, "#headline", /router does not answer/);
  await shows(page, "#summary", /data that is [5-9] s old/);
  await picture(page, "router-lost");
  dev.process.kill("SIGCONT");
  await shows(page, "#live", /^Live$/);

  await dev.stop();
  await shows(page, "#live", /\d+ s old/);
  assert.match(await page.textContent("#sizes"), /orders/);
  dev = await startCluster("dev", new URL(dev.url).host);
  await shows(page, "#replicas", /No keyspace exists yet/);
});

test("empty cards and their links are hidden", async () => {
  // The page may not have drawn the settled state of the new cluster yet.
  await eventually(async () => assert.deepEqual(await page.locator("nav a").allTextContents(), ["Replicas"]));
  for (const card of ["#costs", "#advice", "#keys", "#failovers"]) assert.ok(await page.isHidden(card), card);
});

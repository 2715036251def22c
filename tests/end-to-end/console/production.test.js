// The page of a production router that requires tokens. etcd, the shard-nodes and the router are separate processes.

const assert = require("node:assert/strict");
const { after, afterEach, before, test } = require("node:test");
const { run, startProcesses, stopProcesses } = require("./processes");
const { matchesStatus, openPage, picture, review, shows, sleep, startBrowser } = require("./support");

const { FULCRUM_PROGRAM } = process.env;
const KEYSPACES = { orders: "sync", feed: "async", ledger: "raft" };
let browser, url, page, nodes, client, cli;

const createToken = async (name, right) => (await cli("token", "create", name, "--right", right)).text;

before(async () => {
  ({ url, nodes, client, cli } = await startProcesses());
  for (const [name, mode] of Object.entries(KEYSPACES)) {
    await cli("keyspace", "create", name, "--mode", mode, "--groups", "3");
    await cli("put", name, `${name}/1`, `value in ${name}`);
  }
  browser = await startBrowser();
  page = await openPage(browser, url);
});
afterEach(() => assert.deepEqual(page.faults.splice(0), []));
after(() => Promise.all([browser?.close(), stopProcesses()]));

async function signIn(token) {
  await page.getByLabel("Token").fill(token);
  await Promise.all([page.waitForEvent("load"), page.keyboard.press("Enter")]);
}

async function showsOnlyLogin() {
  await shows(page, "h1", /^Sign in$/);
  assert.doesNotMatch(await page.content(), /orders|feed|ledger|shop/);
}

test("without a token or with a wrong one, the page shows only the login", async () => {
  await showsOnlyLogin();
  // The token has the id of a real token, and another secret.
  const real = await createToken("guessed", "*:read");
  await signIn(real.slice(0, -1) + (real.endsWith("0") ? "1" : "0"));
  await shows(page, "[role=alert]", /token/);
  await showsOnlyLogin();
  await review(page, "login");
});

test("the sign-in says why a token cannot be used, and not how to send a header", async () => {
  await signIn("nonsense");
  await shows(page, "[role=alert]", /^This token is wrong, expired or revoked\./);
  assert.doesNotMatch(await page.textContent("main"), /Bearer/);
  await signIn(await createToken("writer", "orders:write"));
  await shows(page, "[role=alert]", /^This token is valid, but has no right to read\.$/);
});

test("a token without any keyspace does not read that none exists", async (t) => {
  const token = await createToken("stranger", "absent:read");
  const withToken = (tab) => tab.addInitScript((text) => sessionStorage.setItem("token", text), token);
  const other = await openPage(browser, url, withToken);
  t.after(() => other.close());
  await shows(other, "#headline", /^No keyspace that this token may read$/);
  await shows(other, "#replicas", /This token may read none/);
  assert.doesNotMatch(await other.textContent("main"), /exists yet|keyspace create/);
});

test("a limited token sees only its keyspace, and nothing after its revocation", async () => {
  const token = await createToken("support", "orders:read");
  await signIn(token);
  await shows(page, "#headline", /^All 3 groups accept writes$/);
  await shows(page, "#receipt", /value in orders/);
  assert.doesNotMatch(await page.content(), /feed|ledger/);
  const keys = (name) => fetch(`${url}api/keys?keyspace=${name}`, { headers: { authorization: `Bearer ${token}` } });
  assert.deepEqual([(await keys("orders")).status, (await keys("ledger")).status], [200, 403]);
  await cli("token", "revoke", "support");
  await showsOnlyLogin();
});

test("after the removal of a right, no past moment shows its keyspace", async (t) => {
  const { text } = await cli("token", "create", "clerk", "--right", "orders:read", "--right", "feed:read");
  const withToken = (tab) => tab.addInitScript((token) => sessionStorage.setItem("token", token), text);
  const other = await openPage(browser, url, withToken);
  t.after(() => other.close());
  await shows(other, "#sizes", /feed/);
  await cli("token", "rights", "clerk", "--right", "orders:read");
  await shows(other, "#headline", /^All 3 groups accept writes$/);
  await other.locator("#moment").press("Home");
  await shows(other, "#live", /ago$/);
  assert.doesNotMatch(await other.content(), /feed/);
  assert.deepEqual(other.faults, []);
});

test("a token for all keyspaces sees the whole cluster, and stays in the tab", async () => {
  await signIn(await createToken("operator", "*:read"));
  await matchesStatus(page, { cli });
  await page.selectOption("#keys-keyspace", "ledger");
  await shows(page, "#receipt", /value in ledger/);
  assert.deepEqual(
    [page.url(), await page.context().cookies(), await page.evaluate(() => localStorage.length)],
    [url, [], 0],
  );
});

test("new zones, or a new keyspace with the same name, get fresh advice and keys with an age", async (t) => {
  const create = async (key) => {
    await cli("keyspace", "create", "scratch", "--groups", 1);
    await cli("put", "scratch", key, "value");
  };
  const drop = () => cli("keyspace", "drop", "scratch", "--yes");
  await create("old");
  t.after(() => drop().then(() => page.selectOption("#filter", "")));
  await page.selectOption("#filter", "scratch");
  await shows(page, "#key-list", /^oldvalue$/);

  const advised = async (cause) => {
    await Promise.all([page.waitForResponse(/api\/advice/), cause()]);
    await shows(page, "#advice time", /^Computed (just now|\d+ s ago)/);
  };
  await advised(() => page.getByRole("button", { name: "Advise" }).click());
  await advised(() => cli("keyspace", "alter", "scratch", "--primary-zone", "b"));
  await advised(() => cli("keyspace", "alter", "scratch", "--zones", "a,b,c"));
  await shows(page, "#advice header", /scratch may use only the zones a,b,c/);
  await shows(page, "#replicas .over", /zones a,b,c/);
  await advised(() => drop().then(() => create("new")));
  await shows(page, "#key-list", /^newvalue$/);
  await shows(page, "#keys", /Listed (just now|\d+ s ago).*Answered (just now|\d+ s ago)/);
});

test("the page shows a killed shard-node under load, with its failovers and without any control", async () => {
  for (const name of Object.keys(KEYSPACES)) {
    run(FULCRUM_PROGRAM, ["bench", name, "--clients", 1, "--records", 200, "--duration", "5m"], client);
  }
  await shows(page, "#fact-rate", /^[1-9]/);
  // The screenshots show some requests before and after the fault.
  await sleep(15_000);
  await nodes[0].stop("SIGKILL");
  await shows(page, "#problems", /n1 does not answer/);
  await shows(page, "#failovers", /from n1 to n[23].*epoch \d/);
  await shows(page, "#timeline", /n1 no answer/);
  await shows(page, "#headline", /^All 9 groups accept writes/);

  await page.selectOption("#filter", "feed");
  await shows(page, '[data-problem="under-replicated"]', /^warning: g4, g5 and g6 have 2 of 3 replicas/);
  await page.selectOption("#filter", "");
  if (process.env.FULCRUM_SHARED_MACHINE !== "true") await sleep(12_000);
  assert.equal(await page.locator(".controls, .armed, #scenario, #faults, #write").count(), 0);
  await page.evaluate(() => scrollTo(0, 0));
  await picture(page, "operations");
  await page.setViewportSize({ width: 390, height: 844 });
  await sleep(500);
  await picture(page, "phone");
  await review(page, "outage");
});

test("signing out removes the data from the page", async () => {
  await page.getByRole("button", { name: "Sign out" }).click();
  await showsOnlyLogin();
  assert.equal(await page.evaluate(() => sessionStorage.length), 0);
});

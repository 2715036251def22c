// The page of a production router that requires tokens. etcd, the shard-nodes and the router are separate processes.

const assert = require("node:assert/strict");
const { once } = require("node:events");
const fs = require("node:fs/promises");
const net = require("node:net");
const os = require("node:os");
const path = require("node:path");
const { after, afterEach, before, test } = require("node:test");
const {
  eventually,
  fulcrum,
  matchesStatus,
  openPage,
  picture,
  ready,
  review,
  shows,
  sleep,
  start,
  startBrowser,
} = require("./support");

const { FULCRUM_ETCD, FULCRUM_PROGRAM } = process.env;
const KEYSPACES = { orders: "sync", feed: "async", ledger: "raft" };
const processes = [];
let browser, folder, url, page, nodes, client;

const cli = (...args) => fulcrum(args, client);
const createToken = async (name, right) => (await cli("token", "create", name, "--right", right)).text;

function run(program, args, env) {
  processes.push(start(program, args.map(String), env));
  return processes.at(-1);
}

/** Two addresses with free ports. */
async function freeUrls() {
  const servers = [0, 1].map(() => net.createServer().listen(0, "127.0.0.1"));
  await Promise.all(servers.map((server) => once(server, "listening")));
  const urls = servers.map((server) => `http://127.0.0.1:${server.address().port}`);
  await Promise.all(servers.map((server) => once(server.close(), "close")));
  return urls;
}

async function startEtcd() {
  const [clients, peers] = await freeUrls();
  const etcd = run(FULCRUM_ETCD, [
    `--data-dir=${path.join(folder, "etcd")}`,
    `--listen-client-urls=${clients}`,
    `--advertise-client-urls=${clients}`,
    `--listen-peer-urls=${peers}`,
    `--initial-advertise-peer-urls=${peers}`,
    `--initial-cluster=default=${peers}`,
  ]);
  await Promise.race([etcd.failed, eventually(async () => assert.ok((await fetch(`${clients}/health`)).ok))]);
  return clients;
}

async function secretFile(name, text) {
  await fs.writeFile(path.join(folder, name), text, { mode: 0o600 });
  return path.join(folder, name);
}

before(async () => {
  folder = await fs.mkdtemp(path.join(os.tmpdir(), "fulcrum-console-"));
  const [root, internal] = await Promise.all(["root", "internal"].map((name) => fulcrum(["token", "generate", name])));
  const settings = {
    FULCRUM__AUTH__REQUIRED: "true",
    FULCRUM__AUTH__ROOT_TOKEN_FILE: await secretFile("root", root.hash),
    FULCRUM__AUTH__INTERNAL_SECRET_FILE: await secretFile("internal", internal.text),
  };
  const common = ["--etcd", await startEtcd(), "--cluster-id", "shop", "--listen", "127.0.0.1:0"];
  const service = (name, ...args) => run(`${FULCRUM_PROGRAM}-${name}`, [...common, ...args], settings);
  nodes = ["a", "b", "c"].map((zone, index) =>
    service("shard-node", "--node", index + 1, "--zone", zone, "--data-dir", path.join(folder, zone)),
  );
  const [router] = await Promise.all([service("router", "--console-listen", "127.0.0.1:0"), ...nodes].map(ready));
  url = `http://${router.console}/`;
  client = { FULCRUM_ROUTER: router.address, FULCRUM_TOKEN: root.text };
  await eventually(async () => assert.equal((await cli("status")).nodes.length, nodes.length));
  for (const [name, mode] of Object.entries(KEYSPACES)) {
    await cli("keyspace", "create", name, "--mode", mode, "--groups", "3");
    await cli("put", name, `${name}/1`, `value in ${name}`);
  }
  browser = await startBrowser();
  page = await openPage(browser, url);
});
afterEach(() => assert.deepEqual(page.faults.splice(0), []));
after(async () => {
  await Promise.all([browser?.close(), ...processes.map((one) => one.stop("SIGKILL"))]);
  await fs.rm(folder, { recursive: true });
});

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
  await sleep(12_000);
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

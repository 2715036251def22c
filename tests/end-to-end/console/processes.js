// Starts a cluster that requires tokens. etcd, three shard-nodes and the router are separate processes.

const assert = require("node:assert/strict");
const { once } = require("node:events");
const fs = require("node:fs/promises");
const net = require("node:net");
const os = require("node:os");
const path = require("node:path");
const { eventually, fulcrum, ready, start } = require("./support");

const { FULCRUM_ETCD, FULCRUM_PROGRAM } = process.env;
const processes = [];
let folder;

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

/** `client` has the variables for the command line, with the root token. `startNode` starts a stopped node again. */
async function startProcesses() {
  folder = await fs.mkdtemp(path.join(os.tmpdir(), "fulcrum-console-"));
  const [root, internal] = await Promise.all(["root", "internal"].map((name) => fulcrum(["token", "generate", name])));
  const settings = {
    FULCRUM__AUTH__REQUIRED: "true",
    FULCRUM__AUTH__ROOT_TOKEN_FILE: await secretFile("root", root.hash),
    FULCRUM__AUTH__INTERNAL_SECRET_FILE: await secretFile("internal", internal.text),
  };
  const common = ["--etcd", await startEtcd(), "--cluster-id", "shop", "--listen", "127.0.0.1:0"];
  const service = (name, ...args) => run(`${FULCRUM_PROGRAM}-${name}`, [...common, ...args], settings);
  const startNode = (id) =>
    service("shard-node", "--node", id, "--zone", "abc"[id - 1], "--data-dir", path.join(folder, `n${id}`));
  const nodes = [1, 2, 3].map(startNode);
  const [router] = await Promise.all([service("router", "--console-listen", "127.0.0.1:0"), ...nodes].map(ready));
  const client = { FULCRUM_ROUTER: router.address, FULCRUM_TOKEN: root.text };
  const cli = (...args) => fulcrum(args.map(String), client);
  await eventually(async () => assert.equal((await cli("status")).nodes.length, nodes.length));

  /** Prepares a page, so that it needs no sign-in. */
  const withToken = (page) => page.addInitScript((token) => sessionStorage.setItem("token", token), root.text);
  return { url: `http://${router.console}/`, nodes, client, cli, startNode, withToken };
}

async function stopProcesses() {
  await Promise.all(processes.map((one) => one.stop("SIGKILL")));
  await fs.rm(folder, { recursive: true });
}

module.exports = { run, startProcesses, stopProcesses };

// Checks what the dashboards show about a real cluster: under load, with failovers, and when it is down.

const assert = require("node:assert/strict");
const { test } = require("node:test");
const { interpolate, query, stat, table, units } = require("./display.js");
const { dashboards, panelsOf, prometheus, recording } = require("./recording.js");

const panels = dashboards.flatMap(panelsOf);
const stats = panels.filter((panel) => panel.type === "stat");
const titled = (title) => panels.find((panel) => panel.title === title) ?? assert.fail(`no panel "${title}"`);
const KEYSPACES = "Keyspaces: median latency, availability and consistency";
const hasNumber = (series) => series.some((one) => one.values.some(Number.isFinite));

/** A copy of a panel whose queries all return `value`. */
function withValue(title, value) {
  const panel = titled(title);
  return { ...panel, targets: panel.targets.map((target) => ({ ...target, expr: `vector(${value})` })) };
}

/** The names of the queries whose series satisfy `predicate`. */
async function queriesWith(range, predicate) {
  const found = [];
  for (const panel of panels) {
    for (const target of panel.targets) {
      if (predicate(await query(target, range), target)) found.push(`${panel.title}: ${target.legendFormat}`);
    }
  }
  return found;
}

test("every query returns a number, and the labels of its legend", async () => {
  assert.deepEqual(await queriesWith(recording, (series) => !hasNumber(series)), []);

  const lacksLabel = ({ labels }, legend) => [...legend.matchAll(/{{(\w+)}}/g)].some(([, name]) => !(name in labels));
  const isUnnamed = (series, target) => series.some((one) => lacksLabel(one, target.legendFormat));
  assert.deepEqual(await queriesWith(recording, isUnnamed), []);
});

test("every variable offers a value", async () => {
  for (const { definition } of dashboards.flatMap((one) => one.templating.list).filter((one) => one.definition)) {
    const [, series, label] = definition.match(/^label_values\((.*), (\w+)\)$/);
    const values = await prometheus(`label/${label}/values`, { "match[]": interpolate(series, recording) });
    assert.notDeepEqual(values, [], definition);
  }
});

test("no metric sets a label of its scrape target", async () => {
  const renamed = (await prometheus("labels")).filter((label) => label.startsWith("exported_"));
  assert.deepEqual(renamed, []);
});

test("Grafana knows every unit, and no stat panel has the default thresholds", () => {
  for (const { title, type, fieldConfig } of panels) {
    const overrides = fieldConfig.overrides.flatMap((one) => one.properties).filter(({ id }) => id === "unit");
    const used = type === "table" ? overrides.map(({ value }) => value) : [fieldConfig.defaults.unit];
    used.forEach((unit) => assert.ok(units.includes(unit), `${title}: ${unit}`));
  }
  stats.forEach((panel) => assert.ok(panel.fieldConfig.defaults.thresholds, panel.title));
});

test("a stat panel is green only for good values", async () => {
  const cases = [
    ["Acknowledged writes lost", 5, "5 (red)"],
    ["Acknowledged writes lost", 0, "0 (green)"],
    ["Available", 1, "100.000% (green)"],
    ["Available", 0.9996, "99.960% (orange)"],
    ["Available", 0, "0.000% (red)"],
    ["Within the latency goal", 0.98, "98.000% (orange)"],
    ["Longest pause", 0.7, "700 ms (orange)"],
    ["Processes up", 100, "100"],
    ["Verdict", 1, "Act now (red)"],
    ["Verdict", 2, "Act soon (orange)"],
    ["Verdict", 3, "No action needed (green)"],
    ["Groups without primary", 1, "1 (red)"],
    ["Groups without quorum", 1, "1 (red)"],
    ["Under-replicated groups", 1, "1 (orange)"],
    ["Age of the last verified backup", 2 * 86400, "2 days (orange)"],
    ["Age of the last verified backup", -1, "no backup (orange)"],
    ["Next certificate expires in", 0, "0 s (red)"],
    ["Next certificate expires in", -1, "no TLS"],
  ];
  for (const [title, value, expected] of cases) {
    assert.deepEqual([title, await stat(withValue(title, value), recording)], [title, expected]);
  }
  assert.deepEqual(new Set(cases.map(([title]) => title)), new Set(stats.map(({ title }) => title)));
});

test("the tables are green only for good values", async () => {
  for (const [column, value, expected] of [
    ["available", 0.9996, "99.960% (orange)"],
    ["available", NaN, "–"],
    ["within goal", 0.5, "50.000% (red)"],
    ["calls", 100, "100 req/s"],
    ["p99", 0.002, "2 ms"],
    ["writes available", 0.9996, "99.960% (orange)"],
    ["reads available", 0.5, "50.000% (red)"],
    ["longest pause", 0.02, "20 ms (green)"],
    ["longest pause", 6, "6 s (red)"],
    ["pause", 2, "2 s (orange)"],
    ["bound", 10, "no bound (orange)"],
    ["visibility", 10, "over 10 s (red)"],
    ["visibility", -1, "unknown (orange)"],
    ["stale reads", 0.025, "2.5%"],
    ["stale reads", -1, "unknown (orange)"],
    ["lowered", 1, "100.000%"],
    ["lost writes", 5, "5 (red)"],
    ["lost writes", -1, "unknown (orange)"],
    ["conflicts", 5, "5 (orange)"],
  ]) {
    const [keyspace] = await table(withValue(KEYSPACES, value), recording);
    const [level] = await table(withValue("Modes and levels", value), recording);
    assert.deepEqual([column, keyspace[column] ?? level[column]], [column, expected]);
  }
});

test("the table shows the trade-off of each mode and level, including transactions", async () => {
  const rows = await table(titled("Modes and levels"), recording);
  console.table(rows);
  const byName = Object.fromEntries(rows.map((row) => [`${row.mode} ${row.level}`, row]));
  assert.equal(Object.keys(byName).length, rows.length, "the queries were not merged");
  for (const name of ["raft transaction", "sync write", "sync linearizable", "async eventual", "leaderless write"]) {
    for (const column of ["calls", "p50", "p99", "within goal", "available", "pause"]) {
      assert.match(byName[name]?.[column] ?? "", /^(over )?[\d.]+K? ?(req\/s|[mµ]?s|%)/, `${name}: ${column}`);
    }
  }

  assert.equal(byName["sync linearizable"]["bound"], "0 s");
  assert.match(byName["sync bounded"]["bound"], /^[\d.]+ [mµ]?s$/);
  assert.equal(byName["sync linearizable"]["lowered"], "0.000%");
  assert.match(byName["async linearizable"]["lowered"], /^[1-9][\d.]+%$/);
  assert.equal(byName["sync write"]["bound"], "–");
});

test("the first screen has one row for each keyspace, in the order of the modes", async () => {
  const rows = await table(titled(KEYSPACES), recording);
  console.table(rows);
  assert.equal(rows.map((row) => row.mode).join(), "sync,raft,raft,paxos,async,leaderless");
  const [sync, bank, raft, , async, leaderless] = rows;
  for (const row of [sync, raft, async, leaderless]) {
    assert.match(`${row.write}, ${row["writes available"]}`, /^[\d.]+ [mµ]?s, [\d.]+%/);
  }
  assert.equal(sync["lost writes"], "0 (green)");
  assert.equal(async["linearizable read"], "not offered");
  // Of the two raft keyspaces, only one has transactions.
  assert.match(`${bank.keyspace}: ${bank.commit}, ${raft.commit}`, /^check-bank: [\d.]+ [mµ]?s, –$/);
  assert.equal(async.commit, "not offered");
});

test("the row Mirrors has the reads and the proven age of the mirrored keyspace", async () => {
  const rows = await table(titled("Mirrors"), recording);
  console.table(rows);
  assert.deepEqual(
    rows.map((row) => row.keyspace),
    ["check-sync"],
  );
  assert.match(`${rows[0].reads}, ${rows[0]["from memory"]}`, /^[\d.]+ req\/s, (9\d|100)\.\d%$/);
  assert.match(rows[0]["proven age"], /^(over )?[\d.]+ m?s/);
});

test("the selected zone limits the calls to those of its routers", async () => {
  const available = (zone) => stat(titled("Available"), { ...recording, selected: { zone } });
  assert.match(await available("zone-1"), /%/);
  assert.equal(await available("zone-2"), "unknown (orange)");
});

test("no query shows the data of another cluster", async () => {
  assert.deepEqual(await queriesWith({ ...recording, selected: { cluster: "other" } }, hasNumber), []);
});

/** The verdict of the dashboard Cluster at a time, followed by its problems. */
async function health(to) {
  const range = { from: recording.from, to };
  const problems = (await table(titled("Problems"), range)).map((row) => Object.values(row).join(", "));
  return [await stat(titled("Verdict"), range), ...problems].join("\n");
}

test("Cluster says whether to act, and names what is down", async () => {
  const [stopped] = await query({ expr: 'count(up{service="shard-node"} == 0)' }, recording);
  const killed = stopped.times[0] / 1000;
  // The watch starts with the load. On a slow machine, that load later causes a page.
  const [loaded] = await query({ expr: "sum(fulcrum_router_watches) > 0" }, recording);
  assert.equal(await health(loaded.times[0] / 1000), "No action needed (green)\nnone");
  assert.match(await health(killed), /^Act now \(red\)\nNode is down, n2, now \(red\)/);
  assert.doesNotMatch(await health(recording.to), /is down|etcd/);
  assert.match(await health(recording.withoutEtcd), /^Act now \(red\)\netcd is unavailable/);
  assert.match(await health(recording.outage), /^Act now \(red\)\nAll processes are down, router/);
});

test("the phases of failovers are 0 until the first failover", async () => {
  const [{ expr }] = titled("Phases of failovers").targets;
  const [shown] = await query({ expr: `sum(${expr}) > 0` }, recording);
  const [counted] = await query({ expr: "sum(fulcrum_shard_node_failovers_total) > 0" }, recording);
  assert.equal(shown.times[0], counted.times[0]);
});

/** A copy of a panel, with a text replaced in all its queries. */
function edited(panel, from, to) {
  return { ...panel, targets: panel.targets.map((target) => ({ ...target, expr: target.expr.replaceAll(from, to) })) };
}

test("the table shows the measured staleness, unless it has too few samples", async () => {
  const cells = async (panel) => {
    const rows = await table(panel, recording);
    const row = (level) => rows.find((one) => one.mode === "async" && one.level === level);
    return `${row("write")["visibility"]}, ${row("eventual")["stale reads"]}`;
  };
  const panel = titled("Modes and levels");
  assert.match(await cells(panel), /^(over 10 s \(red\)|[\d.]+ [mµ]?s), [\d.]+%$/);
  // The replica on a killed node counts with any number of samples.
  assert.match(await cells(edited(panel, ">= 20", ">= 1e9")), /^(over 10 s|unknown) .*, unknown/);
});

test("the table shows the share of local reads, only for linearizable reads in sync", async () => {
  const shares = async (panel) => {
    const rows = (await table(panel, recording)).filter((row) => row["local reads"] !== "–");
    return rows.map((row) => `${row.mode} ${row.level}: ${row["local reads"]}`).join();
  };
  const panel = titled("Modes and levels");
  assert.match(await shares(panel), /^sync linearizable: \d+\.\d%$/);

  // The recording has no distances, so all requests stand in for the local reads.
  const distant = edited(edited(panel, "local_reads_total", "requests_total"), ',outcome="served"', "");
  assert.equal(await shares(distant), "sync linearizable: 100.0%");
});

test("only leaderless has conflicts, and a dropped write counts once for its 3 replicas", async () => {
  const conflicts = async (panel) => (await table(panel, recording)).map((row) => row.conflicts);
  const panel = titled(KEYSPACES);
  const shown = await conflicts(panel);
  assert.deepEqual(shown.slice(0, -1), Array(5).fill("0 (green)"));
  assert.match(shown.at(-1), /^[\d,]+ \(orange\)$/);

  // The reads with siblings stand in for dropped writes.
  const reads = Number(shown.at(-1).replace(/\D/g, ""));
  const dropping = edited(panel, "concurrent_writes_dropped_total", "shard_node_sibling_entries_count");
  assert.equal((await conflicts(dropping)).at(-1), `${(reads + Math.ceil(reads / 3)).toLocaleString()} (orange)`);
});

test("the first screen shows the lost writes and failed calls that the router counted", async () => {
  const total = async (series) =>
    (await query({ expr: `sum(${series})`, instant: true }, recording))[0]?.values[0] ?? 0;
  const lost = await total("fulcrum_router_lost_writes");
  const expected = `${lost.toLocaleString()} (${lost > 0 ? "red" : "green"})`;
  const rows = await table(titled(KEYSPACES), recording);
  assert.equal(await stat(titled("Acknowledged writes lost"), recording), expected);
  assert.equal(rows.find((row) => row.mode === "async")["lost writes"], expected);

  assert.ok((await total("fulcrum_router_calls_failed_total")) > 0, "no call failed");
  assert.match(await stat(titled("Available"), recording), /^\d\d\.\d+%/);
});

test("lost writes are not 0 while an old primary has not reported", async () => {
  const [unreported] = await query({ expr: "sum(fulcrum_router_unknown_losses) > 0" }, recording);
  const range = { from: recording.from, to: unreported.times[0] / 1000 };
  const rows = await table(titled(KEYSPACES), range);
  assert.match(await stat(titled("Acknowledged writes lost"), range), /unknown|red/);
  assert.match(rows.find((row) => row.mode === "async")["lost writes"], /unknown|red/);
});

test("every dashboard marks the first failover", async () => {
  for (const { title, annotations } of dashboards) {
    const annotation = annotations?.list.find((one) => one.name === "Failovers" && one.enable);
    const marks = await query(annotation ?? assert.fail(`${title} has no annotation`), recording);
    const [counted] = await query({ expr: "sum(fulcrum_shard_node_failovers_total) > 0" }, recording);
    assert.equal(Math.min(...marks.flatMap((one) => one.times)), counted.times[0], title);
  }
});

test("no stat panel keeps its last value when the cluster is down", async () => {
  for (const panel of stats) {
    const shown = await stat(panel, { from: recording.from, to: recording.outage });
    assert.match(`${panel.title}: ${shown}`, /: unknown \(orange\)$|^(Processes up: 0|Verdict: Act now) \(red\)$/);
  }
});

test("missing data is not a number", async () => {
  const beforeTheStart = { from: recording.from - 3660, to: recording.from - 3600 };
  assert.deepEqual(await queriesWith(beforeTheStart, hasNumber), []);
});

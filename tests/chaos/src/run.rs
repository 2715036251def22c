//! Executes one run: creates keyspaces, starts the load, injects and removes faults, and checks the results.

use crate::cluster::Cluster;
use crate::faults::{FaultInjector, InjectedFault, heal};
use crate::judge;
use crate::load::changes::{self, Change};
use crate::load::lists::{self, ListRecords};
use crate::load::setup::{LoadSetup, prepare};
use crate::load::{client, probe, read};
use crate::measure::{Measurements, count_failovers, measure};
use crate::scenario::{PARTIAL_LINKS_LAST, Plan, PlanParameters, Requirements, Scenario};
use anyhow::{Context, Result};
use fulcrum_checker::History;
use fulcrum_client::Client;
use fulcrum_lab::checked_load::bank::{BankRecords, ScheduleCounts, Statement};
use fulcrum_lab::checked_load::health::{
    ClusterHealth, LossCertificates, TransactionStage, until_decided, until_healthy,
};
use fulcrum_lab::checked_load::judge::{self as shared_judge, Check, KeyspaceChecks, final_reads};
use fulcrum_lab::checked_load::leaderless::{self, LeaderlessClient};
use fulcrum_lab::checked_load::{ClientRecords, DEADLINE, LoadContext, between, nanos, now, sleep_until};
use fulcrum_lab::fault::Fault;
use fulcrum_types::{ClientId, GroupId, Mode};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

/// Number of clients per keyspace.
const CLIENTS: u64 = 8;
const TRANSFERS: u64 = 4;
const TRANSFER_EVERY: Duration = Duration::from_millis(100);
const STATEMENTS: u64 = 3;
const SNAPSHOT_EVERY: Duration = Duration::from_millis(500);
const STATEMENT_EVERY: Duration = Duration::from_millis(120);
const APPENDERS: u64 = 3;
const WHOLE_READ_EVERY: Duration = Duration::from_millis(100);
/// Number of clients that use only the first router.
const FIRST_ROUTER_CLIENTS: usize = 16;
/// Number of clients for which a balancer chooses the router separately.
const SEPARATE_CLIENTS: usize = 8;
/// The number of the first client that a requirement adds. Regular clients have lower numbers.
const FIRST_ADDED_CLIENT: u64 = 100;
/// The number of the first reader.
const FIRST_READER: u64 = 200;
/// The number of the first client with a mirror.
const FIRST_MIRROR: u64 = 1_000;
const MIRROR_READ_EVERY: Duration = Duration::from_millis(20);
/// Minimum number of operations per run. The load continues until it reaches this number, because a short history
/// proves little.
pub const OPERATIONS: u64 = 5_000;
/// Maximum extra time that the load runs to reach `OPERATIONS`.
const LONGER_AT_MOST: Duration = Duration::from_secs(30);
const LED_WITHIN: Duration = Duration::from_secs(30);
const WHOLE_WITHIN: Duration = Duration::from_secs(60);
/// How long transactions may stay in doubt after all faults are removed.
const DOUBT_AT_MOST: Duration = Duration::from_secs(5);
/// Client id of the final read of the lists. It is greater than the ids of all clients of the load.
const LAST_READER: ClientId = ClientId(1_000_001);

/// The result of a run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct RunResult {
    /// Seed of the run.
    pub seed: u64,
    /// Why the run is invalid, if it is.
    pub invalid: Option<String>,
    /// Whether a group did not fail over at all, or the cluster did not serve although it had no fault.
    #[serde(default)]
    pub stalled: bool,
    /// The results of all checks.
    pub checks: Vec<Check>,
    /// Requirements of the scenario that the run did not meet.
    pub missed: Vec<String>,
    /// The measurements.
    pub measured: Measurements,
    /// Number of acknowledged writes lost in keyspaces other than `async` ones.
    pub lost_sync: usize,
    /// Number of acknowledged writes that `async` keyspaces lost.
    pub lost_async: usize,
    /// Number of lost entries that certificates list as possibly acknowledged.
    pub certified: u64,
    /// Number of new epochs that receipts or the final status show, in all groups.
    pub failovers: u64,
    /// Number of gets that backups have served under a read lease, from the first fault on.
    #[serde(default)]
    pub local_reads: usize,
    /// Number of committed transfers.
    pub transfers: u64,
    /// Those of them that span groups, by their schedule.
    #[serde(default)]
    pub schedules: ScheduleCounts,
    /// The first error message of each error code.
    #[serde(default)]
    pub failed_like: Vec<String>,
    /// The injected and removed faults with their times.
    pub events: Vec<String>,
    /// Time from the end of the load until all replicas had caught up, in milliseconds.
    pub whole_after_ms: u64,
    /// Time from the end of the load until no transaction was in doubt, in milliseconds.
    pub certain_after_ms: u64,
}

impl RunResult {
    /// Whether the run is valid, passed all checks and met all requirements.
    #[must_use]
    pub fn holds(&self) -> bool {
        self.invalid.is_none() && self.missed.is_empty() && self.checks.iter().all(Check::holds)
    }

    /// Number of violations and undecided cases.
    #[must_use]
    pub fn violations(&self) -> usize {
        self.checks.iter().map(|check| check.violations + check.undecided).sum()
    }

    /// Creates the result of a run that ended before it could be checked.
    #[must_use]
    pub fn invalid(seed: u64, why: String) -> Self {
        Self { seed, invalid: Some(why), ..Self::default() }
    }
}

/// Marks the error of a request that the cluster should have served.
#[derive(Debug, thiserror::Error)]
#[error("the cluster does not serve, although it has no fault")]
pub struct Stall;

/// Debugging data of a run.
#[derive(Default)]
pub struct Evidence {
    /// The histories by keyspace, with one operation per line.
    pub histories: BTreeMap<String, String>,
}

/// Executes one run.
///
/// # Errors
/// The run proves nothing: a fault could not be injected, verified or removed, or the cluster did not answer
/// ([`Stall`]).
pub async fn run(
    cluster: &mut Cluster,
    scenario: &Scenario,
    parameters: &PlanParameters,
    seed: u64,
    porcupine: Option<&Path>,
) -> Result<(RunResult, Evidence)> {
    let healed = heal::all(&mut *cluster.backend).await;
    healed.context("cannot start a run, because faults of an earlier run are still present")?;
    let context = Arc::new(LoadContext::new(seed));
    let tag = format!("{}-{seed}", now() % 1_000_000);
    let grounds = prepare(&cluster.client, &context, &tag, parameters.mode, scenario.replicas).await.context(Stall)?;
    cluster.keyspaces.clone_from(&grounds.names);
    let epochs_before = epochs(cluster, &grounds.names).await?;
    let plan = scenario.plan(seed, parameters);

    let added = added_connections(cluster, &scenario.bars).await?;
    let mirror_clients = if scenario.has_mirrors { connect_to_each_router(cluster).await? } else { Vec::new() };
    let mut load = LoadClients::start(cluster, &context, &grounds, parameters.has_zones).await?;
    load.add_clients(&added, &context, &grounds);
    if parameters.has_zones {
        load.add_readers(cluster, &context, &grounds).await?;
    }
    for (client, number) in mirror_clients.into_iter().zip(FIRST_MIRROR..) {
        load.tellers.spawn(grounds.mirrors.clone().run(client, number, MIRROR_READ_EVERY));
    }
    let repeat = |change| {
        changes::repeat(context.clone(), cluster.client.admin(), grounds.names.clone(), change, parameters.has_zones)
    };
    let changing: JoinSet<Vec<Check>> = scenario.change.map(repeat).into_iter().collect();
    let began = now();
    let conducted = conduct(cluster, &plan, scenario.change.is_some(), &grounds.names, &context, began).await;
    context.stop();
    let ended = now();
    let (mut records, mut lists) = load.finish().await?;
    let (injected, events) = conducted?;
    records.join(grounds.records);

    let mut checks = changing.join_all().await.concat();
    cluster.until_led(&grounds.names, LED_WITHIN).await.context(Stall)?;
    let in_doubt = until_decided(&cluster.client, TransactionStage::Decided, DOUBT_AT_MOST).await.context(Stall)?;
    let certificates =
        if scenario.loses_disks { LossCertificates::MayBeIncomplete } else { LossCertificates::Complete };
    let health = until_healthy(&cluster.client, &grounds.names, certificates, WHOLE_WITHIN).await;
    let health = health.and_then(ClusterHealth::require);
    let money = grounds.bank.judge(&cluster.client).await.context(Stall)?;
    let last = lists::read_all(&cluster.client, &grounds.shelves, &lists, LAST_READER).await;
    lists.logs.push(last.context("cannot read all lists at the end").context(Stall)?);

    let BankRecords { transfers, schedules, mut failures, .. } = std::mem::take(&mut *grounds.bank.records());
    failures.join(lists.failures.clone());
    for mut client in load.leaderless.join_all().await {
        client.read_all().await;
        checks.push(client.check);
        failures.join(client.failures);
    }

    let unhealthy = health.as_ref().err().map(|error| format!("{error:#}"));
    checks.extend([
        Check { violations: in_doubt.count, ..Check::new("no transaction in doubt 5 s after the load", 1, "cluster") },
        Check::new("all replicas in sync", 1, "cluster").with_violations(unhealthy.into_iter()),
        prefixed("bank", money),
        judge::whole_reads(&grounds.whole_reads),
    ]);
    if scenario.has_mirrors {
        checks.extend(judge::mirrors(&grounds.mirrors));
    }
    let mut outcome = RunResult {
        seed,
        checks,
        events,
        measured: Measurements {
            operations: records.logs.values().flatten().map(|log| log.len() as u64).sum(),
            transaction_failures: failures.by_code.iter().map(|(code, number)| ((*code).to_owned(), *number)).collect(),
            ..measure(&records.samples, &injected, began, ended)
        },
        transfers: transfers.len() as u64,
        schedules,
        failed_like: records.failures.examples.values().chain(failures.examples.values()).cloned().collect(),
        certain_after_ms: if in_doubt.count == 0 { millis(in_doubt.took) } else { 0 },
        ..RunResult::default()
    };
    let mut evidence = Evidence::default();
    if let Ok(health) = &health {
        outcome.whole_after_ms = millis(health.took);
        outcome.certified = health.certificates.iter().map(|one| one.acknowledged_lost).sum();
        let mut seen_epochs: BTreeSet<_> = health.status.groups.iter().map(|g| (GroupId(g.id), g.epoch)).collect();
        for ground in &grounds.all {
            let history = records.take_history(&ground.name);
            let receipts = history.operations().iter().filter_map(|operation| operation.receipt.as_ref());
            seen_epochs.extend(receipts.map(|receipt| (receipt.group, receipt.position.epoch.0)));
            outcome.local_reads += judge::count_local_reads(&history, injected.first().map_or(began, |fault| fault.at));
            // An altered keyspace passes through `sync`, the only mode in which the checkers accept local reads.
            let passes_sync = scenario.change == Some(Change::Alter) && ground.mode.is_strict();
            let mode = if passes_sync { Mode::Sync } else { ground.mode };
            let (judged, history) =
                judge_keyspace(cluster, &ground.name, mode, history, &injected, health, porcupine).await?;
            if !judged.checks.iter().all(Check::holds) {
                evidence.histories.insert(ground.name.clone(), judge::text_of(&history));
            }
            let lost = if ground.mode.may_lose_writes() { &mut outcome.lost_async } else { &mut outcome.lost_sync };
            *lost += judged.lost.len();
            outcome.checks.extend(judged.checks.into_iter().map(|check| prefixed(ground.mode.name(), check)));
        }
        outcome.failovers = count_failovers(&epochs_before, &seen_epochs);
        if parameters.has_zones && grounds.all.iter().any(|ground| ground.mode == Mode::Sync) {
            outcome.checks.push(judge::has_local_reads(outcome.local_reads));
        }
    }
    let history = lists.history();
    let judging = tokio::task::spawn_blocking(move || (judge::lists(&history), history)).await;
    let (listed, history) = judging.context("the list checker stopped unexpectedly")?;
    if !listed.holds() {
        let lines: Vec<String> = history.transactions().iter().map(ToString::to_string).collect();
        evidence.histories.insert("lists".to_owned(), lines.join("\n"));
    }
    outcome.checks.push(listed);
    outcome.missed = missed(scenario, parameters.mode, &outcome);
    outcome.stalled = scenario.bars.first_ack.is_some() && !outcome.measured.never_again.is_empty();
    cluster.drop_keyspaces().await.context(Stall)?;
    Ok((outcome, evidence))
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

fn prefixed(prefix: &str, check: Check) -> Check {
    Check { name: format!("{prefix}: {}", check.name), ..check }
}

async fn epochs(cluster: &Cluster, keyspaces: &[String]) -> Result<BTreeMap<GroupId, u64>> {
    let status = cluster.client.admin().status(None).await.context("cannot read the cluster status")?;
    let ours = status.groups.iter().filter(|group| keyspaces.contains(&group.keyspace));
    Ok(ours.map(|group| (GroupId(group.id), group.epoch)).collect())
}

/// Returns a connection for each client that the requirements need beside the regular ones.
async fn added_connections(cluster: &mut Cluster, bars: &Requirements) -> Result<Vec<Client>> {
    let mut connections = Vec::new();
    // Regular clients rarely receive the errors of the first router, because they leave a router that answers late.
    if bars.error.is_some() {
        connections = vec![cluster.connect_to_first(DEADLINE * 3).await?; FIRST_ROUTER_CLIENTS];
    }
    if bars.last_failure.is_some() {
        for _ in 0..SEPARATE_CLIENTS {
            connections.push(cluster.connect(0, DEADLINE).await?);
        }
    }
    Ok(connections)
}

async fn connect_to_each_router(cluster: &Cluster) -> Result<Vec<Client>> {
    let mut connections = Vec::new();
    for router in 0..cluster.backend.routers().len() {
        connections.push(cluster.connect(router, DEADLINE).await?);
    }
    Ok(connections)
}

#[derive(Default)]
struct LoadClients {
    clients: JoinSet<ClientRecords>,
    tellers: JoinSet<()>,
    appenders: JoinSet<ListRecords>,
    leaderless: JoinSet<LeaderlessClient>,
}

impl LoadClients {
    async fn start(
        cluster: &Cluster,
        context: &Arc<LoadContext>,
        grounds: &LoadSetup,
        has_zones: bool,
    ) -> Result<Self> {
        // Across zones, a snapshot beside the load can time out, so the one that must succeed comes first.
        if has_zones {
            grounds.bank.statement(&cluster.client, 0, Statement::AtCut).await?;
        }

        let mut load = LoadClients::default();
        // Use two connections. Each prefers a different router.
        let connections = [cluster.connect(1, DEADLINE).await?, cluster.connect(0, DEADLINE).await?];
        for client in leaderless::clients(&connections, &grounds.leaderless) {
            load.leaderless.spawn(client.run(context.clone(), crate::load::CLIENT_PAUSE));
        }
        let mut number = 0;
        for ground in &grounds.all {
            let keyspace = |at: u64| {
                let connection = &connections[usize::try_from(at).unwrap_or(0) % connections.len()];
                connection.keyspace(&ground.name)
            };
            for place in &ground.probes {
                load.clients.spawn(probe(place).run(context.clone(), keyspace(0), number));
            }
            for _ in 0..CLIENTS {
                load.clients.spawn(client(ground, number).run(context.clone(), keyspace(number / 4), number));
                number += 1;
            }
        }
        for teller in 0..TRANSFERS + STATEMENTS {
            let client = cluster.connect(0, DEADLINE).await?;
            let bank = grounds.bank.clone();
            if teller < TRANSFERS {
                load.tellers.spawn(bank.transfers(client, number + teller, TRANSFER_EVERY));
            } else if teller == TRANSFERS {
                // Only later snapshots can meet a fault, so this one must succeed. It needs up to four log entries in a
                // row, which can exceed the deadline of the load on a busy machine.
                if !has_zones {
                    bank.statement(&cluster.client, number + teller, Statement::AtCut).await?;
                }
                load.tellers.spawn(bank.statements(client, number + teller, SNAPSHOT_EVERY, Statement::AtCut));
            } else {
                load.tellers.spawn(bank.statements(client, number + teller, STATEMENT_EVERY, Statement::Snapshot));
            }
        }
        number += TRANSFERS + STATEMENTS;
        let began = now();
        for appender in 0..APPENDERS {
            let client = cluster.connect(usize::try_from(appender % 2).unwrap_or(0), DEADLINE).await?;
            let (context, shelves) = (context.clone(), grounds.shelves.clone());
            load.appenders.spawn(lists::appends(context, client, shelves, number + appender, began));
        }
        number += APPENDERS;
        for (client, number) in connections.into_iter().zip([number, number + 2]) {
            load.tellers.spawn(grounds.whole_reads.clone().write(client.clone(), number, WHOLE_READ_EVERY));
            load.tellers.spawn(grounds.whole_reads.clone().read(client, number + 1, WHOLE_READ_EVERY));
        }
        Ok(load)
    }

    /// Adds one client for each connection.
    fn add_clients(&mut self, connections: &[Client], context: &Arc<LoadContext>, grounds: &LoadSetup) {
        let numbered = (FIRST_ADDED_CLIENT..).zip(grounds.all.iter().cycle());
        for (connection, (number, ground)) in connections.iter().zip(numbered) {
            let keyspace = connection.keyspace(&ground.name);
            self.clients.spawn(client(ground, number).run(context.clone(), keyspace, number));
        }
    }

    /// Adds a reader for each router and group, so that a group without a primary does not delay the other reads.
    async fn add_readers(&mut self, cluster: &Cluster, context: &Arc<LoadContext>, grounds: &LoadSetup) -> Result<()> {
        let mut number = FIRST_READER;
        for router in 0..cluster.backend.routers().len() {
            let connection = cluster.connect(router, DEADLINE).await?;
            for ground in grounds.all.iter().filter(|ground| ground.mode.is_strict()) {
                for probe in &ground.probes {
                    let keys = ground.keys.iter().filter(|key| key.group == probe.group).chain([probe]);
                    let keyspace = connection.keyspace(&ground.name);
                    self.clients.spawn(read(context.clone(), keyspace, keys.cloned().collect(), number));
                    number += 1;
                }
            }
        }
        Ok(())
    }

    async fn finish(&mut self) -> Result<(ClientRecords, ListRecords)> {
        let (mut records, mut lists) = (ClientRecords::default(), ListRecords::default());
        while let Some(ended) = self.clients.join_next().await {
            records.join(ended.context("a client of the load stopped unexpectedly")?);
        }
        while let Some(ended) = self.tellers.join_next().await {
            ended.context("a bank client stopped unexpectedly")?;
        }
        while let Some(ended) = self.appenders.join_next().await {
            lists.join(ended.context("a list client stopped unexpectedly")?);
        }
        Ok((records, lists))
    }
}

/// The next step of a plan.
enum PlanStep {
    Strike(usize),
    /// Removes a fault, but not before this time.
    Heal(InjectedFault, u64),
}

/// Injects and removes faults as planned. Then waits until the load has run for its minimum time.
///
/// With `keeps_gaps`, a fault that ends late delays the rest of the plan. The restart of a pod can otherwise use up the
/// gaps in which splits and alters proceed.
async fn conduct(
    cluster: &mut Cluster,
    plan: &Plan,
    keeps_gaps: bool,
    keyspaces: &[String],
    context: &LoadContext,
    began: u64,
) -> Result<(Vec<InjectedFault>, Vec<String>)> {
    let mut injector = FaultInjector {
        admin: cluster.client.admin(),
        backend: &mut *cluster.backend,
        keyspaces,
        last: None,
        hurt: BTreeSet::new(),
    };
    let mut agenda: BTreeMap<(u64, usize), PlanStep> = BTreeMap::new();
    for (place, event) in plan.events.iter().enumerate() {
        agenda.insert((began + nanos(event.at), place), PlanStep::Strike(place));
    }
    let (mut all, mut records) = (Vec::new(), Vec::new());
    let end = began + nanos(plan.load);
    let before = context.finished_operations();
    let mut number = plan.events.len();
    let mut delay = 0;
    while let Some(((at, _), next)) = agenda.pop_first() {
        sleep_until(at + delay).await;
        let second = |at: u64| between(began, at).as_secs_f64();
        match next {
            PlanStep::Strike(place) => {
                let event = &plan.events[place];
                let injected = injector.strike(event.fault, event.target).await?;
                records.push(format!("{:.2} s  {}: {}", second(injected.at), injected.member, injected.fault));
                // A late fault keeps its duration. Its end keeps its place in the plan, so no later step overtakes it.
                let [planned, until] =
                    [at, injected.at].map(|start| event.lasts.map_or(end, |lasts| start + nanos(lasts)));
                agenda.insert((planned, number), PlanStep::Heal(injected.clone(), until));
                number += 1;
                all.push(injected);
            }
            PlanStep::Heal(injected, until) => {
                sleep_until(until).await;
                injector.heal(&injected).await?;
                records.push(format!("{:.2} s  {}: end of {}", second(now()), injected.member, injected.fault));
                if keeps_gaps {
                    delay = now().saturating_sub(at);
                }
            }
        }
    }
    sleep_until(end + delay).await;
    let latest = end + delay + nanos(LONGER_AT_MOST);
    while context.finished_operations() < before + OPERATIONS && now() < latest {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Ok((all, records))
}

/// Reads the final values of a keyspace and checks its history. Also returns that history.
async fn judge_keyspace(
    cluster: &Cluster,
    name: &str,
    mode: Mode,
    history: History,
    injected: &[InjectedFault],
    health: &ClusterHealth,
    porcupine: Option<&Path>,
) -> Result<(KeyspaceChecks, History)> {
    let name = name.to_owned();
    let health = health.clone();
    let finals = final_reads(&cluster.client, &name, mode).await.context(Stall)?;
    let gone = gone(injected, &health, &name);
    let judging = tokio::task::spawn_blocking(move || {
        let mut judged = shared_judge::keyspace(&name, mode, &history, &finals, &health);
        if mode.may_lose_writes() {
            judged.checks.push(judge::certified(&name, &history, &health.certificates, &gone));
        }
        (judged, history)
    });
    let (mut judged, history) = judging.await.context("a checker stopped unexpectedly")?;

    if let Some(program) = porcupine
        && !mode.may_lose_writes()
    {
        judged.checks.push(judge::porcupine(program, &history).await?);
    }
    Ok((judged, history))
}

/// Returns the groups of keyspace `name` in which the primary has lost its disk.
fn gone(injected: &[InjectedFault], health: &ClusterHealth, name: &str) -> BTreeSet<GroupId> {
    let ours = health.status.groups.iter().filter(|group| group.keyspace == name);
    let ours: BTreeSet<GroupId> = ours.map(|group| GroupId(group.id)).collect();
    let lost = injected.iter().filter(|injected| injected.fault == Fault::LoseDisk);
    lost.flat_map(|injected| injected.led.intersection(&ours).copied()).collect()
}

fn missed(scenario: &Scenario, mode: Option<Mode>, outcome: &RunResult) -> Vec<String> {
    let bars = scenario.bars;
    let measured = &outcome.measured;
    let mut missed = Vec::new();
    if measured.operations < OPERATIONS {
        missed.push(format!(
            "the run had only {} operations, but at least {OPERATIONS} are required",
            measured.operations
        ));
    }
    if bars.stalls_raft && mode == Some(Mode::Raft) {
        missed.extend(missed_stall(measured));
    } else if let Some(bar) = bars.first_ack {
        missed.extend(missed_first_ack(measured, bar));
    }
    if let Some(code) = bars.error.filter(|code| !measured.failures.contains_key(*code)) {
        missed.push(format!("no request failed with {code}; errors: {:?}", measured.failures));
    }
    if let Some(code) = bars.forbidden_error
        && (measured.failures.contains_key(code) || measured.transaction_failures.contains_key(code))
    {
        missed.push(format!("requests failed with {code}, although none may"));
    }
    if let Some(bar) = bars.pause.filter(|bar| measured.longest_pause_ms > millis(*bar)) {
        missed.push(format!(
            "{} acknowledged no write for {} ms, starting {} ms after the start of the load; limit {} ms",
            GroupId(measured.paused_group),
            measured.longest_pause_ms,
            measured.paused_at_ms,
            millis(bar)
        ));
    }
    if let Some(bar) = bars.last_pause.map(millis).filter(|bar| measured.last_pause_ms > *bar) {
        missed.push(format!("the last fault paused writes for {} ms; limit {bar} ms", measured.last_pause_ms));
    }
    if bars.no_failure && !(measured.failures.is_empty() && measured.transaction_failures.is_empty()) {
        missed.push(format!(
            "failed requests: {:?}, failed transactions and leaderless requests: {:?}",
            measured.failures, measured.transaction_failures
        ));
    }
    if let Some(bar) = bars.last_failure.map(millis).filter(|bar| measured.last_failure_ms > *bar) {
        missed.push(format!(
            "a request failed that began {} ms after the fault; limit {bar} ms",
            measured.last_failure_ms
        ));
    }
    if bars.no_failover && outcome.failovers > 0 {
        missed.push(format!("{} failovers, although none is allowed", outcome.failovers));
    }
    missed
}

fn missed_first_ack(measured: &Measurements, bar: Duration) -> Option<String> {
    let never = &measured.never_again;
    if !never.is_empty() {
        return Some(format!("no acknowledged write after a fault in groups {never:?}"));
    }
    let Some(worst) = measured.first_acks_ms.last() else {
        return Some("no fault affected the primary of a group".to_owned());
    };
    let limit = millis(bar);
    (*worst > limit).then(|| format!("first acknowledged write after {worst} ms, limit {limit} ms"))
}

/// Checks that `raft` groups acknowledge no write while the links are blocked, and recover within 5 s afterwards.
/// Returns a description of the unmet requirement, if any.
fn missed_stall(measured: &Measurements) -> Option<String> {
    let early = measured.first_acks_ms.first().filter(|ms| **ms < millis(PARTIAL_LINKS_LAST));
    let early = early.map(|ms| format!("raft acknowledged a write after {ms} ms, although it must stall"));
    early.or_else(|| missed_first_ack(measured, PARTIAL_LINKS_LAST + Duration::from_secs(5)))
}

//! Starts each workload that the mode supports, and collects the verdicts.

use super::moves::Moves;
use super::plan::Plan;
use super::{Outcome, feeds, increments, locks, rows, writers};
use crate::site::{Part, SERVICE, Site, Zone, listing_routers, ms};
use fulcrum_api::task;
use fulcrum_client::{Client, Config, Mode};
use fulcrum_lab::checked_load::bank::{Account, Bank, Statement};
use fulcrum_lab::checked_load::health::{self, LossCertificates, TransactionStage};
use fulcrum_lab::checked_load::judge::{self, Check};
use fulcrum_lab::checked_load::mirrors::Mirrors;
use fulcrum_lab::checked_load::traffic::{OperationMix, Pace, Traffic, levels_of};
use fulcrum_lab::checked_load::whole_reads::WholeReads;
use fulcrum_lab::checked_load::{ClientRecords, DEADLINE, LoadContext, PlacedKey, leaderless, now, spec};
use fulcrum_test_support::eventually;
use fulcrum_types::KeyspaceId;
use futures::FutureExt;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;

/// The keyspace of the single keys in the ordered modes.
const KEYS: &str = "keys";
/// The keyspace of all other workloads.
pub const ROWS: &str = "rows";
const GROUPS: u32 = 2;
/// The cluster must recover within this time after its last fault. Most calls have it as their deadline.
pub const RECOVERY: Duration = ms(45_000);
const MIX: OperationMix = OperationMix { reads: 50, puts: 30, compare_and_sets: 15, deletes: 5 };
const PAUSE: Duration = ms(100);

/// What a workload needs.
#[derive(Clone)]
pub struct Workload {
    pub client: Client,
    pub context: Arc<LoadContext>,
    history: Arc<Mutex<Vec<String>>>,
}

impl Workload {
    /// Adds a response to the history that a replay must repeat.
    pub fn record(&self, what: impl std::fmt::Display) {
        tracing::debug!("{what}");
        self.history.lock().push(format!("{} {what}", now()));
    }
}

/// The running workloads.
pub struct Load {
    mode: Mode,
    /// Its client is the site's observer.
    shared: Workload,
    keyspaces: Vec<String>,
    tasks: Vec<JoinHandle<Vec<Check>>>,
    single_keys: Vec<JoinHandle<ClientRecords>>,
    bank: Option<Arc<Bank>>,
    whole_reads: Option<Arc<WholeReads>>,
    mirrors: Option<Arc<Mirrors>>,
}

/// The clients of zone c know only the address of the Service.
pub fn client_in(zone: Zone) -> Client {
    let config = if zone == Zone::C { Config::new(SERVICE.to_string()) } else { listing_routers(zone) };
    Client::new(config.deadline(RECOVERY)).unwrap()
}

impl Load {
    pub async fn start(site: &Site, plan: &Plan) -> Self {
        let mode = plan.mode;
        let conflicts = plan.seed as usize % 3;
        let of_keys = match mode {
            Mode::Leaderless => leaderless::keyspaces(KEYS, 3)[conflicts].clone(),
            _ => (KEYS.to_owned(), spec(mode, GROUPS, 3)),
        };
        let mut specs = [(ROWS.to_owned(), spec(mode, GROUPS, 3)), of_keys];
        specs.iter_mut().for_each(|(_, spec)| spec.zones = plan.zones.map(str::to_owned));
        let ids = site.create(&specs).await;

        let context = Arc::new(LoadContext::new(plan.seed));
        let shared = Workload { client: site.observer.clone(), context, history: Arc::default() };
        let keyspaces = specs.map(|(name, _)| name).into();
        let mut load = Self {
            mode,
            shared,
            keyspaces,
            tasks: Vec::new(),
            single_keys: Vec::new(),
            bank: None,
            whole_reads: None,
            mirrors: None,
        };
        rows::fill(&site.observer).await;
        load.await_health().await;

        if matches!(mode, Mode::Sync | Mode::Raft | Mode::Paxos) {
            load.start_bank(ids[0]).await;
            load.start_whole_reads(ids[0]);
            load.spawn(Zone::B, locks::contend);
        }
        load.spawn(Zone::ALL[fastrand::usize(..3)], rows::read);
        if mode == Mode::Leaderless {
            load.start_leaderless(conflicts);
            return load;
        }

        load.start_single_keys().await;
        load.spawn(Zone::ALL[fastrand::usize(..3)], move |workload| increments::copy(workload, mode.may_lose_writes()));
        if !mode.may_lose_writes() || plan.spares_nodes {
            load.spawn(Zone::ALL[fastrand::usize(..3)], writers::write_and_watch);
            load.spawn(Zone::ALL[fastrand::usize(..3)], move |workload| feeds::append_and_read(workload, mode));
            load.start_mirrors();
        }
        load
    }

    /// Runs a workload on the host of a zone's clients.
    fn spawn<F>(&mut self, zone: Zone, run: impl FnOnce(Workload) -> F + Send + 'static)
    where
        F: Future<Output = Vec<Check>> + Send,
    {
        let shared = self.shared.clone();
        let task = async move { run(Workload { client: client_in(zone), ..shared }).await };
        self.tasks.push(Part::Clients(zone).host().spawn(task.boxed()));
    }

    async fn start_single_keys(&mut self) {
        let keyspace = self.shared.client.keyspace(KEYS);
        let keys =
            task::try_join_all((0..4).map(|number| PlacedKey::locate(&keyspace, format!("k{number}")))).await.unwrap();
        let pace = Pace::RandomPause { mean: PAUSE, after_error: PAUSE };
        let traffic = Traffic::new(keys, MIX, pace).with_levels(levels_of(self.mode));

        for zone in Zone::ALL {
            let traffic = traffic.clone();
            let context = self.shared.context.clone();
            let run =
                async move { traffic.run(context, client_in(zone).keyspace(KEYS).within(DEADLINE), zone as u64).await };
            self.single_keys.push(Part::Clients(zone).host().spawn(run));
        }
    }

    fn start_leaderless(&mut self, conflicts: usize) {
        self.spawn(Zone::A, writers::insert_without_leader);
        for zone in Zone::ALL {
            self.spawn(zone, move |Workload { client, context, .. }| async move {
                let keyspace = client.keyspace(&leaderless::keyspaces(KEYS, 3)[conflicts].0).within(2 * DEADLINE);
                let client = leaderless::LeaderlessClient::new(keyspace, leaderless::CONFLICTS[conflicts], zone as u64);
                let mut client = client.run(context, PAUSE).await;
                client.read_all().await;
                vec![client.check]
            });
        }
    }

    async fn start_bank(&mut self, id: KeyspaceId) {
        let account = |number| Account { keyspace: ROWS.into(), id, key: format!("account/{number}").into() };
        let bank = Bank::open(&self.shared.client, self.shared.context.clone(), (0..5).map(account).collect()).await;
        let bank = self.bank.insert(bank.unwrap()).clone();

        for (zone, kind) in Zone::ALL.into_iter().zip([Statement::Snapshot, Statement::Validated, Statement::AtCut]) {
            let bank = bank.clone();
            self.spawn(zone, move |Workload { client, .. }| async move {
                let transfers = bank.clone().transfers(client.clone(), zone as u64, 4 * PAUSE);
                tokio::join!(transfers, bank.statements(client, 10 + zone as u64, 9 * PAUSE, kind));
                Vec::new()
            });
        }
    }

    /// Each reader uses another router than the writer, so its router learns of commits only from reads.
    fn start_whole_reads(&mut self, id: KeyspaceId) {
        let reads = self.whole_reads.insert(WholeReads::new(self.shared.context.clone(), ROWS, id)).clone();
        for zone in Zone::ALL {
            let reads = reads.clone();
            self.spawn(zone, move |Workload { client, .. }| async move {
                match zone {
                    Zone::A => reads.write(client, 20, PAUSE).await,
                    _ => reads.read(client, 20 + zone as u64, 3 * PAUSE).await,
                }
                Vec::new()
            });
        }
    }

    /// The clients use different routers, so each learns of the other's writes only from the groups.
    fn start_mirrors(&mut self) {
        let mirrors = self.mirrors.insert(Mirrors::new(self.shared.context.clone(), ROWS, self.mode)).clone();
        for zone in [Zone::A, Zone::B] {
            let mirrors = mirrors.clone();
            self.spawn(zone, move |Workload { client, .. }| async move {
                mirrors.run(client, 30 + zone as u64, PAUSE).await;
                Vec::new()
            });
        }
    }

    /// Asks for one more group in each keyspace. The request may fail, because etcd can be down.
    pub fn split(&self) {
        let admin = self.shared.client.admin();
        task::spawn(async move {
            for keyspace in admin.list_keyspaces().await.unwrap_or_default() {
                let groups = keyspace.target_groups.unwrap_or(keyspace.groups.len() as u32);
                let _ = admin.scale_keyspace(&keyspace.name, groups + 1).await;
            }
        });
    }

    async fn await_health(&self) -> health::ClusterHealth {
        let waiting = health::until_healthy(&self.shared.client, &self.keyspaces, LossCertificates::Complete, RECOVERY);
        waiting.await.unwrap().require().unwrap()
    }

    /// Stops the clients, waits for the cluster to recover, and runs all checks. No fault may be present.
    pub async fn judge(mut self, moves: Option<Moves>) -> Outcome {
        let observer = self.shared.client.clone();
        self.shared.context.stop();
        let mut checks = task::try_join_all(self.tasks.drain(..)).await.unwrap().concat();
        let mut records = ClientRecords::from_iter(task::try_join_all(self.single_keys.drain(..)).await.unwrap());

        if let Some(moves) = moves {
            checks.extend(moves.judge().await);
        }
        let splits = eventually!("all splits have ended", {
            let keyspaces = observer.admin().list_keyspaces().await.ok()?;
            let rows = keyspaces.iter().find(|keyspace| keyspace.name == ROWS)?;
            keyspaces
                .iter()
                .all(|keyspace| keyspace.target_groups.is_none())
                .then(|| rows.groups.len() - GROUPS as usize)
        });
        checks.push(Check::new("every split ends", splits, "splits"));
        let health = self.await_health().await;

        if let Some(bank) = &self.bank {
            let pending = health::until_decided(&observer, TransactionStage::Decided, RECOVERY).await.unwrap();
            assert_eq!(pending.count, 0, "transactions stay in doubt");
            checks.push(bank.judge(&observer).await.unwrap());
            let schedules = bank.records().schedules;
            checks.push(Check::new("transfers have voted in parallel", schedules.parallel, "commits"));
            checks.push(Check::new("transfers have voted with the home group last", schedules.home_last, "commits"));
            self.shared.record(format_args!("transfers took {:?}", bank.records().transfers));
            self.shared.record(format_args!("{:?}", bank.records().failures));
        }
        if let Some(check) = self.whole_reads.as_ref().map(|reads| reads.judge()) {
            self.shared.record(format_args!("{} whole reads", check.judged));
            checks.push(check);
        }
        for check in self.mirrors.iter().flat_map(|mirrors| mirrors.judge()) {
            self.shared.record(format_args!("{}: {}", check.name, check.judged));
            checks.push(check);
        }
        if self.mode.is_ordered() {
            let history = records.take_history(KEYS);
            let finals = judge::final_reads(&observer, KEYS, self.mode).await.unwrap();
            checks.extend(judge::keyspace(KEYS, self.mode, &history, &finals, &health).checks);
            history.operations().iter().for_each(|operation| self.shared.record(format_args!("{operation:?}")));
        }

        let history = std::mem::take(&mut *self.shared.history.lock());
        Outcome { checks, history, took: fulcrum_sim_hosts::elapsed() }
    }
}

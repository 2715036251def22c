//! The load of the upgrade test: recorded reads and writes in all five modes, and transfers between accounts.

use crate::processes::support::TIMEOUT;
use fulcrum_client::Client;
use fulcrum_lab::checked_load::bank::{Account, Bank, Statement, TransactionLimits};
use fulcrum_lab::checked_load::health::{
    LossCertificates, TransactionStage, create_keyspaces, until_decided, until_healthy,
};
use fulcrum_lab::checked_load::inserts::Inserter;
use fulcrum_lab::checked_load::traffic::{OperationMix, Pace, Traffic};
use fulcrum_lab::checked_load::{ClientRecords, LoadContext, PlacedKey, between, judge, spec};
use fulcrum_types::{GroupId, Level, Mode};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

/// The keyspace of the accounts. Each other keyspace has the name of its mode, and one group.
pub const BANK: &str = "bank";
const ORDERED: [Mode; 4] = [Mode::Sync, Mode::Async, Mode::Raft, Mode::Paxos];
const PAUSE: Duration = Duration::from_millis(50);

pub struct Load {
    context: Arc<LoadContext>,
    clients: JoinSet<ClientRecords>,
    leaderless: Arc<Inserter>,
    bank: Arc<Bank>,
    tasks: JoinSet<()>,
}

impl Load {
    pub async fn start(client: &Client) -> Self {
        let modes = ORDERED.into_iter().chain([Mode::Leaderless]).map(|mode| (mode.name(), mode));
        let keyspaces = [(BANK, Mode::Raft)].into_iter().chain(modes);
        let keyspaces: Vec<_> = keyspaces.map(|(name, mode)| (name.to_owned(), spec(mode, 1, 3))).collect();
        let id = create_keyspaces(client, &keyspaces).await.unwrap()[0];
        let context = Arc::new(LoadContext::new(1));
        let accounts = (0..12).map(|number| Account { keyspace: BANK.into(), id, key: number.to_string().into() });
        let limits = TransactionLimits { deadline: TIMEOUT, attempts: None };
        let bank = Bank::open_with_limits(client, context.clone(), accounts.collect(), limits).await.unwrap();
        let (mut clients, mut tasks) = (JoinSet::new(), JoinSet::new());
        tasks.spawn(bank.clone().transfers(client.clone(), 0, 4 * PAUSE));
        tasks.spawn(bank.clone().statements(client.clone(), 1, 10 * PAUSE, Statement::Snapshot));
        for mode in ORDERED {
            let group = GroupId(client.admin().status(Some(mode.name())).await.unwrap().groups[0].id);
            let keys = (0..8).map(|key| PlacedKey { key: key.to_string().into(), group });
            let traffic = Traffic::new(keys.collect(), OperationMix::READS_AND_PUTS, Pace::Pause(PAUSE))
                .with_levels(&[mode.level_of_writes(), Level::Session]);
            clients.spawn(traffic.run(context.clone(), client.keyspace(mode.name()), clients.len() as u64 + 2));
        }
        let leaderless = Inserter::new(client.keyspace(Mode::Leaderless.name()));
        tasks.spawn(leaderless.clone().run(context.clone(), 0, 2 * PAUSE));
        Self { context, clients, leaderless, bank, tasks }
    }

    /// Stops the load. Checks that no request has failed, and that the histories keep all guarantees.
    pub async fn check(self, client: &Client) {
        self.context.stop();
        self.tasks.join_all().await;
        let mut records: ClientRecords = self.clients.join_all().await.into_iter().collect();
        records.failures.join(self.leaderless.records().failures.clone());
        records.failures.join(self.bank.records().failures.clone());
        assert!(records.failures.by_code.is_empty(), "{:#?}", records.failures);
        assert_eq!(self.leaderless.find_lost().await.unwrap(), []);
        let written = self.leaderless.records().acknowledged.len();

        let groups = client.admin().status(Some(BANK)).await.unwrap().groups;
        assert!(groups.iter().filter(|group| group.slots > 0).count() > 1, "no group has split");
        assert_eq!(until_decided(client, TransactionStage::Resolved, TIMEOUT).await.unwrap().count, 0);
        let mut checks = vec![self.bank.judge(client).await.unwrap()];
        for mode in ORDERED {
            let name = mode.name();
            let health = until_healthy(client, &[name.to_owned()], LossCertificates::Complete, TIMEOUT).await;
            let health = health.unwrap().require().unwrap();
            let finals = judge::final_reads(client, name, mode).await.unwrap();
            let judged = judge::keyspace(name, mode, &records.take_history(name), &finals, &health);
            assert_eq!(judged.lost, [], "{name}");
            checks.extend(judged.checks);
        }
        checks.iter().for_each(|check| assert!(check.holds(), "{check:#?}"));
        let mut times: Vec<Duration> = records.samples.iter().map(|one| between(one.began, one.ended)).collect();
        times.sort_unstable();
        let [median, p99, slowest] = [50, 99, 100].map(|percent| times[(times.len() - 1) * percent / 100]);
        let (requests, transfers, checks) = (times.len(), self.bank.records().transfers.len(), checks.len());
        assert!(transfers > 0 && written > 0);
        println!("{requests} requests, {written} leaderless writes, {transfers} transfers, {checks} checks");
        println!("median {median:.1?}, 99th percentile {p99:.1?}, slowest {slowest:.1?}");
    }
}

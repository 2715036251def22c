//! The load of the upgrade test: recorded reads and writes in all five modes, transfers, and the [`Feed`].

use super::feed::{Calls, FEED, Feed, acknowledged};
use crate::processes::support::TIMEOUT;
use fulcrum_client::Client;
use fulcrum_lab::checked_load::bank::{Account, Bank, Statement, TransactionLimits};
use fulcrum_lab::checked_load::health::{
    LossCertificates, TransactionStage, create_keyspaces, until_decided, until_healthy,
};
use fulcrum_lab::checked_load::traffic::{OperationMix, Pace, Traffic};
use fulcrum_lab::checked_load::{ClientRecords, LoadContext, PlacedKey, between, judge, spec};
use fulcrum_test_load::inserts::Inserter;
use fulcrum_types::{GroupId, Level, Mode};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

/// The keyspace of the accounts. Except for the feed, each other keyspace has the name of its mode.
pub const BANK: &str = "bank";
const ORDERED: [Mode; 4] = [Mode::Sync, Mode::Async, Mode::Raft, Mode::Paxos];
const PAUSE: Duration = Duration::from_millis(50);

pub struct Load {
    context: Arc<LoadContext>,
    clients: JoinSet<ClientRecords>,
    leaderless: Arc<Inserter>,
    bank: Arc<Bank>,
    feed: Feed,
    tasks: JoinSet<()>,
}

impl Load {
    pub async fn start(client: &Client) -> Self {
        let modes = ORDERED.into_iter().chain([Mode::Leaderless]).map(|mode| (mode.name(), mode));
        let keyspaces = [(BANK, Mode::Raft), (FEED, Mode::Sync)].into_iter().chain(modes);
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
        let feed = Feed::start(client.keyspace(FEED), context.clone()).await;
        tasks.spawn(feed.writer.clone().run(context.clone(), 0, 4 * PAUSE));
        Self { context, clients, leaderless, bank, feed, tasks }
    }

    pub fn feed_keys(&self) -> BTreeSet<String> {
        acknowledged(&self.feed.writer)
    }

    pub fn leaderless_keys(&self) -> BTreeSet<String> {
        acknowledged(&self.leaderless)
    }

    /// The sum of all accounts.
    pub fn money(&self) -> i64 {
        self.bank.total()
    }

    /// Stops the load. Checks that no call has failed, not even at a kill, and that the histories keep all guarantees.
    pub async fn check(self, client: &Client) {
        self.context.stop();
        self.tasks.join_all().await;
        let mut records: ClientRecords = self.clients.join_all().await.into_iter().collect();
        let inserters = [self.leaderless, self.feed.writer.clone()];
        let Calls { mut times, failures } = self.feed.check().await;

        records.failures.join(failures);
        records.failures.join(self.bank.records().failures.clone());
        let transfers = self.bank.records().transfers.clone();
        times.extend(&transfers);
        times.extend(records.samples.iter().map(|one| between(one.began, one.ended)));
        let mut calls = times.len();
        for inserter in &inserters {
            let inserted = inserter.records();
            assert!(!inserted.acknowledged.is_empty());
            calls += inserted.acknowledged.len();
            times.push(inserted.slowest);
            records.failures.join(inserted.failures.clone());
        }
        let failed: u64 = records.failures.by_code.values().sum();
        let longest = times.iter().max().unwrap();
        println!("{calls} calls ({} transfers), {failed} failures, longest wait {longest:.1?}", transfers.len());
        assert!(failed == 0 && !transfers.is_empty(), "{:#?}", records.failures);

        for inserter in &inserters {
            assert_eq!(inserter.find_lost().await.unwrap(), []);
        }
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
    }
}

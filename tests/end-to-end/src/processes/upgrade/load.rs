//! The load of the upgrade test: recorded reads and writes in all five modes, and transfers between accounts.

use crate::processes::support::TIMEOUT;
use fulcrum_client::Client;
use fulcrum_lab::recorded::bank::{Account, Bank, Statement};
use fulcrum_lab::recorded::health::{create_keyspaces, until_decided, until_healthy};
use fulcrum_lab::recorded::{ClientRecords, LoadContext, PlacedKey, RecordingClient, between, judge, spec};
use fulcrum_types::{GroupId, Level, Mode};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::sleep;

/// The keyspace of the accounts. Each other keyspace has the name of its mode, and one group.
pub const BANK: &str = "bank";
const ORDERED: [Mode; 4] = [Mode::Sync, Mode::Async, Mode::Raft, Mode::Paxos];
const PAUSE: Duration = Duration::from_millis(50);

pub struct Load {
    context: Arc<LoadContext>,
    clients: JoinSet<ClientRecords>,
    leaderless: JoinHandle<u32>,
    bank: Arc<Bank>,
    tellers: JoinSet<()>,
}

impl Load {
    pub async fn start(client: &Client) -> Self {
        let modes = ORDERED.into_iter().chain([Mode::Leaderless]).map(|mode| (mode.name(), mode));
        let keyspaces = [(BANK, Mode::Raft)].into_iter().chain(modes);
        let keyspaces: Vec<_> = keyspaces.map(|(name, mode)| (name.to_owned(), spec(mode, 1, 3))).collect();
        let id = create_keyspaces(client, &keyspaces).await.unwrap()[0];
        let context = Arc::new(LoadContext::new(1));
        let accounts = (0..12).map(|number| Account { keyspace: BANK.into(), id, key: number.to_string().into() });
        let bank = Bank::open_with_deadline(client, context.clone(), accounts.collect(), TIMEOUT).await.unwrap();
        let (mut clients, mut tellers) = (JoinSet::new(), JoinSet::new());
        tellers.spawn(bank.clone().transfers(client.clone(), 0, 4 * PAUSE));
        tellers.spawn(bank.clone().statements(client.clone(), 1, 10 * PAUSE, Statement::Snapshot));
        for mode in ORDERED {
            clients.spawn(read_and_write(client.clone(), context.clone(), mode, clients.len() as u64 + 2));
        }
        let leaderless = tokio::spawn(write_new_keys(client.clone(), context.clone()));
        Self { context, clients, leaderless, bank, tellers }
    }

    /// Stops the load. Checks that no request has failed, and that the histories keep all guarantees.
    pub async fn check(self, client: &Client) {
        self.context.stop();
        self.tellers.join_all().await;
        let mut records = ClientRecords::default();
        self.clients.join_all().await.into_iter().for_each(|one| records.join(one));
        records.failures.join(self.bank.records().failures.clone());
        assert!(records.failures.by_code.is_empty(), "{:#?}", records.failures);
        let written = self.leaderless.await.unwrap();
        let leaderless = client.keyspace(Mode::Leaderless.name());
        for key in 0..written {
            assert!(leaderless.get(key.to_string()).await.unwrap().value.is_some(), "key {key} is lost");
        }

        let groups = client.admin().status(Some(BANK)).await.unwrap().groups;
        assert!(groups.iter().filter(|group| group.slots > 0).count() > 1, "no slot has moved");
        assert_eq!(until_decided(client, true, TIMEOUT).await.unwrap().count, 0);
        let mut checks = vec![self.bank.judge(client).await.unwrap()];
        for mode in ORDERED {
            let name = mode.name();
            let health = until_healthy(client, &[name.to_owned()], true, TIMEOUT).await.unwrap().require().unwrap();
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

async fn read_and_write(client: Client, context: Arc<LoadContext>, mode: Mode, number: u64) -> ClientRecords {
    let group = GroupId(client.admin().status(Some(mode.name())).await.unwrap().groups[0].id);
    let mut recorder = RecordingClient::new(context.clone(), client.keyspace(mode.name()));
    let (mut rng, strongest) = (context.rng(number), mode.level_of_writes());
    while !context.is_over() {
        let place = PlacedKey { key: rng.u8(..8).to_string().into(), group };
        match rng.u8(..4) {
            0 => drop(recorder.read(&place, strongest).await),
            1 => drop(recorder.read(&place, Level::Session).await),
            _ => drop(recorder.put(&place).await),
        }
        sleep(PAUSE).await;
    }
    recorder.finish()
}

/// Writes the keys 0, 1 and so on to the leaderless keyspace. Returns their number.
async fn write_new_keys(client: Client, context: Arc<LoadContext>) -> u32 {
    let (keyspace, mut written) = (client.keyspace(Mode::Leaderless.name()), 0_u32);
    while !context.is_over() {
        keyspace.put(written.to_string(), "1").await.unwrap();
        written += 1;
        sleep(2 * PAUSE).await;
    }
    written
}

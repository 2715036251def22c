//! A keyspace goes through all ordered modes while clients write and keep a ledger.
//!
//! `MODE_CHANGES=full` selects the acceptance run. It goes through the modes twice, waits for a failover after every
//! crash, and limits the pauses. Run it on an idle machine, with `--nocapture --test-threads 1`.

use crate::in_process::alter::{alter, to_mode, until_changed};
use crate::in_process::support::{TIMEOUT, World};
use fulcrum_client::{Certificate, Client};
use fulcrum_types::{Level, LogPosition, Mode, NodeId, Receipt};
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

/// The modes of one round. The keyspace starts in `async`.
const ROUND: [Mode; 5] = [Mode::Sync, Mode::Raft, Mode::Paxos, Mode::Sync, Mode::Async];
/// The longest pause that a change may cause if no node crashes.
const PAUSE_MAX: Duration = Duration::from_millis(100);

fn is_full() -> bool {
    std::env::var("MODE_CHANGES").is_ok_and(|form| form == "full")
}

fn steps() -> Vec<Mode> {
    ROUND.repeat(if is_full() { 2 } else { 1 })
}

async fn until(what: &str, holds: impl AsyncFn() -> bool) {
    let began = Instant::now();
    while !holds().await {
        assert!(began.elapsed() < 3 * TIMEOUT, "timed out waiting for {what}");
        sleep(Duration::from_millis(2)).await;
    }
}

#[derive(Default)]
struct Ledger {
    acknowledged: Vec<(String, Receipt)>,
    errors: Vec<String>,
    /// The slowest write since the last call of [`Writers::longest_pause`].
    longest: Duration,
    is_closed: bool,
}

/// Clients that write new keys to `cache`.
struct Writers {
    ledger: Arc<Mutex<Ledger>>,
    tasks: JoinSet<()>,
}

impl Writers {
    fn start(client: &Client) -> Self {
        let (ledger, mut tasks) = (Arc::new(Mutex::new(Ledger::default())), JoinSet::new());
        for writer in 0..if is_full() { 4 } else { 1 } {
            let (ledger, cache) = (ledger.clone(), client.keyspace("cache"));
            tasks.spawn(async move {
                for number in (0..).take_while(|_| !ledger.lock().unwrap().is_closed) {
                    let (key, began) = (format!("key/{writer}/{number}"), Instant::now());
                    let result = cache.put(key.clone(), "1").await;
                    ledger.lock().unwrap().record(key, result.map(|w| w.receipt), began);
                    sleep(Duration::from_millis(5)).await;
                }
            });
        }
        Self { ledger, tasks }
    }

    /// Waits for one more write in `mode`. Returns and prints the slowest write since the last call.
    async fn longest_pause(&self, mode: Mode) -> Duration {
        let before = self.ledger.lock().unwrap().acknowledged.len();
        let has_written = async || {
            let ledger = self.ledger.lock().unwrap();
            ledger.acknowledged[before..].iter().any(|(_, r)| r.mode == mode)
        };
        until("a write in the new mode", has_written).await;
        let longest = std::mem::take(&mut self.ledger.lock().unwrap().longest);
        println!("change to {mode}: the longest pause was {longest:.1?}");
        longest
    }

    async fn finish(self) -> Ledger {
        self.ledger.lock().unwrap().is_closed = true;
        self.tasks.join_all().await;
        std::mem::take(&mut self.ledger.lock().unwrap())
    }
}

impl Ledger {
    fn record(&mut self, key: String, result: Result<Receipt, fulcrum_client::Error>, began: Instant) {
        self.longest = self.longest.max(began.elapsed());
        match result {
            Ok(receipt) => self.acknowledged.push((key, receipt)),
            Err(error) => self.errors.push(error.to_string()),
        }
    }

    /// The acknowledged keys that the keyspace lacks. The keyspace must serve linearizable reads.
    async fn lost(&self, client: &Client) -> BTreeSet<&str> {
        let mut lost = BTreeSet::new();
        for writes in self.acknowledged.chunks(200) {
            let cache = client.keyspace("cache");
            let reads = writes.iter().map(|(key, _)| cache.get(key.clone()).into_future());
            for ((key, receipt), read) in writes.iter().zip(futures::future::join_all(reads).await) {
                let read = read.unwrap();
                assert_eq!(read.receipt.achieved, Level::Linearizable);
                assert!(read.value.is_some() || receipt.mode == Mode::Async, "lost {key}: {receipt:?}");
                lost.extend(read.value.is_none().then_some(key.as_str()));
            }
        }
        println!("{} writes acknowledged, {} lost in async", self.acknowledged.len(), lost.len());
        lost
    }

    /// The acknowledged keys that a certificate lists at the position of their receipt.
    fn certified(&self, certificates: &[Certificate]) -> BTreeSet<&str> {
        let is_listed = |(key, receipt): &&(String, Receipt)| {
            let of_group = certificates.iter().filter(|one| one.group == receipt.group);
            let mut entries = of_group.flat_map(|one| &one.entries);
            let at = LogPosition::new(receipt.epoch, receipt.index);
            entries.any(|e| e.position == at && e.acknowledged && e.writes.iter().any(|w| w.key == key.as_bytes()))
        };
        let listed = self.acknowledged.iter().filter(is_listed);
        listed.map(|(key, _)| key.as_str()).collect()
    }
}

/// The primary of the first group of `cache`.
async fn first_primary(world: &World) -> Option<NodeId> {
    world.client.admin().status(Some("cache")).await.unwrap().groups[0].primary.map(NodeId)
}

#[tokio::test]
async fn no_write_fails_while_a_keyspace_goes_through_all_modes() {
    let mut world = World::new().await;
    world.in_sync().await;
    let writers = Writers::start(&world.client);
    writers.longest_pause(Mode::Async).await;
    let mut longest = Duration::ZERO;
    for mode in steps().into_iter().chain([Mode::Raft]) {
        alter(&world.client, "cache", to_mode(mode)).await;
        longest = longest.max(writers.longest_pause(mode).await);
    }
    let ledger = writers.finish().await;
    assert!(ledger.errors.is_empty(), "{:?}", ledger.errors);

    // Stop the metadata store and crash a primary. Without the store, the group can fail over only if it has really
    // changed to `raft`.
    let primary = first_primary(&world).await.unwrap();
    world.cluster.stop_metadata();
    assert!(world.cluster.crash_node(primary).await);
    assert_eq!(ledger.lost(&world.client).await, BTreeSet::new());
    assert!(!is_full() || longest <= PAUSE_MAX, "a write took {longest:?}");
}

/// Cuts a primary off from its backups and sends writes that only it stores, so that its crash loses them.
async fn write_to_primary_alone(world: &World, primary: NodeId, writers: &Writers) {
    let (map, cache) = (world.map().await, world.client.keyspace("cache"));
    let keyspace = map.keyspace_by_name("cache").unwrap();
    let first = map.groups_of(keyspace.id).next().unwrap();
    let round = writers.ledger.lock().unwrap().acknowledged.len();
    let keys = (0..).map(|number| format!("alone/{round}/{number}"));
    world.cluster.silence_node(primary);
    for key in keys.filter(|key| keyspace.group_of(key.as_bytes()) == first).take(3) {
        let began = Instant::now();
        let result = cache.put(key.clone(), "1").await.map(|written| written.receipt);
        writers.ledger.lock().unwrap().record(key, result, began);
    }
}

/// Begins a change to `mode`, and crashes a primary as soon as the groups are asked to make the change.
async fn crash_during_change(world: &mut World, mode: Mode, writers: &Writers) {
    world.in_sync().await;
    let primary = first_primary(world).await.unwrap();
    let leaves_async = world.map().await.keyspace_by_name("cache").unwrap().options.mode == Mode::Async;
    if leaves_async {
        write_to_primary_alone(world, primary, writers).await;
    }
    let altered = world.client.admin().alter_keyspace("cache", to_mode(mode)).await;
    let id = altered.unwrap().id;
    let is_requested = async || {
        let change = world.map().await.keyspaces()[&id].alteration.mode_change;
        change.is_some_and(|change| change.to == mode)
    };
    until("the request to the groups", is_requested).await;
    assert!(world.cluster.crash_node(primary).await);
    if leaves_async || is_full() {
        let has_failed_over = async || first_primary(world).await.is_some_and(|new| new != primary);
        until("a failover", has_failed_over).await;
    }
    world.cluster.heal_network();
    world.cluster.restart_node(primary).await.unwrap();
    until_changed(&world.client, "cache").await;
}

#[tokio::test]
async fn a_crash_during_each_change_loses_exactly_the_certified_async_writes() {
    let mut world = World::new().await;
    let writers = Writers::start(&world.client);
    for mode in steps() {
        crash_during_change(&mut world, mode, &writers).await;
        writers.longest_pause(mode).await;
    }
    let ledger = writers.finish().await;
    alter(&world.client, "cache", to_mode(Mode::Sync)).await;
    world.in_sync().await;
    let admin = world.client.admin();
    let certificates = async || admin.failover_report(None, true).await.unwrap().certificates;
    let are_complete = async || certificates().await.iter().all(|one| one.extent_known);
    until("complete certificates", are_complete).await;
    let lost = ledger.lost(&world.client).await;
    assert_eq!(lost, ledger.certified(&certificates().await));
    assert!(!is_full() || !lost.is_empty(), "no failover lost a write, so no certificate was checked");
}

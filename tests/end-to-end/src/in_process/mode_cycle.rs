//! A keyspace goes through all ordered modes while clients write new keys.
//!
//! `MODE_CHANGES=full` selects the acceptance run. It goes through the modes twice, waits for a failover after every
//! crash, and limits the pauses. Run it on an idle machine, with `--nocapture --test-threads 1`.

use crate::in_process::alter::{alter, to_mode, until_changed};
use crate::in_process::support::{TIMEOUT, World};
use fulcrum_client::Client;
use fulcrum_lab::checked_load::LoadContext;
use fulcrum_test_load::inserts::Inserter;
use fulcrum_types::{Mode, NodeId};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

/// The modes of one round. The keyspace starts in `async`.
const ROUND: [Mode; 5] = [Mode::Sync, Mode::Raft, Mode::Paxos, Mode::Sync, Mode::Async];
/// The longest pause that a change may cause if no node crashes.
const PAUSE_MAX: Duration = Duration::from_millis(100);
const WRITE_PAUSE: Duration = Duration::from_millis(5);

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

/// Clients that write new keys to `cache`.
struct Writers {
    context: Arc<LoadContext>,
    inserter: Arc<Inserter>,
    tasks: JoinSet<()>,
}

impl Writers {
    fn start(client: &Client) -> Self {
        let context = Arc::new(LoadContext::new(0));
        let inserter = Inserter::new(client.keyspace("cache"));
        let writers = 0..if is_full() { 4 } else { 1 };
        let tasks = writers.map(|writer| inserter.clone().run(context.clone(), writer, WRITE_PAUSE)).collect();
        Self { context, inserter, tasks }
    }

    /// Waits for one more write in `mode`. Returns and prints the slowest write since the last call.
    async fn longest_pause(&self, mode: Mode) -> Duration {
        let records = || self.inserter.records();
        let before = records().acknowledged.len();
        let has_written = async || records().acknowledged[before..].iter().any(|write| write.receipt.mode == mode);
        until("a write in the new mode", has_written).await;
        let longest = std::mem::take(&mut records().slowest);
        println!("change to {mode}: the longest pause was {longest:.1?}");
        longest
    }

    async fn finish(self) -> Arc<Inserter> {
        self.context.stop();
        self.tasks.join_all().await;
        println!("{} writes acknowledged", self.inserter.records().acknowledged.len());
        self.inserter
    }
}

/// The primary of the first group of `cache`.
async fn first_primary(world: &World) -> Option<NodeId> {
    world.client.admin().status(Some("cache")).await.unwrap().groups[0].primary.map(NodeId)
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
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
    let inserter = writers.finish().await;
    let failures = inserter.records().failures.clone();
    assert!(failures.by_code.is_empty(), "{failures:?}");

    // Stop the metadata store and crash a primary. Without the store, the group can fail over only if it has really
    // changed to `raft`.
    let primary = first_primary(&world).await.unwrap();
    world.cluster.stop_metadata();
    assert!(world.cluster.crash_node(primary).await);
    assert_eq!(inserter.find_lost().await.unwrap(), []);
    assert!(!is_full() || longest <= PAUSE_MAX, "a write took {longest:?}");
}

/// Cuts a primary off from its backups and sends writes that only it stores, so that its crash loses them.
async fn write_to_primary_alone(world: &World, primary: NodeId, writers: &Writers) {
    let map = world.map().await;
    let keyspace = map.keyspace_by_name("cache").unwrap();
    let first = map.groups_of(keyspace.id).next().unwrap();
    let round = writers.inserter.records().acknowledged.len();
    let keys = (0..).map(|number| format!("alone/{round}/{number}"));
    world.cluster.silence_node(primary);
    for key in keys.filter(|key| keyspace.group_of(key.as_bytes()) == first).take(3) {
        // The records have a failure, and only acknowledged writes can be lost.
        let _ = writers.inserter.insert(key).await;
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

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_crash_during_each_change_loses_exactly_the_certified_async_writes() {
    let mut world = World::new().await;
    let writers = Writers::start(&world.client);
    for mode in steps() {
        crash_during_change(&mut world, mode, &writers).await;
        writers.longest_pause(mode).await;
    }
    let inserter = writers.finish().await;
    alter(&world.client, "cache", to_mode(Mode::Sync)).await;
    world.in_sync().await;
    let admin = world.client.admin();
    let certificates = async || admin.failover_report(None, true).await.unwrap().certificates;
    let are_complete = async || certificates().await.iter().all(|one| one.extent_known);
    until("complete certificates", are_complete).await;
    let lost = inserter.find_lost().await.unwrap();
    println!("{} writes lost", lost.len());
    assert!(lost.iter().all(|write| write.receipt.mode == Mode::Async), "{lost:?}");
    let certificates = certificates().await;
    let mut certified = inserter.records().acknowledged.clone();
    certified.retain(|write| write.is_listed_in(&certificates));
    assert_eq!(lost, certified);
    assert!(!is_full() || !lost.is_empty(), "no failover lost a write, so no certificate was checked");
}

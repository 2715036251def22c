//! A failover during an outage of the metadata store. `raft` and `paxos` groups elect a primary without the store.
//! `sync` and `async` groups wait until the store is back.

use crate::in_process::support::{GROUPS, TIMEOUT, connect, create, start};
use fulcrum_api::task;
use fulcrum_client::Client;
use fulcrum_types::{GroupId, Mode, NodeId};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

const MODES: [Mode; 4] = [Mode::Sync, Mode::Async, Mode::Raft, Mode::Paxos];
const NODES: u64 = 3;
/// Maximum time from the crash of a primary to the next acknowledged write.
const FAILOVER_WITHIN: Duration = Duration::from_secs(3);

/// Waits until all replicas are in sync and one node leads a group of each keyspace. Returns that node and its groups.
async fn common_primary(client: &Client) -> (NodeId, BTreeSet<GroupId>) {
    let began = Instant::now();
    loop {
        let groups = client.admin().status(None).await.unwrap().groups;
        let in_sync = groups.iter().all(|group| group.in_sync.len() as u64 == NODES);
        let led_by = |node: NodeId| groups.iter().filter(move |group| group.primary == Some(node.0));
        let modes_of = |node: NodeId| led_by(node).map(|group| group.mode).collect::<BTreeSet<_>>();
        let common = (1..=NODES).map(NodeId).find(|node| modes_of(*node).len() == MODES.len());
        if let Some(node) = common.filter(|_| in_sync) {
            return (node, led_by(node).map(|group| GroupId(group.id)).collect());
        }
        assert!(began.elapsed() < TIMEOUT, "no node leads groups of all modes: {groups:?}");
        sleep(Duration::from_millis(50)).await;
    }
}

#[fulcrum_sim_hosts::test]
async fn only_voting_groups_fail_over_without_the_metadata_store() {
    let mut cluster = start(NODES).await;
    let client = connect(&cluster).await;
    for mode in MODES {
        create(&client, mode.name(), mode, GROUPS).await;
    }
    let (victim, led) = common_primary(&client).await;
    let map = cluster.store().load_map().await.unwrap();
    let keys = MODES.map(|mode| {
        let keyspace = map.keyspace_by_name(mode.name()).unwrap();
        let is_led = |key: &String| led.contains(&keyspace.group_of(key.as_bytes()));
        (0..).map(|i| format!("key/{i}")).find(is_led).unwrap()
    });

    cluster.stop_metadata();
    let crashed = Instant::now();
    assert!(cluster.crash_node(victim).await);
    let writes = MODES.into_iter().zip(keys).map(|(mode, key)| {
        let keyspace = client.keyspace(mode.name());
        let write = task::spawn(async move {
            let written = keyspace.put(key, "1").send().await;
            written.map(|_| crashed.elapsed())
        });
        (mode, write)
    });
    let (voting, others): (Vec<_>, Vec<_>) = writes.partition(|(mode, _)| mode.is_voting());
    for (mode, write) in voting {
        let took = write.await.unwrap().unwrap();
        assert!(took <= FAILOVER_WITHIN, "{mode}: {took:?}");
    }
    sleep_until(crashed + FAILOVER_WITHIN).await;
    for (mode, write) in &others {
        assert!(!write.is_finished(), "{mode} must wait for the metadata store");
    }
    cluster.resume_metadata();
    for (mode, write) in others {
        write.await.unwrap().unwrap_or_else(|error| panic!("{mode}: {error}"));
    }
    cluster.stop().await;
}

//! Long counts, in which the groups count. The primaries are 80 ms from the router. Without a nearer replica, a count
//! has several pages.

use super::{ACCOUNTS, BANK, account, config_in, kv, open_accounts, reads_by, start_in_regions};
use fulcrum_api::task;
use fulcrum_api::wire::v1;
use fulcrum_client::{Client, KeyspaceSpec, Range};
use fulcrum_lab::local_cluster::{LocalCluster, Zone};
use fulcrum_test_support::eventually;
use fulcrum_types::NodeId;
use std::cell::Cell;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

const ROWS: usize = 30_000;

async fn start(replication_factor: u32) -> (LocalCluster, Client) {
    let cluster = start_in_regions().await;
    let client = Client::connect(config_in(&cluster, Zone::A)).await.unwrap();
    let spec = KeyspaceSpec { groups: Some(1), primary_zone: Some("c".into()), ..KeyspaceSpec::default() };
    let spec = KeyspaceSpec { replication_factor: Some(replication_factor), ..spec };
    client.admin().create_keyspace(BANK, spec).await.unwrap();
    let bank = client.keyspace(BANK);
    open_accounts(&bank, ROWS, 0).await;
    eventually!("the primary is in zone c", {
        bank.put("other", "1").await.unwrap().receipt.zone.as_deref() == Some("c")
    });
    (cluster, client)
}

/// Counts with a new stream for each page. Returns the number of pages.
async fn count_with_resumptions(router: SocketAddr, reverse: bool) -> usize {
    let mut request = v1::ScanRequest {
        keyspace: BANK.into(),
        prefix: ACCOUNTS.into(),
        count_only: true,
        reverse,
        ..Default::default()
    };
    let mut counts = Vec::new();
    while counts.is_empty() || !request.resume_token.is_empty() {
        let mut call = tonic::Request::new(request.clone());
        call.set_timeout(Duration::from_secs(20));
        let page = kv(router).scan(call).await.unwrap().into_inner().message().await.unwrap().unwrap();
        assert!(page.rows.is_empty() && page.receipts.iter().all(|receipt| receipt.whole));
        counts.push(page.count);
        request.resume_token = page.resume_token;
    }
    assert_eq!(counts.iter().sum::<u64>(), ROWS as u64, "{counts:?}");
    counts.len()
}

/// Counts again and again, from before a split until after a failover.
async fn count_beside_faults(cluster: &mut LocalCluster, client: &Client) {
    let router = cluster.router_address_in(Zone::A);
    let has_ended = Cell::new(false);
    let faults = async {
        client.admin().scale_keyspace(BANK, 2).await.unwrap();
        let groups = eventually!("the group has split", {
            let groups = client.admin().status(Some(BANK)).await.unwrap().groups;
            (groups.len() == 2 && groups.iter().all(|group| group.ready)).then_some(groups)
        });
        assert!(cluster.crash_node(NodeId(groups[0].primary.unwrap())).await);
        has_ended.set(true);
    };
    let resumed = async {
        while !has_ended.get() {
            count_with_resumptions(router, true).await;
        }
    };
    let streamed = async {
        while !has_ended.get() {
            assert_eq!(client.keyspace(BANK).scan(Range::prefix(ACCOUNTS)).count().await.unwrap(), ROWS as u64);
        }
    };
    tokio::join!(biased; faults, resumed, streamed);
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_count_survives_resumptions() {
    let (cluster, _) = start(1).await;
    for reverse in [false, true] {
        assert_eq!(count_with_resumptions(cluster.router_address_in(Zone::A), reverse).await, 2);
    }
    assert_eq!(reads_by(&cluster, "pinned").await, 2.0, "a count of several rounds needs a snapshot");
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn after_a_lost_race_a_short_count_repeats_and_a_long_one_pins() {
    let cluster = start_in_regions().await;
    let reader = Client::connect(config_in(&cluster, Zone::A)).await.unwrap();
    let writer = Client::connect(config_in(&cluster, Zone::B)).await.unwrap();
    let spec = KeyspaceSpec { groups: Some(2), primary_zone: Some("a".into()), ..KeyspaceSpec::default() };
    reader.admin().create_keyspace(BANK, spec).await.unwrap();
    let bank = reader.keyspace(BANK);
    open_accounts(&bank, 3_000, 0).await;

    for (prefix, rows, way) in [("account/00", 1_000, "repeated"), (ACCOUNTS, 3_000, "pinned")] {
        // The reader's router does not learn the positions of this transaction.
        let commit = (0..16).fold(writer.commit(), |commit, number| commit.put(BANK, account(number), "1"));
        assert!(commit.send().await.unwrap().committed());
        sleep(Duration::from_secs(1)).await;
        assert_eq!(bank.scan(Range::prefix(prefix)).count().await.unwrap(), rows);
        assert_eq!(reads_by(&cluster, way).await, 1.0, "{way}");
    }
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_count_is_whole_while_transactions_move_keys_to_the_end_of_its_range() {
    let (mut cluster, client) = start(3).await;
    let mover = client.clone();
    let _moves = AbortOnDropHandle::new(task::spawn(async move {
        for number in 0..=usize::MAX {
            // A failed move leaves the count as it is.
            let commit = mover.commit().delete(BANK, account(1_000 + number));
            drop(commit.put(BANK, account(ROWS + number), "1").send().await);
        }
    }));
    sleep(Duration::from_secs(1)).await;

    let torn = client.keyspace(BANK).scan(Range::prefix(ACCOUNTS)).allow_torn().count().await.unwrap();
    assert!(torn > ROWS as u64, "the moves must be able to tear a count");
    count_beside_faults(&mut cluster, &client).await;
}

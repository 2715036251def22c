//! A transaction that needs a stopped group locks no key of a healthy one. A wrong hint delays no commit for long.

use crate::site::{Part, Site, Zone, address_of, ms, name_of, node_in};
use fulcrum_client::{Client, Config, Error, KeyspaceSpec, Mode};
use fulcrum_lab::checked_load::spec;
use fulcrum_lab::fault::{Direction, Fault, Peers};
use fulcrum_test_support::eventually;
use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};

/// Starts a site with the keyspace `healthy`, whose only replica is in zone a, and the keyspace `lost`.
async fn start(mode: Mode, replicas: u32, primary: Zone) -> (Site, Client) {
    let site = Site::start(ms(10)).await;
    let in_zone = |zone, spec| KeyspaceSpec { primary_zone: Some(name_of(zone)), ..spec };
    let healthy = in_zone(Zone::A, spec(Mode::Sync, 1, 1));
    site.create(&[("healthy".to_owned(), healthy), ("lost".to_owned(), in_zone(primary, spec(mode, 1, replicas)))])
        .await;
    (site, Client::new(Config::new(address_of(Zone::A).to_string()).deadline(ms(15_000))).unwrap())
}

/// Reads a healthy key, and writes it in both keyspaces. The first keyspace has the home group.
async fn transfer(client: &Client, order: [&str; 2]) -> Result<(), Error> {
    let transaction = client.transaction(async |t| {
        t.get("healthy", order[0]).await?;
        for keyspace in order {
            t.put(keyspace, order[0], "new");
        }
        Ok::<_, Error>(())
    });
    transaction.await.map(drop)
}

/// Stops the nodes outside zone a. The transactions then run long enough for their client to ask for read locks.
async fn assert_outage_stays_in_its_group(mode: Mode, replicas: u32, primary: Zone, fault: Fault) {
    const ORDERS: [[&str; 2]; 2] = [["lost", "healthy"], ["healthy", "lost"]];
    let (mut site, client) = start(mode, replicas, primary).await;
    transfer(&client, ORDERS[0]).await.unwrap();
    client.keyspace("healthy").put("warm-up", "v").await.unwrap();
    for zone in [Zone::B, Zone::C] {
        site.begin(fault, Part::Node(zone)).await;
    }
    sleep(ms(4_000)).await;

    let healthy = client.keyspace("healthy");
    let began = Instant::now();
    let write = async {
        loop {
            for [key, _] in ORDERS {
                let put = timeout(ms(100), healthy.put(key, "plain")).await;
                put.unwrap_or_else(|_| panic!("{key} is locked after {:?}", began.elapsed())).unwrap();
            }
            sleep(ms(200)).await;
        }
    };
    tokio::select! {
        results = join_all(ORDERS.map(|order| transfer(&client, order))) => assert!(results.iter().all(Result::is_err)),
        () = write => {}
    }

    for zone in [Zone::B, Zone::C] {
        site.end(fault, Part::Node(zone)).await;
    }
    eventually!("the group accepts writes", client.keyspace("lost").put("k", "v").await.is_ok());
    timeout(ms(500), transfer(&client, ORDERS[0])).await.unwrap().unwrap();
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_group_whose_only_replica_is_dead_locks_no_other() {
    assert_outage_stays_in_its_group(Mode::Sync, 1, Zone::C, Fault::Kill).await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_group_whose_only_replica_is_frozen_locks_no_other() {
    assert_outage_stays_in_its_group(Mode::Raft, 1, Zone::C, Fault::Pause).await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_primary_with_too_few_replicas_in_sync_locks_no_other_group() {
    assert_outage_stays_in_its_group(Mode::Sync, 3, Zone::A, Fault::Kill).await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_raft_group_without_a_majority_locks_no_other() {
    assert_outage_stays_in_its_group(Mode::Raft, 3, Zone::A, Fault::Pause).await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_paxos_group_that_is_partitioned_locks_no_other() {
    let fault = Fault::Partition(Peers::All, Direction::Both);
    assert_outage_stays_in_its_group(Mode::Paxos, 3, Zone::B, fault).await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn commits_continue_through_a_relay_and_right_after_a_new_primary() {
    let (mut site, client) = start(Mode::Sync, 3, Zone::C).await;
    timeout(ms(200), transfer(&client, ["lost", "healthy"])).await.unwrap().unwrap();

    site.begin(Fault::Partition(Peers::Node(node_in(Zone::C)), Direction::Both), Part::Router(Zone::A)).await;
    sleep(ms(5_000)).await;
    for _ in 0..10 {
        timeout(ms(200), transfer(&client, ["lost", "healthy"])).await.unwrap().unwrap();
        sleep(ms(330)).await;
    }

    site.begin(Fault::Kill, Part::Node(Zone::C)).await;
    client.keyspace("lost").put("k", "v").await.unwrap();
    timeout(ms(200), transfer(&client, ["lost", "healthy"])).await.unwrap().unwrap();
}

//! Rolls a cluster from the previous release to this one, back and forward again under load, and finalizes the upgrade.
//!
//! `cargo xtask upgrade` builds the previous release, and names the folder of its programs in `PREVIOUS_PROGRAMS`.

mod cluster;
mod feed;
mod finalize;
mod load;
mod old_command;
mod replicas;

use cluster::Release::{New, Old};
use cluster::{Cluster, Release};
use feed::FEED;
use fulcrum_client::Range;
use fulcrum_types::Mode;
use futures::TryStreamExt;
use load::{BANK, Load};
use old_command::Backup;
use tokio::time::Instant;

/// Which processes get the new release first, and keep it longest on the way back.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Order {
    NodesFirst,
    RoutersFirst,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the previous release; run `cargo xtask upgrade`"]
async fn a_cluster_upgrades_with_nodes_first() {
    upgrade(Order::NodesFirst).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the previous release; run `cargo xtask upgrade`"]
async fn a_cluster_upgrades_with_routers_first() {
    upgrade(Order::RoutersFirst).await;
}

async fn upgrade(order: Order) {
    let mut cluster = Cluster::start().await;
    let forgotten = cluster.paused_coordinator().await;
    let load = Load::start(&cluster.client).await;
    let began = Instant::now();
    let passed = |step: &str| println!("{order:?}, {:.1?}: {step}", began.elapsed());

    if order == Order::RoutersFirst {
        cluster.restart_routers(New).await;
    }
    roll_nodes_with_faults(&mut cluster, New).await;
    if order == Order::NodesFirst {
        cluster.assert_blocked(&format!("router {} runs release", cluster.world.router_address)).await;
        cluster.restart_routers(New).await;
    }
    passed("rolled forward");

    if order == Order::NodesFirst {
        cluster.restart_routers(Old).await;
    }
    roll_nodes_with_faults(&mut cluster, Old).await;
    if order == Order::RoutersFirst {
        cluster.restart_routers(Old).await;
    }
    passed("rolled back");

    if order == Order::RoutersFirst {
        cluster.restart_routers(New).await;
    }
    cluster.restart_node(1, New).await;
    cluster.assert_blocked("n2 runs release").await;
    cluster.restart_node(2, New).await;
    cluster.stop_node(3).await;
    cluster.assert_blocked("n3 is not running").await;
    cluster.start_node(3, New).await;
    if order == Order::NodesFirst {
        cluster.restart_routers(New).await;
    }
    passed("rolled forward again");

    let backup = Backup::create(&cluster.world, &load);
    old_command::assert_locks_exclude(&cluster.world);
    cluster.client.admin().scale_keyspace(BANK, 4).await.unwrap();
    assert!(claims_whole_reads(&cluster).await);
    cluster.finalize().await;
    assert!(claims_whole_reads(&cluster).await);
    cluster.split(BANK, 4).await;
    old_command::assert_locks_exclude(&cluster.world);
    cluster.assert_replicas_are_equal(1).await;
    passed("finalized");

    cluster.assert_old_release_is_refused(forgotten).await;
    passed("refused the old release");
    load.check(&cluster.client).await;
    drop(cluster);
    backup.assert_old_release_restores().await;
    passed("the old release restored the backup");
}

/// Reads all accounts. Returns whether the receipts say that the result is whole.
async fn claims_whole_reads(cluster: &Cluster) -> bool {
    let pages: Vec<_> = cluster.client.keyspace(BANK).scan(Range::all()).pages().try_collect().await.unwrap();
    pages.iter().flat_map(|page| &page.receipts).all(|receipt| receipt.is_whole)
}

/// Gives one node after the other this release. While the releases are mixed, replicas fail over, split and are copied.
async fn roll_nodes_with_faults(cluster: &mut Cluster, release: Release) {
    cluster.kill_primaries(1).await;
    cluster.start_node(1, release).await;

    // Each release leads splits whose entries the other one applies.
    for (keyspace, primary) in [(BANK, 1), (FEED, 2), (Mode::Leaderless.name(), 1)] {
        cluster.move_primaries(primary, |name| name == keyspace).await;
        cluster.split(keyspace, if release == New { 2 } else { 3 }).await;
    }

    cluster.rebuild(2, release, 3).await;
    cluster.assert_replicas_are_equal(if release == New { 2 } else { 3 }).await;
    cluster.restart_node(3, release).await;
}

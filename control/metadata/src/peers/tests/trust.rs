//! When a starting process trusts its metadata.

use super::*;

impl Process {
    async fn has_enough_vouchers(&self) -> bool {
        self.guarded.has_enough_vouchers(&peers_of(Vec::new())).await
    }
}

/// Restores the store of three stopped nodes to the time when it had `listed` nodes, and raises its revision. Returns
/// the store, and the revision of a later change of the tokens. If n3 is listed, it has missed that change.
async fn restored_store(restored: &TempDir, machines: &[Machine; 3], listed: usize) -> (EmbeddedMetadata, Revision) {
    let [stored] = folders();
    let store = new_store(stored.path(), "a").await;
    ClusterStore::new(Arc::new(store.clone()), cluster()).tokens().restore(&[], 0).await.unwrap();
    let mut nodes = Vec::new();
    for node in (1..).zip(machines).take(listed) {
        nodes.push(Process::start(&store, Some(node), false).await);
    }
    if listed == machines.len() {
        until(|| nodes[2].guarded.node_addresses().0.is_some()).await;
        nodes[2].cut();
        nodes.remove(2).stop(&machines[2]).await;
    }
    std::fs::copy(stored.path().join(store_file::NAME), restored.path().join(store_file::NAME)).unwrap();
    for node in (1..).zip(machines).skip(listed) {
        nodes.push(Process::start(&store, Some(node), false).await);
    }

    let change = nodes[0].store.tokens().restore(&[], 0).await.unwrap().revision;
    for (node, machine) in nodes.into_iter().zip(machines) {
        until(|| node.guarded.saved_tokens() == change).await;
        node.stop(machine).await;
    }

    let restored = open(restored.path());
    for _ in 0..50 {
        restored.txn(Vec::new(), vec![Op::put("/other/application", "")]).await.unwrap();
    }
    (restored, change)
}

#[tokio::test]
async fn nodes_with_newer_copies_do_not_vouch_for_a_restored_store_of_any_size() {
    for listed in [0, 1, 3] {
        let ([folder], machines) = (folders(), machines());
        let (store, _) = restored_store(&folder, &machines, listed).await;
        let router = Process::start(&store, None, false).await;

        // These nodes cannot mark the store.
        let mut nodes = Vec::new();
        for node in (1..).zip(&machines) {
            nodes.push(Process::start(&store, Some(node), true).await);
        }
        assert!(!router.has_enough_vouchers().await, "{listed} nodes");
    }
}

/// Starts a router on a restored store while all nodes are down. Returns whether it trusts that store.
async fn lone_router_trusts_restored_store() -> bool {
    let [folder] = folders();
    let machines = machines();
    let (store, _) = restored_store(&folder, &machines, 3).await;
    let router = Process::start(&store, None, false).await;
    until(|| router.guarded.has_read_store()).await;

    let peers = peers_of(Vec::new());
    timeout(Duration::from_millis(300), router.guarded.establish_trust(&peers)).await.is_ok()
}

#[tokio::test]
async fn a_router_does_not_trust_a_store_without_vouchers() {
    assert!(!lone_router_trusts_restored_store().await);
}

#[cfg(planted)]
#[tokio::test]
async fn the_planted_trust_without_vouchers_is_found() {
    let _active = fulcrum_types::planted::activate("TrustWithoutVouchers");
    assert!(lone_router_trusts_restored_store().await);
}

#[tokio::test]
async fn a_router_and_an_outdated_node_wait_for_a_second_node_and_then_trust_its_tokens() {
    let ([folder], machines) = (folders(), machines());
    let (store, change) = restored_store(&folder, &machines, 3).await;
    let [first, _, third] = machines;
    let mut router = Process::start(&store, None, false).await;
    let mut outdated = Process::start(&store, Some((3, &third)), false).await;
    assert_eq!(tokio::join!(router.has_enough_vouchers(), outdated.has_enough_vouchers()), (false, false));

    router.follow_peers(&[]);
    outdated.follow_peers(&[]);
    let _current = Process::start(&store, Some((1, &first)), false).await;
    for process in [&router, &outdated] {
        until(|| process.guarded.is_trusted()).await;
        assert_eq!(process.guarded.known_tokens(), change);
    }
}

#[tokio::test]
async fn one_node_vouches_alone_after_a_majority_has_vouched_for_it() {
    let ([stored], machines) = (folders(), machines());
    let store = stopped_cluster(&stored, "a", &machines).await;
    let mut survivor = Process::start(&store, Some((1, &machines[0])), false).await;
    let lost = Process::start(&store, Some((2, &machines[1])), false).await;
    survivor.follow_peers(&[]);
    until(|| survivor.guarded.is_trusted()).await;
    lost.stop(&machines[1]).await;
    drop(machines);

    let router = Process::start(&store, None, false).await;
    assert!(router.has_enough_vouchers().await);
}

#[tokio::test]
async fn a_majority_does_not_overrule_a_node_that_knows_more() {
    let ([folder], machines) = (folders(), machines());
    let (store, _) = restored_store(&folder, &machines, 3).await;
    std::fs::remove_file(copy_file(&machines[1])).unwrap();
    let _emptied = Process::start(&store, Some((2, &machines[1])), false).await;
    let _outdated = Process::start(&store, Some((3, &machines[2])), false).await;
    let _cut_off = Process::start(&store, Some((1, &machines[0])), true).await;

    let router = Process::start(&store, None, false).await;
    assert!(!router.has_enough_vouchers().await);
}

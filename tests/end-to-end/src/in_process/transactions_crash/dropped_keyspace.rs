//! A keyspace is dropped while transactions are in flight. Keys of other keyspaces must not stay locked.

use super::*;
use fulcrum_test_support::eventually;

/// Returns three keys in different groups: one in `accounts`, which has the home group, and two in `stock`. Also
/// returns the two `stock` keys separately.
fn across(world: &World, map: &fulcrum_cluster::ClusterMap, name: &str) -> (Vec<NamedKey>, [NamedKey; 2]) {
    let home = key("accounts", name);
    let mut groups = Vec::new();
    let mut others = Vec::new();
    for number in 0.. {
        let other = key("stock", &format!("{name}/{number}"));
        let group = world.group_of(map, &other);
        if !groups.contains(&group) {
            groups.push(group);
            others.push(other);
        }
        if others.len() == 2 {
            break;
        }
    }
    let others = [others[0].clone(), others[1].clone()];
    let all = vec![home, others[0].clone(), others[1].clone()];
    (all, others)
}

/// Returns how many of the keys exist. Fails if one of them stays locked.
async fn present(world: &World, keys: &[NamedKey]) -> usize {
    let mut present = 0;
    for key in keys {
        let keyspace = world.client.keyspace(&key.keyspace);
        present += usize::from(keyspace.get(key.what.clone()).await.unwrap().value.is_some());
        keyspace.put(key.what.clone(), "later").await.unwrap();
    }
    present
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn dropping_a_keyspace_first_finishes_its_transactions() {
    let world = World::new().await;
    let map = world.map().await;
    let cluster_view = ClusterView::of(&world).await;
    let (undecided, undecided_others) = across(&world, &map, "undecided");
    let (committed, committed_others) = across(&world, &map, "committed");
    assert!(die(&cluster_view, &write_all(&undecided), 2, LastCall::Unsent).await);
    assert!(die(&cluster_view, &write_all(&committed), 2, LastCall::Unheard).await);
    world.client.admin().drop_keyspace("accounts").await.unwrap();

    assert_eq!(present(&world, &committed_others).await, 2, "the transaction committed before the drop");
    assert_eq!(present(&world, &undecided_others).await, 0);
    world.settled().await;
    let dropped = world.client.keyspace("accounts").get("undecided").await.unwrap_err();
    assert!(matches!(dropped.request_error(), Some(RequestError::UnknownKeyspace { .. })), "{dropped}");
}

#[fulcrum_sim_hosts::test]
async fn a_commit_that_is_repeated_after_a_drop_is_not_reported_as_unapplied() {
    let world = World::new().await;
    let orders = [["accounts", "stock"], ["stock", "accounts"]];
    let requests = orders.map(|names| writes(names.map(|name| put(name, names[0], "1")).into()));
    for request in &requests {
        world.transactions.commit(request.clone()).await.unwrap();
    }
    world.client.admin().drop_keyspace("accounts").await.unwrap();
    for request in requests {
        let error = world.transactions.commit(request).await.unwrap_err();
        assert!(error.code() == "UNKNOWN" && error.to_string().contains("has committed"), "{error}");
    }
}

#[fulcrum_sim_hosts::test]
async fn a_commit_that_is_repeated_in_a_recreated_keyspace_is_neither_applied_again_nor_reported_as_unapplied() {
    let world = World::new().await;
    let add = |name: &str, key: &'static str| InKeyspace {
        keyspace: name.into(),
        what: KeyWrite::new(key, Mutation::increment(1)),
    };
    let mut requests = Vec::new();
    for names in [["accounts", "stock"], ["stock", "accounts"]] {
        requests.push(writes(names.map(|name| put(name, &format!("put/{}", names[0]), "1")).into()));
        requests.push(writes(names.map(|name| add(name, "counter")).into()));
    }
    let read = key("accounts", "read");
    world.client.keyspace("accounts").put("read", "1").await.unwrap();
    let seen = world.transactions.consistent(std::slice::from_ref(&read)).await;
    let reads = vec![check(&read, &seen[0])];
    requests.push(as_retry(CommitRequest { reads, ..writes(vec![put("stock", "copy", "1")]) }));
    for request in &requests {
        world.transactions.commit(request.clone()).await.unwrap();
    }
    let unsent = || writes(vec![put("accounts", "unsent", "1"), put("stock", "unsent", "1")]);
    let delayed = unsent();

    world.client.admin().drop_keyspace("accounts").await.unwrap();
    create(&world.client, "accounts", "sync", 1).await;
    for request in requests {
        let error = world.transactions.commit(request.clone()).await.unwrap_err();
        assert!(error.code() == "UNKNOWN" && !error.to_string().contains("not applied"), "{error}");
        match (request.writes[0].keyspace.as_str(), world.transactions.settle(&request).await.unwrap().outcome) {
            ("stock", TransactionOutcome::Committed(_)) | ("accounts", TransactionOutcome::Expired) => {}
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(world.client.keyspace("stock").get("counter").await.unwrap().value.unwrap().value, "2");

    let error = world.transactions.commit(delayed).await.unwrap_err();
    assert_eq!(error.action(), ErrorAction::RestartTransaction, "{error}");
    world.transactions.commit(unsent()).await.unwrap();
}

/// A coordinator with an old map prepares transactions after their home group was removed.
#[fulcrum_sim_hosts::test]
async fn a_transaction_without_its_home_group_is_aborted() {
    let world = World::new().await;
    let map = world.map().await;
    let mut cluster_view = ClusterView::of(&world).await;
    cluster_view.stop_following();
    world.client.admin().drop_keyspace("accounts").await.unwrap();
    let (keys, others) = across(&world, &map, "late");
    assert!(die(&cluster_view, &write_all(&keys), 2, LastCall::Unsent).await);
    assert_eq!(present(&world, &others).await, 0);
    world.settled().await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn an_operator_can_end_transactions_after_a_forced_drop_of_their_home_group() {
    let world = World::new().await;
    let map = world.map().await;
    let mut cluster_view = ClusterView::of(&world).await;
    cluster_view.stop_following();
    world.client.admin().force_drop_keyspace("accounts").await.unwrap();
    for (name, commit, expected) in [("aborted", false, 0), ("committed", true, 2)] {
        let (keys, others) = across(&world, &map, name);
        let (request, home) = (write_all(&keys), world.group_of(&map, &keys[0]));
        assert!(die(&cluster_view, &request, 2, LastCall::Unsent).await);
        // Sleep until the participants have timed out and asked the home group for the outcome.
        tokio::time::sleep(Duration::from_secs(2)).await;
        let list = world.transactions.list(ListInDoubt::default()).await.unwrap();
        assert_eq!(list.transactions.len(), 2, "no group knows the outcome: {list:?}");
        let reported = world.transactions.end(request.id, home, commit).await.unwrap();
        let is_committed = matches!(reported.outcome, TransactionOutcome::Committed(_));
        assert_eq!(is_committed, commit, "{reported:?}");
        assert_eq!(present(&world, &others).await, expected, "{name}");
        world.settled().await;
    }
}

/// The home group is in `stock`, and needs the vote of a group in `accounts`.
fn with_home_in_stock(world: &World, map: &fulcrum_cluster::ClusterMap, name: &str) -> (CommitRequest, [NamedKey; 2]) {
    let (mut keys, others) = across(world, map, name);
    keys.reverse();
    (write_all_at_once(&keys), others)
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_drop_waits_until_the_votes_of_its_groups_are_counted() {
    let world = World::new().await;
    let map = world.map().await;
    let mut cluster_view = ClusterView::of(&world).await;
    cluster_view.stop_following();
    let (unanimous, unanimous_others) = with_home_in_stock(&world, &map, "unanimous");
    assert!(die(&cluster_view, &unanimous, 3, LastCall::Unsent).await);
    world.client.admin().drop_keyspace("accounts").await.unwrap();
    assert_eq!(present(&world, &unanimous_others).await, 2);

    let (late, late_others) = with_home_in_stock(&world, &map, "late");
    die(&cluster_view, &late, 3, LastCall::Unsent).await;
    assert_eq!(present(&world, &late_others).await, 0, "a drained group counts as a no");
    world.settled().await;
}

#[fulcrum_sim_hosts::test]
async fn a_commit_fails_for_certain_if_a_participant_is_dropped_before_its_vote() {
    let world = World::new().await;
    let cluster_view = ClusterView::of(&world).await;
    let (request, others) = with_home_in_stock(&world, &*world.map().await, "late");
    let gate = Arc::new(CallGate {
        groups: cluster_view.groups(),
        holds: |step| matches!(step, TransactionOperation::Prepare(prepare) if prepare.part.writes[0].key == "late"),
        reached: Notify::new(),
        open: tokio::sync::watch::Sender::new(false),
    });
    let coordinator = cluster_view.coordinator(gate.clone());
    let drop_accounts = async {
        gate.reached.notified().await;
        world.client.admin().drop_keyspace("accounts").await.unwrap();
        eventually!("the map lacks the group", cluster_view.table.view().map.is_drained(GroupId(1)));
        gate.open.send_replace(true);
    };
    let anyone = Caller::anyone();
    let (result, ()) = tokio::join!(coordinator.commit(request, &anyone, Instant::now() + DOUBT, None), drop_accounts);
    assert_eq!(result.unwrap_err().code(), "UNKNOWN_KEYSPACE");
    assert_eq!(present(&world, &others).await, 0);
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn an_operator_can_end_a_transaction_whose_vote_a_forced_drop_has_removed() {
    let world = World::new().await;
    let map = world.map().await;
    let mut cluster_view = ClusterView::of(&world).await;
    cluster_view.stop_following();
    world.client.admin().force_drop_keyspace("accounts").await.unwrap();
    for (name, commit, expected) in [("aborted", false, 0), ("committed", true, 2)] {
        let (request, others) = with_home_in_stock(&world, &map, name);
        die(&cluster_view, &request, 3, LastCall::Unsent).await;
        tokio::time::sleep(Duration::from_secs(2)).await;
        let list = world.transactions.list(ListInDoubt::default()).await.unwrap();
        assert_eq!(list.transactions.len(), 2, "no group knows the outcome: {list:?}");
        world.transactions.end(request.id, world.group_of(&map, &others[1]), commit).await.unwrap();
        assert_eq!(present(&world, &others).await, expected, "{name}");
        world.settled().await;
    }
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn another_router_finishes_a_drop() {
    let world = World::new().await;
    let store = world.cluster.store();
    // Simulates a router that crashed after it began to drop the keyspace.
    let (id, _) = store.begin_drop("accounts").await.unwrap();
    eventually!("the keyspace is gone", store.load_map().await.unwrap().keyspace(id).is_none());
    let map = store.load_map().await.unwrap();
    assert!(map.is_drained(GroupId(1)) && !map.groups().contains_key(&GroupId(1)));
}

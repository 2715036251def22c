//! A range delete meets the locks of a prepared transaction.

use super::*;
use fulcrum_api::task;
use fulcrum_test_support::eventually;

#[fulcrum_simulator::test]
async fn a_range_delete_waits_for_a_locked_key_and_keeps_it_if_the_transaction_writes_it() {
    let world = World::new().await;
    let (map, cluster_view) = (world.map().await, ClusterView::of(&world).await);
    let (home, accounts) = (key("stock", "home"), world.client.keyspace("accounts"));
    let mut candidates = (0..).map(|number| key("accounts", &format!("old/{number}")));
    let locked = candidates.next().unwrap();
    let free = candidates.find(|other| world.group_of(&map, other) != world.group_of(&map, &locked)).unwrap();
    for at in [&locked, &free] {
        accounts.put(&at.what, "old").await.unwrap();
    }
    let (gate, commit) = held_before_the_decision(&cluster_view, &write_all(&[home, locked.clone()])).await;
    let delete = task::spawn(accounts.delete_prefix("old/").send());
    eventually!("the free key is deleted", accounts.get(&free.what).await.unwrap().value.is_none());
    assert!(!delete.is_finished());
    gate.open.send_replace(true);
    commit.await.unwrap().unwrap();
    let done = delete.await.unwrap().unwrap();
    assert_eq!((done.deleted, done.skipped), (1, 1));
    assert_eq!(accounts.get(&locked.what).await.unwrap().value.unwrap().value, "1");
}

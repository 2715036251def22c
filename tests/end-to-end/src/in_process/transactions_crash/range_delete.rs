//! A range delete meets the locks of a prepared transaction.

use super::*;
use fulcrum_api::task;
use fulcrum_client::{Mutation, Range, WriteOp};
use fulcrum_test_support::eventually;
use futures::TryStreamExt;
use std::time::Duration;

#[fulcrum_sim_hosts::test]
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

#[fulcrum_sim_hosts::test]
async fn a_range_delete_removes_the_key_of_a_transaction_that_is_committed_but_unresolved() {
    let world = World::new().await;
    let (cluster_view, accounts) = (ClusterView::of(&world).await, world.client.keyspace("accounts"));
    let writes = write_all(&[key("stock", "home"), key("accounts", "old/1")]);
    let is_resolve = |step: &TransactionOperation| matches!(step, TransactionOperation::Resolve(_));
    let (_gate, commit) = held_before(&cluster_view, &writes, is_resolve).await;
    commit.await.unwrap().unwrap();

    let done = accounts.delete_prefix("old/").await.unwrap();
    assert_eq!((done.deleted, done.skipped), (1, 0));
    assert_eq!(accounts.get("old/1").await.unwrap().value, None);
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_range_delete_that_fails_at_a_locked_key_reports_the_later_pages_and_resumes_before_that_key() {
    const KEYS: u64 = 2_500;
    let world = World::new().await;
    let accounts = world.client.keyspace("accounts");
    for first in (0..KEYS).step_by(500) {
        let put = |number| WriteOp::new(format!("old/{number:04}"), Mutation::put("old"));
        accounts.batch_write(Vec::from_iter((first..first + 500).map(put))).await.unwrap();
    }
    let writes = write_all(&[key("stock", "home"), key("accounts", "old/0000")]);
    let (gate, commit) = held_before_the_decision(&ClusterView::of(&world).await, &writes).await;

    let mut totals = std::pin::pin!(accounts.delete_prefix("old/").within(Duration::from_millis(300)).progress());
    let partial = totals.try_next().await.unwrap().unwrap();
    let left = async || accounts.scan(Range::prefix("old/")).allow_torn().count().await.unwrap();
    assert!(partial.deleted > 1_024 && partial.deleted == KEYS - left().await, "{partial:?}");

    gate.open.send_replace(true);
    commit.await.unwrap().unwrap();
    accounts.delete_prefix("old/").after(partial.resume.unwrap()).await.unwrap();
    assert_eq!(left().await, 0);
}

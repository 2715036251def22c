//! Transactions of increments through several coordinators, without a client library.

use super::*;
use fulcrum_api::task;

fn increment_all(keys: &[NamedKey]) -> CommitRequest {
    let increment = |key: &NamedKey| InKeyspace {
        keyspace: key.keyspace.clone(),
        what: KeyWrite::new(key.what.clone(), Mutation::increment(1)),
    };
    writes(keys.iter().map(increment).collect())
}

async fn counters(world: &World, keys: &[NamedKey]) -> Vec<usize> {
    let seen = world.transactions.consistent(keys).await;
    seen.iter().map(|one| text(one).map_or(0, |counter| counter.parse().unwrap())).collect()
}

/// Returns whether a commit has succeeded. A stalled machine can abort it, but a conflict must not.
fn is_committed(result: &CommitResult) -> bool {
    match result {
        Ok(Committed { outcome: CommitOutcome::Committed { .. }, .. }) => true,
        Err(RequestError::Aborted { cause, .. }) if !matches!(cause, AbortCause::Conflict { .. }) => false,
        other => panic!("{other:?}"),
    }
}

#[fulcrum_sim_hosts::test]
async fn increments_do_not_abort_each_other_and_concurrent_duplicates_count_once() {
    let world = World::new().await;
    let cluster_view = ClusterView::of(&world).await;
    let keys = of_three_groups(&world, &*world.map().await, "counter");
    let coordinators = [(); 3].map(|()| cluster_view.coordinator(cluster_view.groups()));

    // Each transaction has another home group than the one before it, and goes to two coordinators.
    let commit_twice = async |number: usize| {
        let mut keys = keys.clone();
        keys.rotate_left(number % 3);
        let request = increment_all(&keys[..2 + number % 2]);
        let caller = Caller::anyone();
        let direct = coordinators[number % 3].commit(request.clone(), &caller, Instant::now() + TIMEOUT, None);
        let (first, second) = tokio::join!(direct, world.transactions.commit(request.clone()));

        assert_eq!(is_committed(&first), is_committed(&second), "{first:?} {second:?}");
        let (Ok(first), Ok(second)) = (first, second) else { return 0 };
        assert_eq!([first.receipts.len(), second.receipts.len()], [request.writes.len(); 2]);
        request.writes.len()
    };
    let applied: usize = task::join_all((0..6).map(&commit_twice)).await.into_iter().sum();
    assert!(applied > 0);
    assert_eq!(counters(&world, &keys).await.into_iter().sum::<usize>(), applied);
    world.settled().await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn increments_have_one_outcome_if_their_coordinator_crashes_at_any_step() {
    let world = World::new().await;
    let cluster_view = ClusterView::of(&world).await;
    let map = world.map().await;

    let crash_and_repeat = async |number: usize| {
        let calls = number / 2;
        let settles_first = number.is_multiple_of(2);
        let keys = of_three_groups(&world, &map, &format!("crash {number}"));
        let request = increment_all(&keys);
        die(&cluster_view, &request, calls, LastCall::Unheard).await;

        let settled = if settles_first { Some(world.transactions.settle(&request).await.unwrap()) } else { None };
        let has_committed = is_committed(&world.transactions.commit(request.clone()).await);
        assert_eq!(counters(&world, &keys).await, [usize::from(has_committed); 3], "after {calls} calls");
        for response in settled.into_iter().chain([world.transactions.settle(&request).await.unwrap()]) {
            assert_eq!(matches!(response.outcome, TransactionOutcome::Committed(_)), has_committed, "{response:?}");
        }
    };
    task::join_all((0..8).map(&crash_and_repeat)).await;
    world.settled().await;
}

//! Tests of the pools, in ticks instead of real time.

use super::*;
use futures::FutureExt;
use futures::future::BoxFuture;
use std::net::SocketAddr;

const MIB: usize = 1024 * 1024;

/// Pools with 32 MiB for requests and 48 MiB for responses.
fn pools() -> Arc<Pools> {
    Pools::new(256 * MIB)
}

fn client(pools: &Arc<Pools>, port: u16) -> Account {
    Account::open(&pools.connection(SocketAddr::from(([127, 0, 0, 1], port))))
}

/// Starts a reservation for a response, which must have to wait.
fn waiting(account: &Account, bytes: usize) -> BoxFuture<'_, Charge> {
    let mut reserved = account.reserve_response(bytes).map(Result::unwrap).boxed();
    assert!((&mut reserved).now_or_never().is_none(), "the reservation must wait");
    reserved
}

fn evicted_in(pools: &Pools, ticks: usize) -> Vec<u16> {
    (0..ticks).flat_map(|_| pools.tick()).map(|peer| peer.port()).collect()
}

#[test]
fn a_full_pool_passes_small_demands_and_serves_the_least_holder_first() {
    let pools = pools();
    let [first, greedy, modest] = [1, 2, 3].map(|port| client(&pools, port));
    let _held = [first.take(Pool::Responses, 40 * MIB), greedy.take(Pool::Responses, 6 * MIB)];
    let last = first.take(Pool::Responses, 2 * MIB);
    assert!(modest.reserve_response(1000).now_or_never().is_some());
    let (mut early, late) = (waiting(&greedy, 2 * MIB), waiting(&modest, 2 * MIB));
    drop(last);
    let granted = late.now_or_never().unwrap();
    assert!((&mut early).now_or_never().is_none());
    drop(granted);
    assert!(early.now_or_never().is_some());
    assert_eq!(pools.used(), 46 * MIB);
}

#[test]
fn a_client_that_does_not_read_is_evicted_only_when_another_one_starves() {
    let pools = pools();
    let [stalled, busy, starved] = [1, 2, 3].map(|port| client(&pools, port));
    let unread = stalled.take(Pool::Responses, 24 * MIB);
    assert!(evicted_in(&pools, 100).is_empty());
    let _fresh = busy.take(Pool::Responses, 24 * MIB);
    let reserved = waiting(&starved, MIB);
    assert_eq!(evicted_in(&pools, 10), [1]);
    assert!(stalled.reserve_response(1).now_or_never().unwrap().is_err());
    drop(unread);
    assert!(reserved.now_or_never().is_some());
}

#[test]
fn requests_that_wait_for_a_slow_cluster_are_not_evicted_and_block_no_other_class() {
    let pools = pools();
    let [first, second, late, other] = [1, 2, 3, 4].map(|port| client(&pools, port));
    let held = [&first, &second].map(|slow| slow.reserve_response(24 * MIB).now_or_never().unwrap());
    let reserved = waiting(&late, MIB);
    assert!(evicted_in(&pools, 600).is_empty());
    other.set_class(1);
    assert!(other.reserve_response(2 * MIB).now_or_never().is_some());
    drop(held);
    assert!(reserved.now_or_never().is_some());
}

#[test]
fn one_unread_response_makes_all_memory_of_its_connection_count() {
    let pools = pools();
    let [stalled, starved] = [1, 2].map(|port| client(&pools, port));
    let _buffered = stalled.reserve_response(48 * MIB).now_or_never().unwrap();
    let _unread = stalled.take(Pool::Responses, 1000);
    let _reserved = waiting(&starved, MIB);
    assert_eq!(evicted_in(&pools, 40), [1]);
}

#[test]
fn a_new_client_does_not_wait_behind_all_silent_ones() {
    let pools = pools();
    let silent: Vec<Account> = (0..100).map(|port| client(&pools, port)).collect();
    let (holder, new) = (client(&pools, 100), client(&pools, 101));
    let all = holder.take(Pool::Responses, 48 * MIB);
    let _queue: Vec<_> = silent.iter().map(|account| waiting(account, 8 * MIB)).collect();
    let reserved = waiting(&new, 8 * MIB);
    drop(all);
    assert!(reserved.now_or_never().is_some());
}

#[test]
fn calls_that_wait_for_each_other_finish_one_at_a_time() {
    let pools = pools();
    let calls = [1, 2, 3].map(|port| client(&pools, port));
    let _held = calls.each_ref().map(|call| call.take(Pool::Responses, 16 * MIB));
    let mut more = calls.each_ref().map(|call| waiting(call, 8 * MIB));
    assert!(evicted_in(&pools, 3).is_empty());
    let granted = more.each_mut().map(|reserved| reserved.now_or_never());
    assert_eq!(granted.each_ref().map(Option::is_some), [true, false, false]);
}

#[test]
fn a_pool_far_above_its_limit_evicts_its_largest_holder_at_once() {
    let pools = pools();
    let [small, large] = [1, 2].map(|port| client(&pools, port));
    let _held = [small.take(Pool::Calls, 20 * MIB), large.take(Pool::Calls, 70 * MIB)];
    assert!(evicted_in(&pools, 1).is_empty());
    assert!(small.admit(1).is_ok() && large.admit(1).is_err());
    let _more = small.take(Pool::Calls, 10 * MIB);
    assert_eq!(evicted_in(&pools, 1), [2]);
}

#[test]
fn a_pool_that_fills_between_two_ticks_rejects_only_its_large_holders() {
    let pools = pools();
    let [small, large] = [1, 2].map(|port| client(&pools, port));
    let _held = [small.take(Pool::Calls, MIB), large.take(Pool::Calls, 70 * MIB)];
    assert!(small.admit(1).is_ok() && large.admit(1).is_err());
}

#[test]
fn a_response_is_charged_until_its_last_slice_is_dropped() {
    let pools = pools();
    let slice = client(&pools, 1).charge_response(vec![0; MIB].into()).slice(..1);
    assert_eq!(pools.used(), MIB);
    drop(slice);
    assert_eq!(pools.used(), 0);
}

#[test]
fn the_watches_of_one_connection_leave_room_for_its_calls_and_for_other_watches() {
    let pools = pools();
    let greedy = client(&pools, 1);
    let held: Vec<_> = (0..999).map_while(|_| greedy.admit_watch(MIB).ok()).collect();
    let others: Vec<_> = (2..999).map_while(|port| client(&pools, port).admit_watch(MIB).ok()).collect();
    assert_eq!((held.len(), others.len()), (96, 16));
    assert!(greedy.admit(MIB).is_ok() && evicted_in(&pools, 100).is_empty());
}

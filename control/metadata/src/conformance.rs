//! Conformance tests for implementations of [`Metadata`].
//!
//! A store provides a [`Subject`], and [`metadata_conformance!`](crate::metadata_conformance) generates the tests. Each
//! test needs its own store without other writers, because it predicts revisions.
//!
//! Some stores use a clock that the test advances, others use real time. With real time, a slow test may check a lease
//! only after it has expired. Tests therefore accept a missing key if the lease could have expired by then.

use super::{
    Compare, LeaseId, MAX_TXN_COMPARISONS, Metadata, MetadataError, Op, Revision, TxnOutcome, WatchError, WatchEvent,
};
use async_trait::async_trait;
use fulcrum_api::task;
use fulcrum_cluster::limits::MAX_TXN_OPS;
use fulcrum_types::{DataId, GroupConfiguration, Member, Mono, NodeId};
use futures::StreamExt;
use std::sync::Arc;
use std::time::Duration;

/// A store under test.
#[async_trait]
pub trait Subject: Send + Sync {
    /// The store. The test is its only writer.
    fn store(&self) -> Arc<dyn Metadata>;

    /// Duration of leases in the tests. It must be short enough to wait for.
    fn ttl(&self) -> Duration;

    /// Current time on the clock that the store uses for lease expiry.
    fn now(&self) -> Mono;

    /// Advances the store's clock by `time`, or sleeps if the store uses real time. The store ends expired leases
    /// shortly afterwards.
    async fn pass(&self, time: Duration);

    /// Compacts the store, so that it drops its history of changes.
    async fn forget_changes(&self);
}

/// Generates one test for each guarantee of `Metadata`.
///
/// `$make` is an async function that returns the store under test. Each test gets the attributes before it.
#[macro_export]
macro_rules! metadata_conformance {
    ($(#[$attribute:meta])* $make:ident) => {
        $crate::metadata_conformance!(
            $(#[$attribute])* $make:
            a_transaction_applies_all_or_nothing,
            a_lower_bound_rejects_older_and_absent_keys,
            the_largest_transaction_is_one_change,
            exactly_one_of_many_concurrent_swaps_succeeds,
            a_listing_contains_the_prefix_in_order,
            invalid_transactions_are_rejected,
            a_watch_reports_every_change_once_and_in_order,
            a_watch_starts_at_the_requested_revision,
            a_watch_of_dropped_changes_ends_with_an_error,
            an_expired_lease_deletes_its_keys,
            a_renewed_lease_does_not_expire,
            a_revoked_lease_deletes_its_keys,
            a_key_belongs_to_the_lease_of_its_last_write,
        );
    };
    ($(#[$attribute:meta])* $make:ident:) => {};
    ($(#[$attribute:meta])* $make:ident: $name:ident, $($others:ident,)*) => {
        #[tokio::test]
        $(#[$attribute])*
        async fn $name() {
            $crate::conformance::$name(&$make().await).await;
        }
        $crate::metadata_conformance!($(#[$attribute])* $make: $($others,)*);
    };
}

pub(super) fn absent(key: &str) -> Compare {
    at(key, Revision::ABSENT)
}

pub(super) fn at(key: &str, mod_revision: Revision) -> Compare {
    Compare::new(key, mod_revision)
}

pub(super) fn delete(key: &str) -> Op {
    Op::Delete { key: key.to_owned() }
}

pub(super) fn leased(key: &str, lease: LeaseId) -> Op {
    Op::Put { key: key.to_owned(), value: "x".into(), lease: Some(lease) }
}

/// Sets a key unconditionally. Returns its revision.
pub async fn put(store: &dyn Metadata, key: &str, value: &'static str) -> Revision {
    succeeded(store.txn(vec![], vec![Op::put(key, value)]).await)
}

/// Returns the revision of a transaction that must have succeeded.
pub fn succeeded(outcome: Result<TxnOutcome, MetadataError>) -> Revision {
    match outcome {
        Ok(TxnOutcome::Succeeded { revision }) => revision,
        other => panic!("{other:?}"),
    }
}

/// Waits up to 20 s for the next item of a stream.
pub async fn next<T>(stream: &mut (impl futures::Stream<Item = T> + Unpin)) -> T {
    let waited = tokio::time::timeout(Duration::from_secs(20), stream.next()).await;
    waited.expect("the watch reported nothing within 20 s").expect("the watch ended")
}

/// Returns the configuration that results when node `by` becomes primary and the only in-sync replica.
#[must_use]
pub fn taken_over(by: u64, current: &GroupConfiguration) -> GroupConfiguration {
    let node = NodeId(by);
    GroupConfiguration {
        epoch: current.epoch.next(),
        primary: Some(node),
        in_sync: vec![Member { node, data: DataId(by) }],
        ..current.clone()
    }
}

/// Checks that a store is new and returns its revision. Tests compute the expected revisions from it.
async fn start_of(store: &dyn Metadata) -> Revision {
    let listing = store.list("").await.unwrap();
    assert_eq!(listing.entries, [], "the store must be empty");
    listing.revision
}

fn after(start: Revision, changes: u64) -> Revision {
    Revision(start.0 + changes)
}

/// A transaction applies all changes or none. Every written key gets the transaction's revision.
pub async fn a_transaction_applies_all_or_nothing(subject: &dyn Subject) {
    let store = subject.store();
    assert_eq!(store.get("/a").await, Ok(None));
    let first = succeeded(store.txn(vec![absent("/a")], vec![Op::put("/a", "1"), Op::put("/b", "1")]).await);
    let a = store.get("/a").await.unwrap().unwrap();
    assert_eq!((a.value.as_ref(), a.mod_revision, a.lease), (&b"1"[..], first, None));

    let both = vec![at("/a", first), absent("/b")];
    let lost = store.txn(both, vec![Op::put("/a", "2"), delete("/b")]).await;
    assert_eq!(lost, Ok(TxnOutcome::Failed { revision: first }));
    assert_eq!(store.get("/a").await.unwrap().unwrap(), a);

    let second = succeeded(store.txn(vec![at("/a", first)], vec![delete("/a"), Op::put("/c", "3")]).await);
    assert_eq!(second, first.next());
    assert_eq!(store.get("/a").await, Ok(None));
    // A key that is created again gets a new revision.
    assert!(put(&*store, "/a", "4").await > second);
}

/// A transaction without operations only tests its comparisons, and creates no revision.
pub async fn a_lower_bound_rejects_older_and_absent_keys(subject: &dyn Subject) {
    let store = subject.store();
    let first = put(&*store, "/a", "1").await;
    let revision = put(&*store, "/a", "2").await;
    let test = |key, lowest| store.txn(vec![Compare::at_least(key, lowest)], Vec::new());

    assert_eq!(test("/a", first).await, Ok(TxnOutcome::Succeeded { revision }));
    assert_eq!(test("/a", revision).await, Ok(TxnOutcome::Succeeded { revision }));
    assert_eq!(test("/a", revision.next()).await, Ok(TxnOutcome::Failed { revision }));
    assert_eq!(test("/absent", first).await, Ok(TxnOutcome::Failed { revision }));
}

/// The largest allowed transaction takes one revision. A watch reports its changes in their order.
pub async fn the_largest_transaction_is_one_change(subject: &dyn Subject) {
    let store = subject.store();
    let start = start_of(&*store).await;
    let mut changes = store.watch("/", start.next()).await.unwrap();
    // Use keys in unsorted order, to check that the watch reports them in the order of the operations.
    let keys: Vec<String> = (0..MAX_TXN_OPS).map(|i| format!("/{}", (i * 7) % MAX_TXN_OPS)).collect();
    let conditions: Vec<Compare> = keys.iter().take(MAX_TXN_COMPARISONS).map(|key| absent(key)).collect();
    let puts = keys.iter().map(|key| Op::put(key.clone(), "x")).collect();
    assert_eq!(succeeded(store.txn(conditions.clone(), puts).await), start.next());
    for key in &keys {
        let event = next(&mut changes).await.unwrap();
        assert_eq!((event.key(), event.revision()), (key.as_str(), start.next()));
    }
    let deletes: Vec<Op> = keys.iter().map(|key| delete(key)).collect();
    let lost = store.txn(conditions, deletes.clone()).await;
    assert_eq!(lost, Ok(TxnOutcome::Failed { revision: start.next() }));
    assert_eq!(succeeded(store.txn(vec![], deletes).await), after(start, 2));
    assert_eq!(store.list("/").await.unwrap().entries, []);
}

/// Of several concurrent compare-and-swaps, exactly one succeeds.
pub async fn exactly_one_of_many_concurrent_swaps_succeeds(subject: &dyn Subject) {
    let store = subject.store();
    let from = put(&*store, "/a", "0").await;
    let swaps = (0..20).map(|i| {
        let store = store.clone();
        task::spawn(async move { store.txn(vec![at("/a", from)], vec![Op::put("/a", format!("{i}"))]).await })
    });
    let mut won = 0;
    for swap in swaps.collect::<Vec<_>>() {
        won += usize::from(matches!(swap.await.unwrap(), Ok(TxnOutcome::Succeeded { .. })));
    }
    assert_eq!(won, 1);
}

/// A listing contains exactly the keys with the prefix, in order.
pub async fn a_listing_contains_the_prefix_in_order(subject: &dyn Subject) {
    let store = subject.store();
    let start = start_of(&*store).await;
    for key in ["/a/2", "/a/10", "/b", "/a", "/a/1"] {
        put(&*store, key, "x").await;
    }
    let listing = store.list("/a/").await.unwrap();
    let keys: Vec<&str> = listing.entries.iter().map(|kv| kv.key.as_str()).collect();
    assert_eq!(keys, ["/a/1", "/a/10", "/a/2"]);
    assert_eq!(listing.revision, after(start, 5));
    assert!(store.list("/c").await.unwrap().entries.is_empty());
    assert_eq!(store.list("").await.unwrap().entries.len(), 5);
}

/// Invalid transactions fail and change nothing.
pub async fn invalid_transactions_are_rejected(subject: &dyn Subject) {
    let store = subject.store();
    let start = start_of(&*store).await;
    let refused = async |ops: Vec<Op>| match store.txn(vec![], ops).await {
        Err(MetadataError::Invalid(_)) => {}
        other => panic!("{other:?}"),
    };
    refused(vec![Op::put("/a", "1"), delete("/a")]).await;
    refused(vec![Op::put("", "1")]).await;
    refused(vec![Op::put("/a", vec![0; 2_000_000])]).await;
    refused((0..=MAX_TXN_OPS).map(|i| Op::put(format!("/{i}"), "x")).collect()).await;
    let lease = LeaseId(77);
    assert_eq!(store.txn(vec![], vec![leased("/a", lease)]).await, Err(MetadataError::NoSuchLease { lease }));
    // The revision is still `start`, because the rejected transactions applied nothing. The next transaction succeeds
    // but changes nothing, so it does not increment the revision either.
    let untouched = TxnOutcome::Succeeded { revision: start };
    assert_eq!(store.txn(vec![absent("/a")], vec![delete("/a")]).await, Ok(untouched));
}

/// A watch reports every change exactly once, in order. Changes of one transaction stay together.
pub async fn a_watch_reports_every_change_once_and_in_order(subject: &dyn Subject) {
    const ROUNDS: u64 = 200;
    let store = subject.store();
    let start = start_of(&*store).await;
    let mut changes = store.watch("/w/", start.next()).await.unwrap();
    let writer = store.clone();
    let writing = task::spawn(async move {
        for i in 0..ROUNDS {
            let ops = vec![Op::put("/w/x", format!("{i}")), Op::put("/else", "x"), Op::put("/w/y", format!("{i}"))];
            succeeded(writer.txn(vec![], ops).await);
        }
        succeeded(writer.txn(vec![], vec![delete("/w/x")]).await);
    });
    for i in 0..ROUNDS {
        for key in ["/w/x", "/w/y"] {
            let WatchEvent::Put(kv) = next(&mut changes).await.unwrap() else {
                panic!("the watch reported a delete instead of a put")
            };
            assert_eq!((kv.key.as_str(), kv.mod_revision), (key, after(start, i + 1)));
            assert_eq!(kv.value, format!("{i}"));
        }
    }
    let gone = WatchEvent::Delete { key: "/w/x".into(), revision: after(start, ROUNDS + 1) };
    assert_eq!(next(&mut changes).await, Ok(gone));
    writing.await.unwrap();
}

/// A watch starts at the requested revision, whether it is in the past or in the future.
pub async fn a_watch_starts_at_the_requested_revision(subject: &dyn Subject) {
    let store = subject.store();
    let start = start_of(&*store).await;
    for value in ["1", "2", "3"] {
        put(&*store, "/a", value).await;
    }
    let mut changes = store.watch("/", after(start, 2)).await.unwrap();
    assert_eq!(next(&mut changes).await.unwrap().revision(), after(start, 2));
    assert_eq!(next(&mut changes).await.unwrap().revision(), after(start, 3));
    // A watch from a future revision does not report earlier changes.
    let mut later = store.watch("/", after(start, 6)).await.unwrap();
    for value in ["4", "5", "6"] {
        put(&*store, "/a", value).await;
    }
    assert_eq!(next(&mut later).await.unwrap().revision(), after(start, 6));
}

/// If the store has dropped the requested changes, the watch ends with an error.
pub async fn a_watch_of_dropped_changes_ends_with_an_error(subject: &dyn Subject) {
    let store = subject.store();
    let start = start_of(&*store).await;
    for value in ["1", "2", "3"] {
        put(&*store, "/a", value).await;
    }
    subject.forget_changes().await;
    let mut old = store.watch("/", start.next()).await.unwrap();
    let Err(WatchError::Compacted { compacted }) = next(&mut old).await else {
        panic!("the watch did not report the compaction")
    };
    assert!(old.next().await.is_none(), "a watch must end after an error");
    let now = store.list("").await.unwrap().revision;
    assert!(start < compacted && compacted <= now, "compacted {compacted}, current revision {now}");
    // After the error, the watcher lists the keys again. A new watch that starts right after the listing's revision
    // must miss no change.
    let mut changes = store.watch("/a", now.next()).await.unwrap();
    let fourth = put(&*store, "/a", "4").await;
    assert_eq!(next(&mut changes).await.unwrap().revision(), fourth);
}

/// When a lease expires, the store deletes all its keys in one revision. Watches report the deletions.
pub async fn an_expired_lease_deletes_its_keys(subject: &dyn Subject) {
    let (store, ttl, granted) = (subject.store(), subject.ttl(), subject.now());
    let lease = store.grant_lease(ttl).await.unwrap();
    let three = vec![leased("/n/1", lease), leased("/n/2", lease), Op::put("/n/3", "x")];
    let put = succeeded(store.txn(vec![], three).await);
    let mut changes = store.watch("/n/", put.next()).await.unwrap();
    subject.pass(ttl / 2).await;
    let listing = store.list("/n/").await.unwrap();
    assert!(listing.entries.len() == 3 || subject.now() >= granted + ttl, "a key was deleted before its lease expired");
    subject.pass(ttl / 2).await;
    for key in ["/n/1", "/n/2"] {
        let gone = WatchEvent::Delete { key: key.into(), revision: put.next() };
        assert_eq!(next(&mut changes).await, Ok(gone));
    }
    assert_eq!(store.list("/n/").await.unwrap().entries.len(), 1);
    assert_eq!(store.keep_alive(lease).await, Err(MetadataError::NoSuchLease { lease }));
    assert_eq!(store.revoke_lease(lease).await, Err(MetadataError::NoSuchLease { lease }));
    assert_ne!(store.grant_lease(ttl).await.unwrap(), lease);
}

/// Each renewal extends a lease by its full duration.
pub async fn a_renewed_lease_does_not_expire(subject: &dyn Subject) {
    let store = subject.store();
    let lease = store.grant_lease(subject.ttl()).await.unwrap();
    succeeded(store.txn(vec![], vec![leased("/n/1", lease)]).await);
    for _ in 0..3 {
        subject.pass(subject.ttl() / 2).await;
        store.keep_alive(lease).await.unwrap();
    }
    assert!(store.get("/n/1").await.unwrap().is_some());
}

/// A revoked lease ends at once, and its keys are deleted.
pub async fn a_revoked_lease_deletes_its_keys(subject: &dyn Subject) {
    let store = subject.store();
    let lease = store.grant_lease(subject.ttl()).await.unwrap();
    succeeded(store.txn(vec![], vec![leased("/n/1", lease)]).await);
    store.revoke_lease(lease).await.unwrap();
    assert_eq!(store.get("/n/1").await, Ok(None));
    assert_eq!(store.keep_alive(lease).await, Err(MetadataError::NoSuchLease { lease }));
}

/// A key belongs to the lease of its last write.
pub async fn a_key_belongs_to_the_lease_of_its_last_write(subject: &dyn Subject) {
    let (store, ttl) = (subject.store(), subject.ttl());
    let old = store.grant_lease(ttl).await.unwrap();
    let both = vec![leased("/n/1", old), leased("/n/2", old)];
    let mut changes = store.watch("/n/2", succeeded(store.txn(vec![], both).await).next()).await.unwrap();
    subject.pass(ttl / 2).await;
    let granted = subject.now();
    let new = store.grant_lease(ttl).await.unwrap();
    succeeded(store.txn(vec![], vec![leased("/n/1", new)]).await);
    subject.pass(ttl / 2).await;
    assert!(matches!(next(&mut changes).await, Ok(WatchEvent::Delete { .. })));
    let found = store.get("/n/1").await.unwrap();
    assert!(
        found.is_some_and(|kv| kv.lease == Some(new)) || subject.now() >= granted + ttl,
        "the key was deleted with its previous lease"
    );
}

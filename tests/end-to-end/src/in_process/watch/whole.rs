//! At `current_complete`, a cache has whole transactions, also after resumptions and beside splits.

use super::{cluster, next, text};
use crate::in_process::scale_load::{NAME, Scene};
use fulcrum_api::task;
use fulcrum_client::{ChangeKind, Client, Mode, Mutation, Watch, WatchEvent, WatchEvents, WriteOp};
use fulcrum_os::entropy::random_u64;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio_util::task::AbortOnDropHandle;

const PREFIX: &str = "counter/";
const COUNTERS_PER_SIDE: u64 = 12;
const WRITERS: u64 = 6;
/// Changes from this ordinal on were resolved after the pause of a cut.
const FIRST_LATE_ORDINAL: u32 = 1 << 30;

/// Runs transactions until the result is dropped. Each adds 1 to a left and to a right counter of its writer.
fn count(client: &Client, keyspace: &'static str) -> Vec<AbortOnDropHandle<()>> {
    let writer = |writer: u64| {
        let client = client.clone();
        let key =
            move |side| format!("{PREFIX}{side}/{}", random_u64() % (COUNTERS_PER_SIDE / WRITERS) * WRITERS + writer);
        AbortOnDropHandle::new(task::spawn(async move {
            loop {
                let commit = client.commit().increment(keyspace, key("left"), 1).increment(keyspace, key("right"), 1);
                // A failed transaction changes neither side.
                drop(commit.send().await);
            }
        }))
    };
    (0..WRITERS).map(writer).collect()
}

/// A copy of the counters. It checks that each change adds exactly 1.
struct Cache {
    watch: Watch,
    events: WatchEvents,
    counters: BTreeMap<String, u64>,
    /// The keys that have changed since `current_complete`. `None` before it.
    changed: Option<BTreeSet<String>>,
    late_changes: usize,
}

impl Cache {
    fn new(watch: Watch) -> Self {
        let events = watch.clone().with_current().events();
        Self { watch, events, counters: BTreeMap::new(), changed: None, late_changes: 0 }
    }

    /// Reads until each counter has changed after `current_complete`. Resumes after each late change, at that event, and
    /// after the event with the number `resume_at`.
    async fn run(mut self, resume_at: Option<usize>) -> usize {
        for number in 0.. {
            let is_special = self.step().await;
            if resume_at.is_some_and(|at| at == number || is_special) {
                self.resume();
            }
            if self.changed.as_ref().is_some_and(|changed| changed.len() as u64 == 2 * COUNTERS_PER_SIDE) {
                break;
            }
        }
        self.late_changes
    }

    fn resume(&mut self) {
        let token = self.events.token().unwrap().to_string().parse().unwrap();
        self.events = self.watch.clone().from(token).events();
    }

    /// Applies the next event. Returns whether it was a late change or `current_complete`.
    async fn step(&mut self) -> bool {
        match next(&mut self.events).await {
            WatchEvent::Progress(_) => false,
            WatchEvent::Current { row, .. } => {
                assert!(self.changed.is_none(), "a current value follows `current_complete`");
                self.counters.insert(text(&row.key), text(&row.value.value).parse().unwrap());
                false
            }
            WatchEvent::CurrentComplete => {
                assert_eq!(self.sum("left"), self.sum("right"), "the cache has half of a transaction");
                assert!(self.changed.replace(BTreeSet::new()).is_none(), "`current_complete` is repeated");
                true
            }
            WatchEvent::Change { change, .. } => {
                let key = text(&change.key);
                let ChangeKind::Put(put) = change.kind else { panic!("{change:?}") };
                let counter = self.counters.entry(key.clone()).or_default();
                *counter += 1;
                assert_eq!(text(&put.value), counter.to_string(), "a change of {key} is lost or repeated");

                if let Some(changed) = &mut self.changed {
                    changed.insert(key);
                }
                self.late_changes += usize::from(change.ordinal >= FIRST_LATE_ORDINAL);
                change.ordinal >= FIRST_LATE_ORDINAL
            }
        }
    }

    fn sum(&self, side: &str) -> u64 {
        self.counters.iter().filter(|(key, _)| key.contains(side)).map(|(_, counter)| counter).sum()
    }
}

/// Starts caches that resume at different events, until some have received late changes.
async fn start_caches_beside_transactions() {
    let (_cluster, client) = cluster("sync", 3).await;
    let _writers = count(&client, "k");
    let keys = client.keyspace("k");
    let start = |number: usize| {
        let watch = if number.is_multiple_of(2) { keys.watch().prefix(PREFIX) } else { keys.watch() };
        Cache::new(watch).run((number >= 2).then_some(random_u64() as usize % 80))
    };

    let mut with_late_changes = 0;
    for _ in 0..40 {
        let late_changes = task::join_all((0..8).map(start)).await;
        with_late_changes += usize::from(late_changes.iter().any(|changes| *changes > 1));
        if with_late_changes == 2 {
            return;
        }
    }
    panic!("too few cuts have had committed intents");
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_cache_starts_with_whole_transactions_and_gets_each_change_once_wherever_it_resumes() {
    start_caches_beside_transactions().await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_cache_starts_with_whole_transactions_while_groups_split() {
    let scene = Scene::new(3, Mode::Sync, 1).await;
    let _writers = count(&scene.client, NAME);
    let watch = scene.client.keyspace(NAME).watch().prefix(PREFIX);
    let start_caches = async {
        loop {
            let resumptions = [None, Some(random_u64() as usize % 80)];
            task::join_all(resumptions.map(|at| Cache::new(watch.clone()).run(at))).await;
        }
    };
    tokio::select! {
        () = scene.scale(3) => {}
        () = start_caches => {}
    }
}

/// A full disk or an `async` keyspace could not take the entries of a cut.
#[fulcrum_sim_hosts::test]
async fn a_watch_of_keys_without_new_transactions_starts_without_a_log_entry_even_if_it_resumes() {
    for mode in ["sync", "async"] {
        let (_cluster, client) = cluster(mode, 3).await;
        let keys = client.keyspace("k");
        let names = Vec::from_iter((0..30).map(|number| format!("{PREFIX}{number}")));
        keys.batch_write(names.iter().map(|key| WriteOp::new(key.clone(), Mutation::put("1")))).await.unwrap();
        if mode == "sync" {
            let commit = names.iter().fold(client.commit(), |commit, key| commit.increment("k", key.as_str(), 1));
            assert!(commit.await.unwrap().committed());
        }
        tokio::time::sleep(Duration::from_millis(500)).await;

        let mut positions = Vec::new();
        for resume_at in [None, Some(0), Some(15), None] {
            let mut cache = Cache::new(keys.watch().prefix(PREFIX));
            for number in 0..200 {
                if cache.step().await {
                    break;
                }
                if resume_at == Some(number) {
                    cache.resume();
                }
            }
            assert_eq!((cache.counters.len(), cache.changed.is_some()), (names.len(), true), "{mode}");
            positions.push(cache.events.token().unwrap().groups.clone());
        }
        assert!(positions.iter().all(|token| *token == positions[0]), "{mode}: {positions:?}");
    }
}

#[cfg(planted)]
mod planted {
    use super::start_caches_beside_transactions;
    use fulcrum_types::planted::activate;

    #[fulcrum_sim_hosts::test]
    #[should_panic(expected = "half of a transaction")]
    async fn the_planted_load_that_ignores_transactions_is_found() {
        let _active = activate("LoadIgnoresTransactions");
        start_caches_beside_transactions().await;
    }

    #[fulcrum_sim_hosts::test]
    #[should_panic(expected = "lost or repeated")]
    async fn the_planted_repetition_of_late_changes_is_found() {
        let _active = activate("CompleteTokenOmitsIncluded");
        start_caches_beside_transactions().await;
    }

    #[fulcrum_sim_hosts::test]
    #[should_panic(expected = "lost or repeated")]
    async fn the_planted_token_without_its_cut_is_found() {
        let _active = activate("LateChangesPrecedeTheirToken");
        start_caches_beside_transactions().await;
    }
}

//! The calls that outlast restarts and splits: a watch and scans of a stream of new keys, and locks.

use crate::processes::support::TIMEOUT;
use fulcrum_api::task;
use fulcrum_client::{Error, Keyspace, Lock, Range, WatchEvent, WatchEvents};
use fulcrum_lab::checked_load::{Failures, LoadContext};
use fulcrum_test_load::inserts::Inserter;
use fulcrum_test_support::eventually;
use futures::TryStreamExt;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

pub const FEED: &str = "feed";
/// The prefix of the keys of an [`Inserter`].
const PREFIX: &str = "key/";

/// The durations and failures of the scans and locks.
#[derive(Default)]
pub struct Calls {
    pub times: Vec<Duration>,
    pub failures: Failures,
}

impl Calls {
    async fn record<T>(&mut self, name: &str, call: impl Future<Output = Result<T, Error>>) -> Option<T> {
        let began = Instant::now();
        let result = call.await;
        self.times.push(began.elapsed());
        result.inspect_err(|error| self.failures.note(name, error)).ok()
    }
}

pub struct Feed {
    pub writer: Arc<Inserter>,
    /// Held from the start to the end.
    lock: Lock,
    watched: Arc<Mutex<Vec<String>>>,
    watch: JoinHandle<Result<(), Error>>,
    calls: JoinHandle<Calls>,
}

impl Feed {
    /// Starts everything but the writer.
    pub async fn start(keyspace: Keyspace, context: Arc<LoadContext>) -> Self {
        let lock = keyspace.lock("throughout").ttl(TIMEOUT).await.unwrap();
        let mut events = keyspace.watch().prefix(PREFIX).with_current().events();
        while events.try_next().await.unwrap() != Some(WatchEvent::CurrentComplete) {}

        let watched = Arc::<Mutex<_>>::default();
        let watch = task::spawn(follow(events, watched.clone()));
        let writer = Inserter::new(keyspace);
        let calls = task::spawn(scan_and_lock(writer.clone(), context));
        Self { writer, lock, watched, watch, calls }
    }

    /// Call it when the writer has stopped. Checks that the lock was kept, and that the watch has seen each key once.
    pub async fn check(self) -> Calls {
        let calls = self.calls.await.unwrap();
        assert!(!self.lock.is_lost() && self.lock.release().await.unwrap(), "the lock was lost");

        let written = acknowledged(&self.writer);
        eventually!("the watch has caught up", {
            self.watch.is_finished() || self.watched.lock().unwrap().len() >= written.len()
        });
        assert!(!self.watch.is_finished(), "the watch has ended: {:?}", self.watch.await);
        let mut watched = self.watched.lock().unwrap().clone();
        watched.sort();
        assert_eq!(watched, Vec::from_iter(written));
        calls
    }
}

/// The keys whose writes were acknowledged so far.
pub fn acknowledged(writer: &Inserter) -> BTreeSet<String> {
    writer.records().acknowledged.iter().map(|insert| insert.key.clone()).collect()
}

/// The keys of an [`Inserter`] that a scan finds.
pub async fn scan_keys(keyspace: &Keyspace) -> Result<BTreeSet<String>, Error> {
    let rows = keyspace.scan(Range::prefix(PREFIX)).rows();
    rows.map_ok(|row| String::from_utf8_lossy(&row.key).into_owned()).try_collect().await
}

async fn follow(mut events: WatchEvents, watched: Arc<Mutex<Vec<String>>>) -> Result<(), Error> {
    while let Some(event) = events.try_next().await? {
        if let WatchEvent::Change { change, .. } = event {
            watched.lock().unwrap().push(String::from_utf8_lossy(&change.key).into_owned());
        }
    }
    Ok(())
}

/// Each scan must find all earlier writes, and each lock must have a higher token than the last.
async fn scan_and_lock(writer: Arc<Inserter>, context: Arc<LoadContext>) -> Calls {
    let keyspace = writer.keyspace();
    let mut calls = Calls::default();
    let mut last_token = None;
    while !context.is_over() {
        let earlier = acknowledged(&writer);
        if let Some(found) = calls.record("scan", scan_keys(keyspace)).await {
            assert!(found.is_superset(&earlier), "a scan lacks {:?}", Vec::from_iter(earlier.difference(&found)));
        }
        if let Some(lock) = calls.record("lock", keyspace.lock("briefly").ttl(TIMEOUT).send()).await {
            assert!(last_token.replace(lock.token()) < Some(lock.token()));
            assert_ne!(calls.record("release", lock.release()).await, Some(false), "the lock was lost");
        }
        sleep(Duration::from_millis(500)).await;
    }
    calls
}

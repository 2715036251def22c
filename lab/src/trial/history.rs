//! The past values of a keyspace with a log. A watch reports them, with their true versions and log positions.

use super::{EventKind, State};
use crate::mutex::lock;
use bytes::Bytes;
use fulcrum_api::wire::v1;
use fulcrum_client::WatchEvent;
use fulcrum_cluster::Keyspace;
use fulcrum_types::{Change, ChangeKind, GroupId, KeyRange, KeyspaceId, TransactionId};
use futures::StreamExt;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

/// A larger history is given up.
const HISTORY_BYTES_MAX: usize = 256 << 20;
/// A write waits this long for the watch of its keyspace to start.
const START_WITHIN: Duration = Duration::from_secs(2);

pub(super) type Histories = HashMap<KeyspaceId, watch::Sender<History>>;
/// The values that a read has found.
pub(super) type Rows = BTreeMap<Bytes, v1::Value>;

/// The revisions of each key, oldest first.
#[derive(Default)]
pub(super) struct History {
    keys: BTreeMap<Bytes, Vec<Revision>>,
    bytes: usize,
    pub(super) phase: Phase,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Phase {
    #[default]
    Starting,
    Following,
    /// The watch has ended, and the history is empty.
    Ended,
}

/// The state of a key after one change.
#[derive(Clone, Default)]
pub(super) struct Revision {
    pub(super) group: u64,
    /// 0 if no read may miss the change: an expiry, or a value from before the watch.
    pub(super) epoch: u64,
    /// The first log index at which a read can see the change. For a transaction, that is the index of its prepare.
    pub(super) index: u64,
    version: u64,
    pub(super) value: Option<v1::Value>,
    /// The time of the log entry that has applied the change, in milliseconds since the Unix epoch.
    pub(super) time_ms: u64,
    pub(super) transaction: Option<TransactionId>,
    pub(super) first_missed: Option<Instant>,
}

/// The keys that a read covers.
pub(super) enum Selection<'a> {
    Keys(&'a [Bytes]),
    Range(KeyRange),
}

impl History {
    /// The selected keys that have ever had a value, with their revisions.
    pub(super) fn select(&self, selection: &Selection) -> Vec<(&Bytes, &Vec<Revision>)> {
        match selection {
            Selection::Keys(keys) => keys.iter().filter_map(|key| self.keys.get_key_value(key)).collect(),
            Selection::Range(range) => self.keys.range::<Bytes, _>(range.bounds()).collect(),
        }
    }

    pub(super) fn revision_mut(&mut self, key: &Bytes, index: u64) -> Option<&mut Revision> {
        self.keys.get_mut(key)?.iter_mut().rfind(|revision| revision.index == index)
    }

    /// Whether the watch has reported every change that a read has seen. `indices` has the read's index in each group.
    pub(super) fn covers(&self, selection: &Selection, rows: &Rows, indices: &HashMap<u64, u64>, now_ms: u64) -> bool {
        let has_put = |(key, value): (&Bytes, &v1::Value)| {
            self.keys.get(key).and_then(|revisions| revisions.last()).is_some_and(|last| last.version >= value.version)
        };
        let lacks_delete = |(key, revisions): (&Bytes, &Vec<Revision>)| {
            let Some(last) = revisions.last() else { return false };
            let is_live = last.value.as_ref().is_some_and(|value| !has_expired(value, now_ms));
            is_live && !rows.contains_key(key) && indices.get(&last.group).is_some_and(|index| last.index <= *index)
        };
        rows.iter().all(has_put) && !self.select(selection).into_iter().any(lacks_delete)
    }

    fn add(&mut self, key: &[u8], mut revision: Revision) {
        // A slice would keep its whole message in memory.
        if let Some(value) = &mut revision.value {
            value.value = Bytes::copy_from_slice(&value.value);
            self.bytes += value.value.len();
        }
        self.bytes += key.len() + size_of::<Revision>();
        self.keys.entry(Bytes::copy_from_slice(key)).or_default().push(revision);
    }

    fn add_change(&mut self, keyspace: &Keyspace, group: GroupId, change: Change) {
        let mut revision = Revision {
            group: group.0,
            epoch: change.position.epoch.0,
            index: change.position.index.0,
            time_ms: change.time.0,
            transaction: change.transaction,
            ..Revision::default()
        };
        match change.kind {
            ChangeKind::Put(value) => {
                revision.version = value.version.0;
                revision.value = Some(value.into());
            }
            ChangeKind::Delete { version } => revision.version = version.0,
            ChangeKind::Expire { version } => {
                revision.version = version.0;
                revision.epoch = 0;
            }
            ChangeKind::Renew { .. } => return,
        }
        // Sessions know a transaction by its prepare, which has given the writes their version.
        if revision.transaction.is_some() && revision.epoch > 0 {
            revision.index = revision.index.min(revision.version.saturating_sub(keyspace.version_base));
        }
        self.add(&change.key, revision);
    }
}

pub(super) fn has_expired(value: &v1::Value, time_ms: u64) -> bool {
    (1..=time_ms).contains(&value.expires_at_ms)
}

impl State {
    /// Returns the history of a keyspace that can get stale reads. Each write must call this first, so that the watch
    /// reports the value that it replaces.
    pub(super) async fn history(self: &Arc<Self>, keyspace: &Arc<Keyspace>) -> Option<watch::Sender<History>> {
        if !keyspace.options.mode.is_ordered() || !self.choices.causes(EventKind::StaleReads, keyspace) {
            return None;
        }
        let start = || {
            let history = watch::Sender::default();
            self.spawn(self.clone().follow(keyspace.clone(), history.clone()));
            history
        };
        let history = lock(&self.histories).entry(keyspace.id).or_insert_with(start).clone();
        let mut changes = history.subscribe();
        timeout(START_WITHIN, changes.wait_for(|history| history.phase != Phase::Starting)).await.ok()?.ok()?;
        Some(history)
    }

    async fn follow(self: Arc<Self>, keyspace: Arc<Keyspace>, history: watch::Sender<History>) {
        let mut events = self.client.keyspace(&keyspace.name).watch().with_current().events();
        while let Some(Ok(event)) = events.next().await {
            match event {
                WatchEvent::Current { group, row } => {
                    let value = v1::Value::from(row.value);
                    let index = value.version.saturating_sub(keyspace.version_base);
                    let revision = Revision { group: group.0, index, version: value.version, ..Revision::default() };
                    history.send_modify(|history| history.add(&row.key, Revision { value: Some(value), ..revision }));
                }
                WatchEvent::CurrentComplete => history.send_modify(|history| history.phase = Phase::Following),
                WatchEvent::Change { group, change } => {
                    history.send_modify(|history| history.add_change(&keyspace, group, change));
                }
                WatchEvent::Progress(_) => {}
            }
            if history.borrow().bytes > HISTORY_BYTES_MAX {
                break;
            }
        }
        history.send_replace(History { phase: Phase::Ended, ..History::default() });
    }
}

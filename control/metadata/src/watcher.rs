//! Turns the changes of the cluster's keys into [`ClusterEvent`]s. They come from the store's watch, and from the copies
//! of other processes.
//!
//! Each source has its own [`Watcher`] task, and both send to one channel. The task for the store lists all keys,
//! watches from that revision, and starts over after an interruption.

use super::format::{configuration_from, tokens_from};
use super::stored_map::MapReader;
use super::{ClusterEvent, ClusterStore, GuardedMetadata, KeyValue, Listing, Revision, WatchError, WatchEvent};
use crate::{StoreError, TokenTable, WatchStream};
use backon::{BackoffBuilder, ExponentialBackoff, ExponentialBuilder};
use fulcrum_api::task;
use fulcrum_types::MapVersion;
use futures::StreamExt;
use futures::stream::BoxStream;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;

/// Number of events that the consumer may lag behind. The tasks then wait for it.
const EVENTS_BUFFERED: usize = 256;
/// The pause between attempts to watch the store doubles from this value up to [`LONGEST_PAUSE`].
const FIRST_PAUSE: Duration = Duration::from_millis(50);
const LONGEST_PAUSE: Duration = Duration::from_secs(2);

/// The pauses between attempts to watch the store.
fn retry_pauses() -> ExponentialBackoff {
    ExponentialBuilder::new().with_min_delay(FIRST_PAUSE).with_max_delay(LONGEST_PAUSE).without_max_times().build()
}

impl ClusterStore {
    /// Reports the current metadata, then every change.
    ///
    /// After an interruption or compaction, the watcher lists all keys again and reports only newer values. The
    /// exception is the token table, which it reports after every listing, because a restored store can hold an older
    /// table. If a value changes several times in a short time, the watcher may report only the last change.
    ///
    /// While the store is unreachable, the watcher reports this process's copy of the metadata and the newer copies of
    /// other processes. Configurations can then be outdated or repeated.
    ///
    /// Logs and skips values that cannot be read, except tokens ([`ClusterEvent::TokensUnreadable`]). Must be called
    /// within a Tokio runtime. The watch runs until the stream is dropped.
    pub fn watch(&self) -> BoxStream<'static, ClusterEvent> {
        let (sender, receiver) = mpsc::channel(EVENTS_BUFFERED);
        let watcher = || Watcher {
            map: MapReader::new(self.map_keys.clone(), self.cluster_id().clone()),
            store: self.clone(),
            reported: BTreeMap::new(),
            sender: sender.clone(),
        };
        task::spawn(watcher().follow_store());
        if let Some(guarded) = self.metadata.guarded() {
            task::spawn(watcher().follow_copies(guarded));
        }

        // Either task can be ahead of the other, so drop the maps that are not newer than the last one.
        let mut newest = None::<MapVersion>;
        let is_news = move |event: &ClusterEvent| {
            let ClusterEvent::Map(map) = event else {
                return std::future::ready(true);
            };
            let is_newer = newest.is_none_or(|newest| newest < map.version());
            newest = newest.max(Some(map.version()));
            std::future::ready(is_newer)
        };
        ReceiverStream::new(receiver).filter(is_news).boxed()
    }
}

/// Background task of [`ClusterStore::watch`].
struct Watcher {
    store: ClusterStore,
    /// Assembles the cluster map from its keys.
    map: MapReader,
    /// The last reported revision of each key.
    reported: BTreeMap<String, Revision>,
    sender: mpsc::Sender<ClusterEvent>,
}

/// Where a value comes from.
#[derive(Clone, Copy)]
enum Source {
    /// A listing of all keys in the store.
    Listing { requested_at: Instant },
    /// An event of the store's watch.
    Watch,
    /// This process's copy of the metadata.
    Copy,
}

impl Source {
    fn requested_at(self) -> Option<Instant> {
        match self {
            Source::Listing { requested_at } => Some(requested_at),
            Source::Watch | Source::Copy => None,
        }
    }
}

/// Why the store's watch must start over. It is only logged.
type Interruption = String;

/// The receiver of the events was dropped.
struct ReceiverDropped;

impl Watcher {
    /// Reports the process's copy of the metadata whenever the store's watch may be behind it.
    async fn follow_copies(mut self, guarded: GuardedMetadata) -> Result<(), ReceiverDropped> {
        let mut changes = guarded.copy_changes();
        if guarded.relay().is_offline() {
            changes.mark_changed();
        }
        loop {
            tokio::select! {
                () = self.sender.closed() => return Err(ReceiverDropped),
                _ = changes.changed() => {}
            }

            let mut copy = guarded.start_using_copy();
            // Skip new configurations without members. They tell a replica that its group has no data, and a copy may
            // be too old to prove that.
            let has_no_members = |found: &KeyValue| {
                let is_configuration = self.store.group_of_key(&found.key).is_some();
                is_configuration && configuration_from(found).is_ok_and(|found| found.in_sync.is_empty())
            };
            copy.entries.retain(|found| self.is_reported(found) || !has_no_members(found));

            self.reported.retain(|key, _| copy.entries.binary_search_by(|found| found.key.cmp(key)).is_ok());
            self.report_all(&copy, Source::Copy).await?;
            // The copy can come from a check during the start. Without a watch of the store, nothing else saves it.
            guarded.save_copy().await;
        }
    }

    /// Reports the values of a listing that contains all keys.
    async fn report_all(&mut self, listing: &Listing, source: Source) -> Result<(), ReceiverDropped> {
        // Load all parts of the map first, because `report` assembles the map when it sees the head key. Report the map
        // before the configurations, because receivers need the map to use a configuration.
        self.map.replace(&listing.entries);
        let map_key = self.store.map_keys.head();
        let (maps, others): (Vec<_>, Vec<_>) = listing.entries.iter().partition(|kv| kv.key == map_key);
        for found in maps.into_iter().chain(others) {
            self.report(found, source).await?;
        }
        Ok(())
    }

    /// Follows the store, and starts over after every interruption.
    async fn follow_store(mut self) {
        let mut pauses = retry_pauses();
        while !self.sender.is_closed() {
            let error = match self.list_and_follow(&mut pauses).await {
                Err(ReceiverDropped) => return,
                Ok(error) => error,
            };
            tracing::debug!(%error, "the watch of the cluster's metadata was interrupted; retrying");
            tokio::select! {
                () = self.sender.closed() => return,
                () = tokio::time::sleep(pauses.next().unwrap_or(LONGEST_PAUSE)) => {}
            }
        }
    }

    /// Lists all keys and follows their changes. Returns the reason when the watch is interrupted.
    async fn list_and_follow(&mut self, pauses: &mut ExponentialBackoff) -> Result<Interruption, ReceiverDropped> {
        let prefix = self.store.prefix.clone();
        let source = Source::Listing { requested_at: Instant::now() };
        let listing = match self.store.metadata.list(&prefix).await {
            Ok(listing) => listing,
            Err(error) => return Ok(error.to_string()),
        };
        self.forget_deleted_keys(&listing, source).await?;
        self.report_all(&listing, source).await?;

        let changes = match self.store.metadata.watch(&prefix, listing.revision.next()).await {
            Ok(changes) => changes,
            Err(error) => return Ok(error.to_string()),
        };

        // Check that the store was not restored from a snapshot since the listing. A restored store has a lower
        // revision than the listing, so the watch would report nothing until the store reached the listing's revision
        // again.
        match self.store.metadata.list(&self.store.tokens().key).await {
            Ok(now) if now.revision < listing.revision => {
                return Ok("the metadata store was restored to an earlier state".to_owned());
            }
            Ok(_) => {}
            Err(error) => return Ok(error.to_string()),
        }

        self.report_changes(changes, pauses).await
    }

    /// Forgets the keys that a complete listing lacks, and reports a token table that has vanished.
    async fn forget_deleted_keys(&mut self, listing: &Listing, source: Source) -> Result<(), ReceiverDropped> {
        let is_listed = |key: &str| listing.entries.binary_search_by(|entry| entry.key.as_str().cmp(key)).is_ok();
        let tokens_key = self.store.tokens().key;

        // The token table vanishes if an operator deletes its key, or the store is restored to a state before the first
        // token. All previously reported tokens are then invalid. If the map is missing too, the store has lost all its
        // data, so keep the tokens until a listing contains a map again.
        let has_map = is_listed(self.store.map_keys.head());
        let has_lost_tokens = self.reported.contains_key(&tokens_key) && !is_listed(&tokens_key) && has_map;
        self.reported.retain(|key, _| is_listed(key) || (*key == tokens_key && !has_map));

        if has_lost_tokens {
            let table = Arc::new(TokenTable { revision: listing.revision, ..TokenTable::default() });
            self.sender
                .send(ClusterEvent::Tokens { table, asked: source.requested_at() })
                .await
                .map_err(|_| ReceiverDropped)?;
        }
        Ok(())
    }

    /// Reports changes until the watch is interrupted, and returns the reason. Resets `pauses` while the store works.
    async fn report_changes(
        &mut self,
        mut changes: WatchStream,
        pauses: &mut ExponentialBackoff,
    ) -> Result<Interruption, ReceiverDropped> {
        loop {
            let change = tokio::select! {
                biased;
                () = self.sender.closed() => return Err(ReceiverDropped),
                change = changes.next() => change,
            };

            match change {
                Some(Ok(WatchEvent::Put(found))) => {
                    self.map.put(&found);
                    self.report(&found, Source::Watch).await?;
                }
                // Start over, because only a listing can tell whether the tokens are gone or the whole store is empty.
                Some(Ok(WatchEvent::Delete { key, .. })) if key == self.store.tokens().key => {
                    *pauses = retry_pauses();
                    return Ok("the metadata key that stores the tokens was deleted".to_owned());
                }
                Some(Ok(WatchEvent::Delete { key, .. })) => {
                    self.map.delete(&key);
                    self.reported.remove(&key);
                }
                // A compaction is no outage, so the next attempt follows after the shortest pause.
                Some(Err(error @ WatchError::Compacted { .. })) => {
                    *pauses = retry_pauses();
                    return Ok(error.to_string());
                }
                Some(Err(error)) => return Ok(error.to_string()),
                None => return Ok("the watch ended".to_owned()),
            }
            *pauses = retry_pauses();
        }
    }

    /// Whether this revision of the key, or a later one, was reported.
    fn is_reported(&self, found: &KeyValue) -> bool {
        self.reported.get(&found.key).is_some_and(|reported| *reported >= found.mod_revision)
    }

    /// Sends the event for a value, unless it was reported before.
    async fn report(&mut self, found: &KeyValue, source: Source) -> Result<(), ReceiverDropped> {
        let is_of_tokens = found.key == self.store.tokens().key;
        // Listed tokens are always reported, because a restored store can hold an older table.
        let is_listed_tokens = is_of_tokens && matches!(source, Source::Listing { .. });
        if self.is_reported(found) && !is_listed_tokens {
            return Ok(());
        }

        // The key determines the kind of event. Other keys have no event.
        let event = if found.key == self.store.map_keys.head() {
            match self.map.map() {
                Err(StoreError::Unsupported(error)) => Ok(ClusterEvent::Unsupported(error)),
                map => map.map(|map| ClusterEvent::Map(Arc::new(map))),
            }
        } else if let Some(group) = self.store.group_of_key(&found.key) {
            configuration_from(found).map(|config| ClusterEvent::Configuration(group, config))
        } else if is_of_tokens {
            let asked = source.requested_at();
            Ok(match tokens_from(found) {
                Ok(table) => ClusterEvent::Tokens { table: Arc::new(table), asked },
                Err(error) => ClusterEvent::TokensUnreadable { error, revision: found.mod_revision, asked },
            })
        } else {
            return Ok(());
        };

        // A value that cannot be decoded counts as reported, so that its error is logged only once.
        self.reported.insert(found.key.clone(), found.mod_revision);
        match event {
            Ok(event) => self.sender.send(event).await.map_err(|_| ReceiverDropped),
            Err(error) => {
                tracing::error!(%error, "cannot decode a value in the metadata store; ignoring this change");
                Ok(())
            }
        }
    }
}

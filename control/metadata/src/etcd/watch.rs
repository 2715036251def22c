//! Converts etcd's watch responses to the stream of changes that the [`Metadata`](crate::Metadata) trait
//! defines.

use crate::etcd::errors::explained;
use crate::{KeyValue, LeaseId, Revision, WatchError, WatchEvent, WatchStream};
use bytes::Bytes;
use etcd_client::{WatchResponse, WatchStream as EtcdWatch};
use futures::StreamExt;
use std::collections::VecDeque;
use tokio::sync::watch::Receiver;

/// etcd's messages for a revision that is compacted, and for one that does not exist yet.
pub(crate) const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
pub(crate) const FUTURE: &str = "etcdserver: mvcc: required revision is a future revision";

/// Converts a key and its value, and removes the prefix. Returns `None` if the key does not have the prefix or is not
/// valid UTF-8.
pub(crate) fn key_value(prefix: &str, found: &etcd_client::KeyValue) -> Option<KeyValue> {
    Some(KeyValue {
        key: unprefixed_key(prefix, found)?,
        value: Bytes::copy_from_slice(found.value()),
        mod_revision: revision_of(found),
        lease: u64::try_from(found.lease()).ok().filter(|id| *id > 0).map(LeaseId),
    })
}

fn unprefixed_key(prefix: &str, found: &etcd_client::KeyValue) -> Option<String> {
    let key = std::str::from_utf8(found.key()).ok();
    let key = key.and_then(|key| key.strip_prefix(prefix)).map(str::to_owned);
    if key.is_none() {
        let key = found.key().escape_ascii();
        tracing::warn!(%key, "ignored an etcd key that is outside the configured prefix or is not UTF-8");
    }
    key
}

fn revision_of(found: &etcd_client::KeyValue) -> Revision {
    Revision(u64::try_from(found.mod_revision()).unwrap_or(0))
}

/// Builds the change stream of a watch. `first` is etcd's first response. If etcd has compacted the start revision,
/// `compacted_start` holds that revision, and the stream ends immediately with `WatchError::Compacted`.
pub(crate) fn stream(
    prefix: String,
    changes: EtcdWatch,
    timeouts: Receiver<()>,
    first: Option<WatchResponse>,
    compacted_start: Option<Revision>,
) -> WatchStream {
    let mut watch = Watch { prefix, changes, timeouts, ready: VecDeque::new(), final_error: None, has_ended: false };
    if let Some(compacted) = compacted_start {
        watch.final_error = Some(WatchError::Compacted { compacted });
    } else if let Some(first) = &first {
        watch.enqueue(first);
    }
    futures::stream::unfold(watch, Watch::next).boxed()
}

/// State of one watch.
struct Watch {
    prefix: String,
    /// The bidirectional gRPC stream. The client must keep its sending half open, because closing that half makes etcd
    /// end the watch.
    changes: EtcdWatch,
    /// Notified when a call to the watch's member has timed out. Pings would find a frozen member only after 15 s.
    timeouts: Receiver<()>,
    /// The events that have arrived and that the caller has not taken yet.
    ready: VecDeque<WatchEvent>,
    /// The error that ends the stream. It is reported after all events in `ready`.
    final_error: Option<WatchError>,
    has_ended: bool,
}

impl Watch {
    /// Returns the next event, or the final error. It also returns the watch, as `unfold` requires.
    async fn next(mut self) -> Option<(Result<WatchEvent, WatchError>, Self)> {
        loop {
            if let Some(event) = self.ready.pop_front() {
                return Some((Ok(event), self));
            }
            if self.has_ended {
                return None;
            }

            if let Some(final_error) = self.final_error.take() {
                self.has_ended = true;
                return Some((Err(final_error), self));
            }

            let received = tokio::select! {
                biased;
                message = self.changes.message() => message.map_err(|error| explained(&error)),
                Ok(()) = self.timeouts.changed() => Err("the member of etcd does not respond".to_owned()),
            };
            match received {
                Ok(Some(message)) => self.enqueue(&message),
                Ok(None) => self.final_error = Some(WatchError::Unavailable("etcd closed the watch".to_owned())),
                Err(reason) => self.final_error = Some(WatchError::Unavailable(reason)),
            }
        }
    }

    /// Queues the events of a response, and notes whether it ends the watch.
    fn enqueue(&mut self, message: &WatchResponse) {
        self.ready.extend(message.events().iter().filter_map(|event| {
            let found = event.kv()?;
            // An existing key has a version of at least 1. etcd reports a delete as a key with version 0.
            match found.version() {
                0 => {
                    Some(WatchEvent::Delete { key: unprefixed_key(&self.prefix, found)?, revision: revision_of(found) })
                }
                _ => key_value(&self.prefix, found).map(WatchEvent::Put),
            }
        }));

        if message.compact_revision() > 0 {
            // The compaction revision itself also counts as compacted, because etcd may have dropped its deletes.
            let compacted = Revision(u64::try_from(message.compact_revision()).unwrap_or(0));
            self.final_error = Some(WatchError::Compacted { compacted });
        } else if message.canceled() {
            let reason = format!("etcd ended the watch: {}", message.cancel_reason());
            self.final_error = Some(WatchError::Unavailable(reason));
        }
    }
}

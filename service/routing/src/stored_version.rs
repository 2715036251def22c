//! Finds the tokens whose map version the cluster has never had.
//!
//! A token that is ahead of the routing table normally means that the table lags. But a token from a cluster that was
//! replaced can name a version that never arrives. Only the metadata store can tell these cases apart. A background
//! task reads it for all waiting requests together, at most four times per second.

use crate::timers::STORED_VERSION_PAUSE;
use fulcrum_metadata::ClusterStore;
use fulcrum_types::MapVersion;
use std::convert::Infallible;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};

/// The version of the cluster map in the metadata store, read on demand.
#[derive(Debug, Default)]
pub(crate) struct StoredVersion {
    demand: Notify,
    /// When the last successful read began, and its result.
    last_read: watch::Sender<Option<(Instant, MapVersion)>>,
}

impl StoredVersion {
    /// Completes only if a read that began after this call finds an older map than `seen`.
    pub(crate) async fn proves_unknown(&self, seen: MapVersion) {
        let called = Instant::now();
        sleep(STORED_VERSION_PAUSE).await;
        self.demand.notify_one();

        let mut reads = self.last_read.subscribe();
        // This cannot fail, because `self` keeps the sender.
        let _ = reads.wait_for(|read| read.is_some_and(|(began, stored)| began > called && stored < seen)).await;
    }

    /// Reads the store whenever a request needs it. After a failure, the request ends as if the table lagged.
    pub(crate) async fn read_on_demand(&self, store: &ClusterStore) -> Infallible {
        loop {
            self.demand.notified().await;
            let began = Instant::now();
            if let Ok(map) = store.load_map().await {
                self.last_read.send_replace(Some((began, map.version())));
            }
            sleep(STORED_VERSION_PAUSE).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::timeout;

    #[tokio::test(start_paused = true)]
    async fn only_a_later_read_of_an_older_map_proves_a_version_unknown() {
        let stored = StoredVersion::default();
        let is_proved = async |seen, read: Option<u64>| {
            let reader = async {
                stored.demand.notified().await;
                if let Some(version) = read {
                    stored.last_read.send_replace(Some((Instant::now(), MapVersion(version))));
                }
            };
            tokio::join!(timeout(4 * STORED_VERSION_PAUSE, stored.proves_unknown(MapVersion(seen))), reader).0.is_ok()
        };
        assert!(is_proved(9, Some(8)).await);
        assert!(!is_proved(9, None).await, "the map may have changed since the earlier read");
        assert!(!is_proved(9, Some(9)).await, "the routing table only lags");
    }
}

//! Keeps a misspelt cluster name from creating a second cluster.
//!
//! The first process creates its cluster, but only if the store has no other one under the same `etcd.prefix`. Processes
//! that start together on an empty store race for one key, so only one name wins.

use crate::{Compare, KeyValue, Metadata, Op, Revision, StoreError, TxnOutcome};
use fulcrum_cluster::ClusterId;

/// The prefix of the keys of all clusters.
const ROOT: &str = "/fulcrum/";
/// The key with the name that has won the race.
const RESERVATION: &str = "/fulcrum/cluster-name";
/// Keys under a cluster's prefix that prove its existence. A store that lost its data can lack the reservation.
const SIGNS_OF_A_CLUSTER: [&str; 3] = ["map", "founding", "rollback/mark"];

/// Returns whether the cluster exists. Writes nothing.
///
/// # Errors
/// [`StoreError::OtherCluster`] if the store has another cluster instead. Also fails if the store is unavailable.
pub async fn check(metadata: &dyn Metadata, cluster: &ClusterId) -> Result<bool, StoreError> {
    // Try the cluster's own key first, because a relay serves no others.
    if metadata.get(&format!("{ROOT}{cluster}/map")).await?.is_some() {
        return Ok(true);
    }

    let expected = cluster.to_string();
    let listing = metadata.list(ROOT).await?;
    let names: Vec<&str> = listing.entries.iter().filter_map(name_in).collect();
    if names.contains(&expected.as_str()) {
        return Ok(true);
    }
    match names.first() {
        Some(found) => Err(StoreError::OtherCluster { found: (*found).to_owned(), expected }),
        None => Ok(false),
    }
}

/// Reserves the store for this cluster, unless the cluster exists. Call it before the first write.
///
/// # Errors
/// As for [`check`].
pub async fn reserve(metadata: &dyn Metadata, cluster: &ClusterId) -> Result<(), StoreError> {
    if check(metadata, cluster).await? {
        return Ok(());
    }

    let absent = Compare::new(RESERVATION, Revision::ABSENT);
    let outcome = metadata.txn(vec![absent], vec![Op::put(RESERVATION, cluster.to_string())]).await?;
    if let TxnOutcome::Succeeded { .. } = outcome {
        tracing::info!(%cluster, "etcd has no cluster yet; creating a new one");
        return Ok(());
    }

    // Another process was faster, with this name or another one.
    if check(metadata, cluster).await? {
        return Ok(());
    }
    Err(StoreError::Unavailable(format!("cannot write {RESERVATION}; retry")))
}

/// Returns the name of the cluster whose existence this entry proves.
fn name_in(entry: &KeyValue) -> Option<&str> {
    if entry.key == RESERVATION {
        return std::str::from_utf8(&entry.value).ok();
    }
    let (name, rest) = entry.key.strip_prefix(ROOT)?.split_once('/')?;
    SIGNS_OF_A_CLUSTER.contains(&rest).then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ClusterStore, EmbeddedMetadata, GuardedMetadata};
    use fulcrum_os::ManualClock;
    use std::sync::Arc;

    #[tokio::test]
    async fn a_second_name_creates_no_cluster() {
        let [right, wrong] = ["prod", "pord"].map(|name| ClusterId::new(name).unwrap());
        let store = EmbeddedMetadata::in_memory(right.clone(), Arc::new(ManualClock::default()));
        let open = async |name: &ClusterId| {
            let guarded = GuardedMetadata::new(Arc::new(store.clone()), name);
            ClusterStore::open(Arc::new(guarded), name.clone()).await.map(drop)
        };
        let refused = Err(StoreError::OtherCluster { found: "prod".into(), expected: "pord".into() });

        reserve(&store, &right).await.unwrap();
        assert_eq!(open(&wrong).await, refused, "the first process has not written its map yet");
        assert_eq!(open(&right).await, Ok(()));

        store.txn(Vec::new(), vec![Op::Delete { key: RESERVATION.into() }]).await.unwrap();
        let before = store.list("").await;
        assert_eq!(open(&wrong).await, refused, "a repair does not restore the reservation");
        assert_eq!(store.list("").await, before);
    }
}

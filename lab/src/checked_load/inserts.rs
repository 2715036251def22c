//! Writes of new keys, and the search for the lost ones.
//!
//! Each key is written once, so a read shows whether its write has survived. This needs no knowledge of the log. It
//! therefore also works in a leaderless keyspace, and across changes of the mode.

use super::{Failures, LoadContext, between, now};
use crate::mutex::lock;
use anyhow::{Result, ensure};
use bytes::Bytes;
use fulcrum_api::task;
use fulcrum_client::{Certificate, Error, Keyspace, Range};
use fulcrum_types::{Level, LogPosition, Receipt};
use futures::TryStreamExt;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

const READS_IN_FLIGHT: usize = 200;

/// An acknowledged write of a new key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Insert {
    /// The key.
    pub key: String,
    /// The receipt of the write.
    pub receipt: Receipt,
    /// When the response arrived.
    pub ended: u64,
}

impl Insert {
    /// Whether a loss certificate lists this write as acknowledged, at the position of its receipt.
    #[must_use]
    pub fn is_listed_in(&self, certificates: &[Certificate]) -> bool {
        let position = LogPosition::new(self.receipt.epoch, self.receipt.index);
        certificates
            .iter()
            .filter(|certificate| certificate.group == self.receipt.group)
            .flat_map(|certificate| &certificate.entries)
            .filter(|entry| entry.position == position && entry.acknowledged)
            .flat_map(|entry| &entry.writes)
            .any(|write| write.key == self.key.as_bytes())
    }
}

/// What the writers have observed so far.
#[derive(Default)]
pub struct InsertRecords {
    /// The acknowledged writes, in the order of their responses.
    pub acknowledged: Vec<Insert>,
    /// The failed writes.
    pub failures: Failures,
    /// Duration of the slowest write.
    pub slowest: Duration,
}

impl InsertRecords {
    /// The longest time between two acknowledgements, of which the second lies in `period`.
    #[must_use]
    pub fn longest_pause(&self, period: std::ops::Range<u64>) -> Duration {
        let pairs = self.acknowledged.windows(2).filter(|pair| period.contains(&pair[1].ended));
        pairs.map(|pair| between(pair[0].ended, pair[1].ended)).max().unwrap_or_default()
    }
}

/// How an [`Inserter`] writes.
#[derive(Clone, Debug)]
pub struct InsertOptions {
    /// The value of all keys. A key with another value counts as lost.
    pub value: Bytes,
    /// Whether a leaderless write omits the read of its context.
    pub is_blind: bool,
}

/// Writes new keys to one keyspace. Several writers can share it.
pub struct Inserter {
    keyspace: Keyspace,
    options: InsertOptions,
    records: Mutex<InsertRecords>,
}

impl Inserter {
    /// Creates an inserter that writes values of 1 byte.
    #[must_use]
    pub fn new(keyspace: Keyspace) -> Arc<Self> {
        Self::with_options(keyspace, InsertOptions { value: Bytes::from_static(b"1"), is_blind: false })
    }

    /// Like [`Self::new`], with other writes.
    #[must_use]
    pub fn with_options(keyspace: Keyspace, options: InsertOptions) -> Arc<Self> {
        Arc::new(Self { keyspace, options, records: Mutex::default() })
    }

    /// The keyspace, with the session and the level of all requests.
    #[must_use]
    pub fn keyspace(&self) -> &Keyspace {
        &self.keyspace
    }

    /// Locks the records.
    pub fn records(&self) -> MutexGuard<'_, InsertRecords> {
        lock(&self.records)
    }

    /// Writes keys until the load ends, with a pause after each. Each writer needs its own number.
    pub async fn run(self: Arc<Self>, context: Arc<LoadContext>, writer: u64, pause: Duration) {
        let mut number = 0_u64;
        while !context.is_over() {
            // The records have the failure.
            let _ = self.insert(format!("key/{writer}/{number}")).await;
            number += 1;
            tokio::time::sleep(pause).await;
        }
    }

    /// Writes and records one key, which must be new.
    ///
    /// # Errors
    /// The write has failed.
    pub async fn insert(&self, key: String) -> Result<(), Error> {
        let put = self.keyspace.put(&key, self.options.value.clone());
        let put = if self.options.is_blind { put.blind() } else { put };
        let began = now();
        let response = put.send().await;

        let mut records = self.records();
        let ended = now();
        records.slowest = records.slowest.max(between(began, ended));
        let written = response.inspect_err(|error| records.failures.note(format!("put of {key}"), error))?;
        records.acknowledged.push(Insert { key, receipt: written.receipt, ended });
        Ok(())
    }

    /// Reads all acknowledged keys at the default level of the keyspace. Returns the writes whose keys are missing.
    ///
    /// # Errors
    /// A read has failed. Or a read of an ordered keyspace was not linearizable, and therefore proves nothing.
    pub async fn find_lost(&self) -> Result<Vec<Insert>> {
        let acknowledged = self.records().acknowledged.clone();
        let mut lost = Vec::new();

        for inserts in acknowledged.chunks(READS_IN_FLIGHT) {
            let reads = task::try_join_all(inserts.iter().map(|insert| self.keyspace.get(&insert.key).send())).await?;
            for (insert, read) in inserts.iter().zip(reads) {
                if read.receipt.mode.is_ordered() {
                    ensure!(read.receipt.achieved == Level::Linearizable, "a final read was not linearizable");
                }
                if read.value.is_none_or(|found| found.value != self.options.value) {
                    lost.push(insert.clone());
                }
            }
        }
        Ok(lost)
    }

    /// Like [`Self::find_lost`], with a scan of the whole keyspace at any level. Below `linearizable`, the keyspace
    /// needs the session of the writes.
    ///
    /// # Errors
    /// The scan has failed.
    pub async fn find_lost_by_scan(&self) -> Result<Vec<Insert>, Error> {
        let mut lost = self.records().acknowledged.clone();
        let rows: Vec<_> = self.keyspace.scan(Range::all()).rows().try_collect().await?;
        let own_rows = rows.into_iter().filter(|row| row.value.value == self.options.value);
        let stored: BTreeSet<Bytes> = own_rows.map(|row| row.key).collect();

        lost.retain(|insert| !stored.contains(insert.key.as_bytes()));
        Ok(lost)
    }
}

/// The keys that a watch has reported.
pub struct WatchedKeys {
    prefix: String,
    keys: Vec<Bytes>,
}

impl WatchedKeys {
    /// Creates the record of a watch of this prefix.
    #[must_use]
    pub fn new(prefix: String) -> Self {
        Self { prefix, keys: Vec::new() }
    }

    /// Records a change. The key is copied, so that it does not keep the buffer of a whole response alive.
    pub fn add(&mut self, key: &[u8]) {
        self.keys.push(Bytes::copy_from_slice(key));
    }

    /// Compares the changes with the keys of all acknowledged writes to the keyspace.
    ///
    /// # Errors
    /// The watch has not reported each key with its prefix exactly once, or it has reported another key.
    pub fn check(&self, acknowledged: &BTreeSet<String>) -> Result<()> {
        let expected = acknowledged.iter().filter(|key| key.starts_with(&self.prefix));
        let expected = Vec::from_iter(expected.map(String::as_bytes));
        let mut reported = Vec::from_iter(self.keys.iter().map(Bytes::as_ref));
        reported.sort_unstable();

        ensure!(
            reported == expected,
            "the {} events of a watch of {} differ from the {} acknowledged writes",
            reported.len(),
            self.prefix,
            expected.len()
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{KEYSPACES, Lab, LabOptions};

    #[test]
    fn a_missing_repeated_or_foreign_event_fails() {
        let passes = |events: &[&str]| {
            let mut watch = WatchedKeys::new("a/".into());
            events.iter().for_each(|key| watch.add(key.as_bytes()));
            watch.check(&["a/1", "a/2", "b/3"].map(String::from).into()).is_ok()
        };
        assert!(passes(&["a/2", "a/1"]));
        assert!(!passes(&["a/1"]));
        assert!(!passes(&["a/1", "a/2", "a/2"]));
        assert!(!passes(&["a/1", "a/2", "b/3"]));
    }

    #[fulcrum_simulator::test]
    async fn a_missing_key_and_a_key_with_another_value_are_lost() {
        let lab = Lab::start(LabOptions { nodes: 3, groups: 1, ..LabOptions::default() }).await.unwrap();
        let keyspace = lab.client().keyspace(KEYSPACES[0].0).within(Duration::from_secs(60));
        let inserter = Inserter::new(keyspace.clone());
        for key in ["deleted", "kept", "replaced"] {
            inserter.insert(key.to_owned()).await.unwrap();
        }
        keyspace.delete("deleted").await.unwrap();
        keyspace.put("replaced", "2").await.unwrap();

        for lost in [inserter.find_lost().await.unwrap(), inserter.find_lost_by_scan().await.unwrap()] {
            assert_eq!(Vec::from_iter(lost.iter().map(|insert| &insert.key)), ["deleted", "replaced"]);
        }
        lab.stop().await;
    }
}

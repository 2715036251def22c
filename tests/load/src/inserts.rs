//! Writes of new keys, and the search for the lost ones.
//!
//! Each key is written once, so a read shows whether its write has survived. This needs no knowledge of the log. It
//! therefore also works in a leaderless keyspace, and across changes of the mode.

use anyhow::{Result, ensure};
use fulcrum_api::task;
use fulcrum_client::{Certificate, Error, Keyspace};
use fulcrum_lab::checked_load::{Failures, LoadContext, between, now};
use fulcrum_types::{Level, LogPosition, Receipt};
use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;
use std::time::Duration;

/// The value of all keys. A key with another value counts as lost.
const VALUE: &str = "1";
const READS_IN_FLIGHT: usize = 200;

/// An acknowledged write of a new key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Insert {
    /// The key.
    pub key: String,
    /// The receipt of the write.
    pub receipt: Receipt,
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

/// Writes new keys to one keyspace. Several writers can share it.
pub struct Inserter {
    keyspace: Keyspace,
    is_blind: bool,
    records: Mutex<InsertRecords>,
}

impl Inserter {
    /// Creates an inserter.
    #[must_use]
    pub fn new(keyspace: Keyspace) -> Arc<Self> {
        Arc::new(Self { keyspace, is_blind: false, records: Mutex::default() })
    }

    /// Creates an inserter for a leaderless keyspace, whose writes omit the read of their context.
    #[must_use]
    pub fn blind(keyspace: Keyspace) -> Arc<Self> {
        Arc::new(Self { keyspace, is_blind: true, records: Mutex::default() })
    }

    /// The keyspace, with the session and the level of all requests.
    #[must_use]
    pub fn keyspace(&self) -> &Keyspace {
        &self.keyspace
    }

    /// Locks the records.
    pub fn records(&self) -> MutexGuard<'_, InsertRecords> {
        self.records.lock()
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
        let put = self.keyspace.put(&key, VALUE);
        let put = if self.is_blind { put.blind() } else { put };
        let began = now();
        let response = put.send().await;

        let mut records = self.records();
        records.slowest = records.slowest.max(between(began, now()));
        let written = response.inspect_err(|error| records.failures.note(format!("put of {key}"), error))?;
        records.acknowledged.push(Insert { key, receipt: written.receipt });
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
                if read.value.is_none_or(|found| found.value != VALUE) {
                    lost.push(insert.clone());
                }
            }
        }
        Ok(lost)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_lab::{KEYSPACES, Lab, LabOptions};

    #[fulcrum_sim_hosts::test]
    #[ignore = "slow"]
    async fn a_missing_key_and_a_key_with_another_value_are_lost() {
        let lab = Lab::start(LabOptions { nodes: 3, groups: 1, ..LabOptions::default() }).await.unwrap();
        let keyspace = lab.client().keyspace(KEYSPACES[0].0).within(Duration::from_secs(60));
        let inserter = Inserter::new(keyspace.clone());
        for key in ["deleted", "kept", "replaced"] {
            inserter.insert(key.to_owned()).await.unwrap();
        }
        keyspace.delete("deleted").await.unwrap();
        keyspace.put("replaced", "2").await.unwrap();

        let lost = inserter.find_lost().await.unwrap();
        assert_eq!(Vec::from_iter(lost.iter().map(|insert| &insert.key)), ["deleted", "replaced"]);
        lab.stop().await;
    }
}

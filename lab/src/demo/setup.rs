//! Creates the keyspaces and imports the data set into each. The import is the start of each history.

use super::{Demo, MODES, keyspace_of};
use crate::checked_load::health::create_keyspaces;
use crate::checked_load::{ClientRecords, now, outcome_of_failure, spec};
use crate::local_cluster::Zone;
use anyhow::{Context, Result, bail};
use bytes::Bytes;
use flate2::read::GzDecoder;
use fulcrum_checker::{Call, ClientLog, Facts, Outcome, ValueId};
use fulcrum_client::{Error, KeyspaceSpec};
use fulcrum_cluster::Keyspace;
use fulcrum_terminal::{ProgressDisplay, count};
use fulcrum_types::{ClientId, GroupId, Index, Mode, Mutation, Receipt, WriteOp, WriteOutcome};
use futures::{StreamExt, TryStreamExt, stream};
use std::sync::Arc;
use std::time::Duration;

/// The data set: one line of tab-separated key and value for each Unicode character.
static CHARACTERS: &[u8] = include_bytes!("../../data/unicode/characters.tsv.gz");

/// Number of groups of each keyspace.
const GROUPS: u32 = 4;
const REPLICAS: u32 = 3;
/// Client id of the import in the history. The clients of the load have ids from 1.
const IMPORTER: ClientId = ClientId(0);
/// Number of records in one batch write.
const BATCH: usize = 256;
const BATCHES_IN_FLIGHT: usize = 8;
/// Maximum number of attempts to write a record.
const ATTEMPTS: u32 = 5;
const RETRY_AFTER: Duration = Duration::from_millis(200);

/// A key and its value.
pub(super) type Record = (Bytes, Bytes);

/// Returns the Unicode character table, which is embedded in the program.
pub(super) fn data_set() -> Result<Vec<Record>> {
    let text = std::io::read_to_string(GzDecoder::new(CHARACTERS)).context("cannot read the embedded data set")?;
    let fields = text.lines().filter_map(|line| line.split_once('\t'));
    // The backslash is the only escaped character in the file.
    Ok(fields.map(|(key, value)| (key.to_owned().into(), value.replace(r"\\", r"\").into())).collect())
}

impl Demo<'_> {
    /// Creates keyspaces with their primaries in zone a, and waits until they are healthy.
    pub(super) async fn create(&self, keyspaces: &[(String, Mode)]) -> Result<Vec<Arc<Keyspace>>> {
        let in_zone_a = |mode| KeyspaceSpec { primary_zone: Some(Zone::A.to_string()), ..spec(mode, GROUPS, REPLICAS) };
        let specs = keyspaces.iter().map(|(name, mode)| (name.clone(), in_zone_a(*mode)));
        create_keyspaces(&self.client, &specs.collect::<Vec<_>>()).await?;

        let map = self.lab.map().await?;
        let found = keyspaces.iter().map(|(name, _)| map.keyspace_by_name(name).cloned());
        found.collect::<Option<_>>().context("a new keyspace is not in the cluster map")
    }

    /// Creates a keyspace for each of the [`MODES`], and imports `data`. Adds the writes to `records`.
    pub(super) async fn prepare(&self, data: &[Record], records: &mut ClientRecords) -> Result<Vec<Arc<Keyspace>>> {
        let characters = count(data.len() as u64);
        let modes = MODES.map(Mode::name).join(", ");
        self.story.step(1, "Import", &format!("{characters} Unicode characters into three keyspaces: {modes}"));
        let keyspaces = self.create(&MODES.map(|mode| (keyspace_of(mode), mode))).await?;

        let total = (keyspaces.len() * data.len()) as u64;
        let progress = ProgressDisplay::start("  import", Some(total));
        for keyspace in &keyspaces {
            let logs = stream::iter(data.chunks(BATCH))
                .map(|batch| self.import(keyspace, batch, &progress))
                .buffer_unordered(BATCHES_IN_FLIGHT)
                .try_collect::<Vec<_>>()
                .await
                .with_context(|| format!("cannot import into '{}'", keyspace.name))?;
            records.logs.insert(keyspace.name.clone(), logs);
        }
        progress.finish();
        Ok(keyspaces)
    }

    /// Writes a batch and retries its failed records.
    async fn import(&self, keyspace: &Keyspace, batch: &[Record], progress: &ProgressDisplay) -> Result<ClientLog> {
        let mut log = ClientLog::new(IMPORTER);
        let mut pending = batch.to_vec();

        for _ in 0..ATTEMPTS {
            pending = self.write_batch(keyspace, pending, &mut log).await?;
            if pending.is_empty() {
                progress.add(batch.len() as u64);
                return Ok(log);
            }
            tokio::time::sleep(RETRY_AFTER).await;
        }
        bail!("{} records failed in {ATTEMPTS} attempts; the machine may be overloaded: try again", pending.len())
    }

    /// Sends a batch once, and logs each record as a separate operation. Returns the failed records.
    async fn write_batch(&self, keyspace: &Keyspace, batch: Vec<Record>, log: &mut ClientLog) -> Result<Vec<Record>> {
        let puts = batch.iter().map(|(key, value)| WriteOp::new(key.clone(), Mutation::put(value.clone())));
        let began = now();
        let written = self.client.keyspace(&keyspace.name).batch_write(puts).outcomes().await?;
        let ended = now();

        let mut failed = Vec::new();
        for ((key, value), item) in batch.into_iter().zip(written.items) {
            let ticket = log.begin(began, key.clone(), Call::Put(ValueId::of(&value)));
            if let Ok(WriteOutcome::Applied { version, .. }) = item {
                let (outcome, facts) = applied_record(&written.receipts, keyspace.group_of(&key), Index(version.0));
                log.end(ticket, ended, outcome, facts);
                continue;
            }

            let outcome = match item {
                Ok(_) => Outcome::Unknown,
                Err(error) => outcome_of_failure(&Error::Request(error)),
            };
            log.end(ticket, ended, outcome, None);
            failed.push((key, value));
        }
        Ok(failed)
    }
}

/// Returns the outcome and the facts of an applied record. All records of a group share one log entry and its receipt.
///
/// The version is not the index of that entry. A retry returns the version of the first attempt, with the receipt of a
/// later entry, which can belong to a later epoch.
fn applied_record(receipts: &[Receipt], group: GroupId, version: Index) -> (Outcome, Option<Facts>) {
    let receipt = receipts.iter().find(|receipt| receipt.group == group);
    (Outcome::Written { version: Some(version) }, receipt.map(Facts::from))
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_types::{Epoch, Level, LogPosition, MapVersion, NodeId, Role, StalenessBasis};

    #[test]
    fn a_record_that_is_retried_after_a_failover_keeps_the_position_of_its_receipt() {
        let retry = Receipt {
            mode: Mode::Sync,
            asked: Level::Linearizable,
            achieved: Level::Linearizable,
            lowered: None,
            group: GroupId(7),
            replica: NodeId(2),
            zone: None,
            role: Role::Primary,
            epoch: Epoch(2),
            index: Index(70),
            acknowledged_by: vec![NodeId(2), NodeId(3)],
            durable: true,
            staleness: None,
            basis: StalenessBasis::None,
            map_version: MapVersion(1),
            rounds: 1,
            elapsed: Duration::ZERO,
            quorum: None,
            is_whole: false,
            last_transaction: None,
        };

        // With the position 66@e2, all entries of epoch 1 from index 66 on would count as lost.
        let (outcome, facts) = applied_record(&[retry], GroupId(7), Index(66));
        assert_eq!(outcome, Outcome::Written { version: Some(Index(66)) });
        assert_eq!(facts.unwrap().position, LogPosition::new(Epoch(2), Index(70)));
    }

    #[test]
    fn the_data_set_has_many_records_with_distinct_keys_and_json_values() {
        let records = data_set().unwrap();
        let keys: std::collections::BTreeSet<_> = records.iter().map(|(key, _)| key).collect();
        assert_eq!(keys.len(), records.len());
        assert!(keys.len() > 30_000);
        assert!(records.iter().all(|(_, value)| serde_json::from_slice::<serde_json::Value>(value).is_ok()));
    }
}

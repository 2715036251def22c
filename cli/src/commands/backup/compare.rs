//! Compares a restored keyspace with its backup. Both are read in lockstep, in key order.
//!
//! The restored keyspace can have different shard groups than the backup, so the comparison merges the records of the
//! backup's groups. It keeps a part of one file per group and one scan page in memory.
//!
//! | backup | keyspace | counts as |
//! | --- | --- | --- |
//! | a value | the same value | `same` |
//! | a value | another value | `changed`, or `newer` if a client wrote it while the restore was interrupted |
//! | an unexpired value | nothing | `missing` |
//! | nothing | a value | `extra` |
//!
//! In a leaderless keyspace, a key can have several concurrent values (siblings). Each is compared separately.

use super::{LISTED_MAX, SortKey, blocking, sort_key, sorted_pages};
use crate::backup::KeyValueRecord;
use crate::backup::manifest::KeyspaceEntry;
use crate::backup::reader::{GroupRecords, MergedRecords};
use crate::backup::storage::Directory;
use crate::exit::CliError;
use crate::key::show_key;
use crate::outage::{OUTAGE, retry};
use crate::render::{ProgressDisplay, count, number_of};
use bytes::Bytes;
use fulcrum_client::{Client, Keyspace, Row, VersionedValue};
use fulcrum_types::Version;
use futures::{Stream, TryStreamExt, stream};
use serde::Serialize;
use std::cmp::Ordering;

/// The merge passes its records to the comparison in batches of about this size.
const BATCH_BYTES: u64 = 256 * 1024;

/// The result of a comparison.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct Differences {
    /// Number of keys that are identical in the backup and the keyspace.
    pub(super) same: u64,
    /// Number of keys that only the backup has.
    pub(super) missing: u64,
    /// Number of keys whose value or expiry time differs from the backup.
    pub(super) changed: u64,
    /// Number of keys that only the keyspace has.
    #[serde(rename = "more")]
    pub(super) extra: u64,
    /// Number of keys that clients have changed while the restore was interrupted.
    pub(super) newer: u64,
    /// The first differences in readable form, at most `LISTED_MAX`.
    #[serde(skip)]
    pub(super) examples: Vec<String>,
}

impl Differences {
    /// Returns whether the keyspace matches the backup. If `may_have_extra` is true, the keyspace may also contain keys
    /// that are not in the backup.
    pub(super) fn agree(&self, may_have_extra: bool) -> bool {
        self.missing == 0 && self.changed == 0 && (self.extra == 0 || may_have_extra)
    }

    pub(super) fn summary(&self) -> String {
        if self.missing + self.changed + self.extra + self.newer == 0 {
            return format!("compared {} with the backup: no differences", number_of(self.same, "key"));
        }

        format!(
            "compared with the backup: {} identical, {} missing, {} changed, {} newer, {} not in the backup",
            number_of(self.same, "key"),
            count(self.missing),
            count(self.changed),
            count(self.newer),
            count(self.extra)
        )
    }

    fn add_example(&mut self, key: &Bytes, difference: &str) {
        if self.examples.len() < LISTED_MAX {
            self.examples.push(format!("'{}' {difference}", show_key(key)));
        }
    }

    fn count_only_in_backup(&mut self, record: &KeyValueRecord, now_ms: u64) {
        if !record.has_expired(now_ms) {
            self.missing += 1;
            self.add_example(&record.key, "is missing");
        }
    }

    fn count_only_in_keyspace(&mut self, key: &Bytes) {
        self.extra += 1;
        self.add_example(key, "is not in the backup");
    }

    fn count_in_both(&mut self, record: &KeyValueRecord, found: &VersionedValue, continued_from: Option<Version>) {
        let has_same_expiry = record.expires_at_ms == found.expires_at_ms;
        if record.value == found.value && has_same_expiry {
            self.same += 1;
            return;
        }
        if continued_from.is_some_and(|start| found.version > start) {
            self.newer += 1;
            return;
        }

        self.changed += 1;
        let difference = if has_same_expiry { "has another value" } else { "expires at another time" };
        self.add_example(&record.key, difference);
    }
}

/// Compares a keyspace with its backup.
///
/// The restore skips records that had expired when it began (`began_ms`). If the keyspace contains such a key, the key
/// counts as not in the backup.
///
/// `continued_from` is the version at which an interrupted restore first began. Values with a higher version count as
/// newer. A leaderless keyspace has no versions; there, a missing sibling counts as newer if its key has other values.
pub(super) async fn compare(
    directory: &Directory,
    entry: &KeyspaceEntry,
    client: &Client,
    keyspace: &Keyspace,
    began_ms: u64,
    continued_from: Option<Version>,
) -> Result<Differences, CliError> {
    let name = keyspace.name();
    let damaged = |why: anyhow::Error| CliError::file(format!("cannot compare '{name}' with its backup"), why);
    let unreadable =
        |error: fulcrum_client::Error| CliError::client(format!("cannot read keyspace '{name}' back"), &error);
    let progress = ProgressDisplay::start(&format!("read back '{name}'"), Some(entry.keys));

    let groups = GroupRecords::of_keyspace(directory, entry);
    let merged = blocking(|| MergedRecords::open(groups)).await.map_err(damaged)?;
    let mut merged = std::pin::pin!(into_stream(merged));
    let pages = sorted_pages(keyspace, OUTAGE).inspect_ok(|rows| progress.add(rows.len() as u64));
    let pages = pages.map_ok(|rows| stream::iter(rows.into_iter().map(Ok)));
    let mut rows = std::pin::pin!(pages.try_flatten());

    // Each step consumes the smaller of both heads, or both if they are equal.
    let has_siblings = entry.is_leaderless();
    let mut differences = Differences::default();
    let mut expected = merged.try_next().await.map_err(damaged)?;
    let mut found = rows.try_next().await.map_err(unreadable)?;
    let mut previous: Option<Row> = None;
    loop {
        let order = order_of_heads(expected.as_ref(), found.as_ref(), has_siblings);
        match (&expected, &found) {
            (Some(record), _) if order.is_lt() => {
                // The other siblings of a key are next to the missing one.
                let has_other_value = previous.iter().chain(&found).any(|row| row.key == record.key);
                if continued_from.is_some() && has_other_value {
                    differences.newer += 1;
                } else {
                    let now_ms = retry(|| client.time_ms()).await.map_err(unreadable)?;
                    differences.count_only_in_backup(record, now_ms);
                }
            }
            (Some(record), Some(row)) if order.is_eq() && !record.has_expired(began_ms) => {
                differences.count_in_both(record, &row.value, continued_from);
            }
            (_, Some(row)) => differences.count_only_in_keyspace(&row.key),
            (_, None) => break,
        }

        if order.is_le() {
            expected = merged.try_next().await.map_err(damaged)?;
        }
        if order.is_ge() {
            previous = found;
            found = rows.try_next().await.map_err(unreadable)?;
        }
    }

    progress.finish();
    Ok(differences)
}

/// Compares the next record of the backup with the next row of the keyspace. The end of either sorts last.
fn order_of_heads(record: Option<&KeyValueRecord>, row: Option<&Row>, has_siblings: bool) -> Ordering {
    match (record, row) {
        (None, None) => Ordering::Equal,
        (Some(_), None) => Ordering::Less,
        (None, Some(_)) => Ordering::Greater,
        // A sibling matches only a sibling with the same value and expiry time.
        (Some(record), Some(row)) if has_siblings => {
            SortKey { key: &record.key, value: &record.value, expires_at_ms: record.expires_at_ms }.cmp(&sort_key(row))
        }
        (Some(record), Some(row)) => record.key.cmp(&row.key),
    }
}

fn next_batch(merged: &mut MergedRecords) -> anyhow::Result<Vec<KeyValueRecord>> {
    let mut batch = Vec::new();
    let mut bytes = 0;
    while bytes < BATCH_BYTES {
        let Some((_, record)) = merged.next_record()? else { break };
        bytes += record.bytes();
        batch.push(record);
    }
    Ok(batch)
}

/// Returns the records. Another thread reads them, because the storage blocks.
fn into_stream(merged: MergedRecords) -> impl Stream<Item = anyhow::Result<KeyValueRecord>> {
    let batches = stream::try_unfold(merged, |mut merged| {
        blocking(move || -> anyhow::Result<_> {
            let batch = next_batch(&mut merged)?;
            if batch.is_empty() { Ok(None) } else { Ok(Some((batch, merged))) }
        })
    });
    batches.map_ok(|batch| stream::iter(batch.into_iter().map(Ok))).try_flatten()
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use crate::backup::local::LocalDirectory;
    use crate::backup::writer::GroupWriter;
    use std::path::Path;

    const GROUPS: u64 = 40;
    const KEYS: u64 = 400;

    /// Counts the files in a directory that this process has open.
    fn open_in(folder: &Path) -> usize {
        let descriptors = std::fs::read_dir("/proc/self/fd").unwrap().flatten();
        let leads_there =
            |path: std::path::PathBuf| std::fs::read_link(path).is_ok_and(|file| file.starts_with(folder));
        descriptors.filter(|one| leads_there(one.path())).count()
    }

    #[test]
    fn merging_many_groups_keeps_at_most_one_file_open() {
        let folder = tempfile::tempdir().unwrap();
        let folder = folder.path().canonicalize().unwrap();
        let (directory, mut groups) = (LocalDirectory::at(&folder), Vec::new());
        for group in 0..GROUPS {
            let mut writer = GroupWriter::new(&directory, group);
            for number in (0..KEYS).filter(|number| number % GROUPS == group) {
                let record = KeyValueRecord {
                    key: format!("key {number:04}").into(),
                    // The values are large, so that each group needs several blocks.
                    value: vec![7; 40_000].into(),
                    expires_at_ms: 0,
                };
                writer.add(&record).unwrap();
            }
            groups.push(GroupRecords::new(&directory, group, &writer.finish().unwrap()));
        }
        let mut merged = MergedRecords::open(groups).unwrap();
        for number in 0..KEYS {
            let (_, record) = merged.next_record().unwrap().expect("the merge returns every key");
            assert_eq!(record.key, format!("key {number:04}"));
            assert!(open_in(&folder) <= 1, "{} files are open", open_in(&folder));
        }
        assert_eq!(merged.next_record().unwrap(), None);
    }
}

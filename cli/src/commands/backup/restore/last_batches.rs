//! Keeps a continued restore from bringing back deleted keys.
//!
//! After SIGKILL or a failure, the last batches have an unknown outcome. An absent key of theirs was either never
//! written, or a client has deleted it. In an ordered keyspace, the condition of the put finds the tombstone of a delete.
//! Without tombstones nothing tells the two apart, so the user must decide.

use super::incomplete_error;
use super::records::damaged_error;
use crate::args::AbsentKeys;
use crate::backup::order;
use crate::backup::storage::Directory;
use crate::commands::backup::plan::Target;
use crate::commands::backup::progress::Progress;
use crate::commands::backup::{LISTED_MAX, blocking};
use crate::context::note;
use crate::exit::{CliError, Exit};
use crate::key::show_key;
use crate::loader::{BatchSender, LoadedValues, NumberedRecord};
use crate::outage::retry;
use crate::render::number_of;
use bytes::Bytes;
use fulcrum_client::{Error, Keyspace, KeyspaceOptions};
use fulcrum_types::{Sibling, Version};
use std::collections::HashSet;
use tokio::sync::mpsc;

/// Allowance for the difference between two readings of the cluster's time.
const CLOCK_MARGIN_MS: u64 = 2_000;

/// The keys of the batches with an unknown outcome, by their state in the target.
#[derive(Default)]
pub(super) struct LastBatches {
    /// Keys that have their saved values.
    written: Vec<Bytes>,
    absent: Vec<Bytes>,
}

impl LastBatches {
    /// Reads the keys of the records that may have been written, unless tombstones protect them at the cluster's time
    /// `now_ms`. Ignores the records that had expired at `expired_ms`.
    pub(super) async fn examine(
        directory: &Directory,
        target: &Target<'_>,
        progress: Progress,
        now_ms: u64,
        expired_ms: u64,
    ) -> Result<Self, CliError> {
        if progress.in_flight <= progress.position || has_all_tombstones(&target.options, progress, now_ms) {
            return Ok(Self::default());
        }

        let options = &target.options;
        let (mut sender, batches) = BatchSender::new(BatchSender::records_for(options), LoadedValues::of(options));
        let directory = directory.clone();
        let groups = target.entry.groups.clone();
        let reading = blocking(move || {
            order::read(&directory, &groups, progress.position, |line, record| {
                line <= progress.in_flight
                    && (record.has_expired(expired_ms) || sender.send(NumberedRecord { line, record }))
            })
        });

        let (read, found) = tokio::join!(reading, Self::look_up(&target.keyspace, batches));
        read.map_err(|why| damaged_error(target, why))?;
        found.map_err(|error| incomplete_error(target, &error))
    }

    async fn look_up(keyspace: &Keyspace, mut batches: mpsc::Receiver<Vec<NumberedRecord>>) -> Result<Self, Error> {
        let mut last_batches = Self::default();
        while let Some(batch) = batches.recv().await {
            let by_key: Vec<_> = batch.chunk_by(|one, next| one.record.key == next.record.key).collect();
            let keys: Vec<_> = by_key.iter().map(|records| &records[0].record.key).collect();
            let read_all = || async {
                let found = keyspace.batch_get(keys.iter().copied()).allow_torn().siblings().await?;
                found.items.into_iter().collect::<Result<Vec<_>, _>>().map_err(Error::Request)
            };

            for (records, found) in by_key.iter().zip(retry(read_all).await?) {
                let key = records[0].record.key.clone();
                if found.values.is_empty() {
                    last_batches.absent.push(key);
                } else if are_stored(records, &found.values) {
                    last_batches.written.push(key);
                }
            }
        }
        Ok(last_batches)
    }

    /// Returns the keys that the restore must not write. They include the written ones, which a client can delete at any
    /// moment. Fails if keys are absent and the user has not chosen what happens to them.
    pub(super) fn into_omitted_keys(
        self,
        target: &Target<'_>,
        choice: Option<AbsentKeys>,
    ) -> Result<HashSet<Bytes>, CliError> {
        if self.absent.is_empty() || choice == Some(AbsentKeys::Restore) {
            return Ok(self.written.into_iter().collect());
        }
        if choice == Some(AbsentKeys::Skip) {
            return Ok(self.written.into_iter().chain(self.absent).collect());
        }

        for key in self.absent.iter().take(LISTED_MAX) {
            note(format!("'{}' is absent", show_key(key)));
        }
        let what = format!("cannot continue the restore of keyspace '{}'", target.keyspace.name());
        let why = format!(
            "its last batches have {} that it has either not written, or that clients have deleted since; \
             no record was written now",
            number_of(self.absent.len() as u64, "absent key")
        );
        Err(CliError::new(Exit::Failed, "MAY_BE_DELETED", what, why).remedy(
            "if no client has deleted keys, repeat the command with `--absent-keys restore`; \
             `--absent-keys skip` leaves these keys absent",
        ))
    }
}

/// Whether each delete since the start of the restore still has its tombstone. Half of the retention remains as a
/// margin, for the time until the last batches are written again.
fn has_all_tombstones(options: &KeyspaceOptions, progress: Progress, now_ms: u64) -> bool {
    let oldest_ms = now_ms.saturating_sub(options.tombstone_retention.as_millis() as u64 / 2);
    // A start above the current time came from a wrong clock, and does not tell when the restore began.
    let recent = Version::bound_at(oldest_ms)..=Version::bound_at(now_ms.saturating_add(CLOCK_MARGIN_MS));
    options.mode.is_ordered() && recent.contains(&Version(progress.start))
}

/// Whether a key has exactly the values of its records.
pub(super) fn are_stored(records: &[NumberedRecord], values: &[Sibling]) -> bool {
    let is_stored = |NumberedRecord { record, .. }: &NumberedRecord| {
        values.iter().any(|sibling| sibling.value == record.value && sibling.expires_at_ms == record.expires_at_ms)
    };
    records.len() == values.len() && records.iter().all(is_stored)
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_types::Mode;

    #[test]
    fn only_a_recent_restore_of_an_ordered_keyspace_relies_on_tombstones() {
        const MINUTE_MS: u64 = 60_000;
        let progress = Progress { start: Version::bound_at(60 * MINUTE_MS).0, position: 0, in_flight: 1 };
        let relies =
            |mode, minute: u64| has_all_tombstones(&KeyspaceOptions::of(mode, 1), progress, minute * MINUTE_MS);
        assert_eq!([59, 60, 65, 66].map(|minute| relies(Mode::Sync, minute)), [false, true, true, false]);
        assert!(!relies(Mode::Leaderless, 60));
    }
}

//! Reads and writes the progress of a restore. `fulcrum_cluster::restore_progress` defines its keys.
//!
//! The progress consists of four numbers under reserved keys of the restored keyspace. `Source` identifies the backup,
//! and the others are the fields of [`Progress`]. A repeated command reads them to continue an interrupted restore.
//!
//! The fields can lie in different groups. `Source` makes the others valid, so it is written last and removed first.

use crate::backup::manifest::KeyspaceEntry;
use crate::backup::{KeyValueRecord, Manifest, order};
use crate::loader::{LoadOptions, LoadedValues, NumberedRecord, Overwrite, write_batch};
use crate::outage::{OUTAGE, retry};
use fulcrum_client::{Error, Keyspace};
use fulcrum_cluster::restore_progress::Field;
use xxhash_rust::xxh3::xxh3_64;

/// The value of `Source` while the other fields are not valid yet.
const NO_SOURCE: u64 = 0;

/// How far the restore of one keyspace has come. See [`Field`].
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Progress {
    /// When the restore began: a version in an ordered keyspace, and a time in milliseconds in a leaderless one. The
    /// restore does not overwrite what clients have written since.
    pub(super) start: u64,
    /// Number of records that are done, in the order of [`order`].
    pub(super) position: u64,
    /// The records after `position`, up to this one, may have been written. All later ones certainly were not.
    pub(super) in_flight: u64,
}

fn parse_number(value: &[u8]) -> Option<u64> {
    str::from_utf8(value).ok()?.parse().ok()
}

/// The stored progress of one saved keyspace in one target.
pub(super) struct ProgressStore {
    keyspace: Keyspace,
    values: LoadedValues,
    /// A hash that identifies the backup, its keyspace and the order of the records.
    source: u64,
}

impl ProgressStore {
    pub(super) fn new(keyspace: Keyspace, values: LoadedValues, manifest: &Manifest, entry: &KeyspaceEntry) -> Self {
        // A keyspace of counters stores the hash by an increment. Keep only 48 bits, so that it cannot overflow.
        let source = xxh3_64(format!("{} {} {}", manifest.cut, entry.id, order::VERSION).as_bytes()) >> 16;
        Self { keyspace, values, source }
    }

    /// Returns the progress of an unfinished restore from the same source.
    pub(super) async fn load(&self) -> Result<Option<Progress>, Error> {
        let found = self.keyspace.batch_get(Field::ALL.map(Field::key)).allow_torn().siblings().await?;
        let mut numbers = Vec::new();
        for (field, item) in Field::ALL.into_iter().zip(found.items) {
            let values = item.map_err(Error::Request)?.values;
            let values = values.iter().filter_map(|sibling| parse_number(&sibling.value));
            // A leaderless key can have several values. The widest range of records in flight is the safe one.
            numbers.push(if field == Field::InFlight { values.max() } else { values.min() });
        }

        let [Some(source), Some(start), Some(position), Some(in_flight)] = numbers[..] else { return Ok(None) };
        if source != self.source {
            return Ok(None);
        }
        Ok(Some(Progress { start, position, in_flight }))
    }

    /// Records a new restore in place of any other.
    pub(super) async fn begin(&self, start: u64) -> Result<Progress, Error> {
        self.set(&[(Field::Source, NO_SOURCE)]).await?;
        self.set(&[(Field::Start, start), (Field::Position, 0), (Field::InFlight, 0)]).await?;
        self.set(&[(Field::Source, self.source)]).await?;
        Ok(Progress { start, ..Progress::default() })
    }

    /// Writes fields through the loader, which can set a value in every kind of keyspace.
    pub(super) async fn set(&self, fields: &[(Field, u64)]) -> Result<(), Error> {
        let record = |(field, number): &(Field, u64)| NumberedRecord {
            line: 0,
            record: KeyValueRecord { key: field.key(), value: number.to_string().into(), expires_at_ms: 0 },
        };
        let options = LoadOptions {
            parallel: 1,
            values: self.values,
            overwrite: Overwrite::All,
            keep_going: false,
            retry_for: OUTAGE,
        };

        let mut written = write_batch(&self.keyspace, fields.iter().map(record).collect(), options).await;
        match written.refused.pop() {
            Some(refused) => Err(refused.error),
            None => Ok(()),
        }
    }

    /// Deletes the progress of a finished restore.
    pub(super) async fn remove(&self) -> Result<(), Error> {
        for field in Field::ALL {
            retry(|| self.keyspace.delete(field.key())).await?;
        }
        Ok(())
    }
}

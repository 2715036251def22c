//! Writes the records of one keyspace from a backup to the cluster, and stores how far it has come.
//!
//! ```text
//! read_records --batches--> announce --batches--> load
//!                              |                    |
//!                              +--> save_progress <-+
//! ```
//!
//! The **position** is the number of records that are done. A continued restore starts after it. It lags behind the
//! writes, and the stored field `InFlight` stays ahead of them. Only the records between the two have an unknown outcome.

use super::{CONTINUE, incomplete_error};
use crate::args::BackupRestoreArgs;
use crate::backup::manifest::GroupEntry;
use crate::backup::order;
use crate::backup::storage::Directory;
use crate::commands::backup::blocking;
use crate::commands::backup::plan::Target;
use crate::commands::backup::progress::Progress;
use crate::exit::CliError;
use crate::loader::{
    BatchSender, LoadOptions, LoadResult, LoadedValues, NumberedRecord, OnDifference, Overwrite, load,
};
use crate::outage::OUTAGE;
use crate::render::ProgressDisplay;
use bytes::Bytes;
use fulcrum_client::Error;
use fulcrum_cluster::restore_progress::Field;
use fulcrum_types::Version;
use std::collections::HashSet;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

/// The records that a restore does not write.
pub(super) struct Omitted {
    /// Those that had expired at this time, in milliseconds.
    pub(super) expired_ms: u64,
    /// Those of these keys.
    pub(super) keys: HashSet<Bytes>,
}

/// Writes the records after `progress`. Also returns the number of those that had expired.
pub(super) async fn write_records(
    args: &BackupRestoreArgs,
    directory: &Directory,
    target: &Target<'_>,
    progress: Progress,
    omitted: Omitted,
    stop: CancellationToken,
) -> Result<(LoadResult, u64), CliError> {
    let name = target.keyspace.name();
    let values = LoadedValues::of(&target.options);
    // Keep what clients have written since the restore began.
    let overwrite = if target.options.mode.is_ordered() {
        Overwrite::UpToVersion(Version(progress.start))
    } else if progress.start == 0 {
        Overwrite::nothing(&target.options, OnDifference::Keep)
    } else {
        Overwrite::BeforeTime(progress.start)
    };
    let parallel = usize::try_from(args.parallel).unwrap_or(1);
    let options = LoadOptions { parallel, values, overwrite, keep_going: false, retry_for: OUTAGE };

    let (sender, source) = BatchSender::new(BatchSender::records_for(&target.options), values);
    let directory = directory.clone();
    let groups = target.entry.groups.clone();
    let reading = blocking(move || read_records(&directory, &groups, progress.position, &omitted, &stop, sender));

    let (wanted, changes) = watch::channel(progress);
    let (saved, saves) = watch::channel(progress);
    let (batches, announced) = mpsc::channel(1);
    let announcing = announce(source, batches, args.parallel, wanted.clone(), saves);

    let left = target.entry.keys.saturating_sub(progress.position);
    let display = &ProgressDisplay::start(&format!("restore '{name}'"), Some(left));
    let report = move |records, line: u64| {
        display.add(records);
        wanted.send_modify(|wanted| wanted.position = wanted.position.max(line));
    };

    // The four steps run concurrently. Each ends after the one before it.
    let loading = load(&target.keyspace, announced, options, report);
    let (read, (), loaded, saving) = tokio::join!(reading, announcing, loading, save_progress(target, changes, saved));
    display.finish();
    saving.map_err(|error| incomplete_error(target, &error))?;

    // Unless a record has failed, the position covers all that this run has written.
    if loaded.refused.is_empty() {
        let of_earlier_runs = [(Field::InFlight, progress.in_flight)];
        target.progress.set(&of_earlier_runs).await.map_err(|error| incomplete_error(target, &error))?;
    }
    read.map(|expired| (loaded, expired)).map_err(|why| damaged_error(target, why))
}

pub(super) fn damaged_error(target: &Target<'_>, why: anyhow::Error) -> CliError {
    let failure = CliError::file(format!("keyspace '{}' is only partly restored", target.keyspace.name()), why);
    failure.remedy(format!("run `fulcrum backup verify`; if it succeeds, {CONTINUE}"))
}

/// Passes on each batch once the stored `InFlight` covers it. Requests that field ahead, so that batches seldom wait.
async fn announce(
    mut source: mpsc::Receiver<Vec<NumberedRecord>>,
    batches: mpsc::Sender<Vec<NumberedRecord>>,
    parallel: u64,
    wanted: watch::Sender<Progress>,
    mut saves: watch::Receiver<Progress>,
) {
    while let Some(batch) = source.recv().await {
        let last_line = batch.last().map_or(0, |last| last.line);
        // A save can wait for the one before it, and each takes about as long as a batch.
        let ahead = last_line + 2 * parallel * batch.len() as u64;
        wanted.send_modify(|wanted| wanted.in_flight = wanted.in_flight.max(ahead));

        let is_covered = saves.wait_for(|saved| saved.in_flight >= last_line).await.is_ok();
        if !is_covered || batches.send(batch).await.is_err() {
            return;
        }
    }
}

/// Stores the newest progress until the loader has ended, and reports each save.
async fn save_progress(
    target: &Target<'_>,
    mut changes: watch::Receiver<Progress>,
    saved: watch::Sender<Progress>,
) -> Result<(), Error> {
    while changes.changed().await.is_ok() {
        let progress = *changes.borrow_and_update();
        target.progress.set(&[(Field::Position, progress.position), (Field::InFlight, progress.in_flight)]).await?;
        saved.send_replace(progress);
    }
    Ok(())
}

/// Sends the records after the first `done` ones to the loader, until it stops. Returns the number of expired ones.
fn read_records(
    directory: &Directory,
    groups: &[GroupEntry],
    done: u64,
    omitted: &Omitted,
    stop: &CancellationToken,
    mut sender: BatchSender,
) -> anyhow::Result<u64> {
    let mut expired = 0;
    let read = order::read(directory, groups, done, |line, record| {
        if stop.is_cancelled() {
            return false;
        }
        if record.has_expired(omitted.expired_ms) {
            expired += 1;
            return true;
        }
        omitted.keys.contains(&record.key) || sender.send(NumberedRecord { line, record })
    });

    if read.is_err() || stop.is_cancelled() {
        // The open batch may hold only some siblings of its last key. A restore that continued after them would
        // replace them with the remaining ones.
        sender.abandon();
    }
    read.map(|()| expired)
}

//! Copies the pages of groups to their data files, several groups at a time.
//!
//! The pages of one group follow each other, and each costs a round trip. Only further groups can fill a long link. The
//! command's task reads the pages, while a thread for each group compresses and writes them. Such a writer holds one
//! file in memory, so their number is limited. More groups read their first page meanwhile, so that a small group
//! costs no round trip of its own.

use super::{BackgroundTasks, BackupError, storage_error};
use crate::backup::KeyValueRecord;
use crate::backup::manifest::GroupEntry;
use crate::backup::storage::Directory;
use crate::backup::writer::GroupWriter;
use crate::render::ProgressDisplay;
use fulcrum_client::{CutGroup, CutPages, Error, Row};
use fulcrum_os::clock::{Clock, SystemClock};
use futures::{Stream, StreamExt, TryStreamExt, stream};
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc};
use tokio_util::sync::CancellationToken;

/// Number of pages that can wait for one file writer.
const PAGES_AHEAD: usize = 4;
/// Maximum number of groups that have a writer, and of those that have begun to read.
const WRITERS_MAX: u64 = 8;
const READERS_MAX: u64 = 16;
/// The size of a router's page, unless its only row is larger.
const PAGE_BYTES: u64 = 256 * 1024;
/// A router sends so many bytes of a group ahead. It is the HTTP/2 window of a stream.
const STREAM_BYTES: u64 = 2 * 1024 * 1024;

/// The pages of one group. See [`CutPages`].
pub(super) trait GroupPages {
    async fn next(&mut self) -> Result<Option<Vec<Row>>, Error>;
    fn pause(&mut self);
}

impl GroupPages for CutPages {
    async fn next(&mut self) -> Result<Option<Vec<Row>>, Error> {
        CutPages::next(self).await
    }

    fn pause(&mut self) {
        CutPages::pause(self);
    }
}

/// A group that is not read yet.
pub(super) struct GroupSource<P> {
    pub(super) group: CutGroup,
    /// Begins the message of a failed read.
    pub(super) error_prefix: String,
    pub(super) pages: P,
}

/// A message to the file writer. If the channel closes before `EndOfGroup`, the read was aborted.
enum NextPage {
    Rows(Vec<Row>),
    EndOfGroup,
}

/// Writes groups to the files of a backup.
pub(super) struct GroupCopier<'a> {
    directory: &'a Directory,
    background: &'a BackgroundTasks,
    throttle: ReadThrottle,
    progress: ProgressDisplay,
    /// Number of groups written so far.
    saved_groups: AtomicU64,
}

impl<'a> GroupCopier<'a> {
    /// `groups` is the number of groups in the whole backup.
    pub(super) fn new(
        directory: &'a Directory,
        background: &'a BackgroundTasks,
        rate: Option<u64>,
        groups: u64,
    ) -> Self {
        let progress = ProgressDisplay::of_parts("back up (groups)", groups);
        Self { directory, background, throttle: ReadThrottle::new(rate), progress, saved_groups: AtomicU64::new(0) }
    }

    pub(super) fn finish(self) {
        self.progress.finish();
    }

    /// Saves groups, and returns their entries in the same order. The first failure stops the other groups.
    ///
    /// It returns only when all writers have ended. A late file would otherwise mix with those of the next attempt.
    pub(super) async fn save_all(
        &self,
        sources: Vec<GroupSource<impl GroupPages>>,
    ) -> Result<Vec<GroupEntry>, BackupError> {
        // A rate limits the reads ahead to the bytes of one second.
        let rate = self.throttle.rate.unwrap_or(u64::MAX);
        let writers = &Semaphore::new((rate / STREAM_BYTES).clamp(1, WRITERS_MAX) as usize);
        let readers = (rate / PAGE_BYTES).clamp(1, READERS_MAX) as usize;

        let stop = &CancellationToken::new();
        let save = |(position, source)| async move { (position, self.save_source(source, writers, stop).await) };
        let mut saved = Vec::from_iter(sources.iter().map(|_| None));
        let mut saves = stream::iter(sources.into_iter().enumerate()).map(save).buffer_unordered(readers);
        let mut failure = None;
        while let Some((position, result)) = saves.next().await {
            match result {
                Ok(entry) => saved[position] = entry,
                Err(error) => {
                    failure.get_or_insert(error);
                    stop.cancel();
                }
            }
        }
        failure.map_or_else(|| Ok(saved.into_iter().flatten().collect()), Err)
    }

    /// Reads the first page of a group, waits for a writer, and saves the group. Returns `None` if `stop` comes first.
    async fn save_source(
        &self,
        source: GroupSource<impl GroupPages>,
        writers: &Semaphore,
        stop: &CancellationToken,
    ) -> Result<Option<GroupEntry>, BackupError> {
        let GroupSource { group, error_prefix, mut pages } = source;
        let begin = async {
            let first = pages.next().await.transpose();
            if writers.available_permits() == 0 {
                pages.pause();
            }
            (first, writers.acquire().await)
        };
        let Some((first, _writer)) = stop.run_until_cancelled(begin).await else { return Ok(None) };

        let rest =
            stream::try_unfold(pages, |mut pages| async move { Ok(pages.next().await?.map(|rows| (rows, pages))) });
        self.save(group, &error_prefix, stream::iter(first).chain(rest), stop).await.map(Some)
    }

    /// Writes `rows` to the files of a group. `error_prefix` begins the message of a failed read. `stop` fails it.
    pub(super) async fn save(
        &self,
        group: CutGroup,
        error_prefix: &str,
        rows: impl Stream<Item = Result<Vec<Row>, Error>>,
        stop: &CancellationToken,
    ) -> Result<GroupEntry, BackupError> {
        let (pages, source) = mpsc::channel(PAGES_AHEAD);
        let writer = GroupWriter::new(self.directory, group.group.0);
        let writing = self.background.write(move || write_pages(group, writer, source));
        let read = stop.run_until_cancelled(self.read_pages(error_prefix, rows, pages)).await;
        let written = writing.await;

        // A failed read also fails the writer, so its error comes first.
        read.transpose()?;
        let entry = written.map_err(|error| storage_error(&format!("cannot write to {}", self.directory), &error))?;

        self.progress.read_so_far(1 + self.saved_groups.fetch_add(1, Ordering::Relaxed));
        Ok(entry)
    }

    /// Reads all pages of a group and passes them to the writer. If the writer has failed, this returns `Ok`, because
    /// the writer reports the error.
    async fn read_pages(
        &self,
        error_prefix: &str,
        source: impl Stream<Item = Result<Vec<Row>, Error>>,
        pages: mpsc::Sender<NextPage>,
    ) -> Result<(), BackupError> {
        let mut source = std::pin::pin!(source);
        while let Some(page) = source.try_next().await.map_err(|error| BackupError::classify(error_prefix, &error))? {
            let rows = page.len();
            let bytes: usize = page.iter().map(|row| row.key.len() + row.value.value.len()).sum();
            let writer_has_failed = pages.send(NextPage::Rows(page)).await.is_err();
            if writer_has_failed {
                return Ok(());
            }

            self.progress.add(rows as u64);
            self.throttle.wait(bytes as u64).await;
        }

        // A writer that has failed reports its own error.
        let _ = pages.send(NextPage::EndOfGroup).await;
        Ok(())
    }
}

/// Writes the pages of a group until their end. It blocks.
fn write_pages(
    group: CutGroup,
    mut writer: GroupWriter,
    mut pages: mpsc::Receiver<NextPage>,
) -> io::Result<GroupEntry> {
    // Records store no versions. The manifest keeps the highest one, so that a restore can continue above it.
    let mut highest_version = 0;
    loop {
        let Some(page) = pages.blocking_recv() else {
            return Err(io::Error::other("the group was not read completely"));
        };
        let NextPage::Rows(rows) = page else { break };
        for row in rows {
            highest_version = row.value.version.0.max(highest_version);
            writer.add(&KeyValueRecord {
                key: row.key,
                value: row.value.value,
                expires_at_ms: row.value.expires_at_ms,
            })?;
        }
    }

    // Describe the group for the manifest. `finish` closes its last file.
    Ok(GroupEntry {
        id: group.group.0,
        epoch: group.position.epoch.0,
        index: group.position.index.0,
        time_ms: group.time_ms,
        keys: writer.keys(),
        bytes: writer.bytes(),
        highest_version,
        files: writer.finish()?,
    })
}

/// Limits the read rate of all groups together, in bytes per second.
struct ReadThrottle {
    /// `None` means no limit.
    rate: Option<u64>,
    began: fulcrum_types::Mono,
    /// Bytes read since `began`.
    bytes: AtomicU64,
}

impl ReadThrottle {
    fn new(rate: Option<u64>) -> Self {
        ReadThrottle { rate, began: SystemClock.now().mono, bytes: AtomicU64::new(0) }
    }

    /// Counts these bytes, and waits until the average since the start is within the rate.
    async fn wait(&self, bytes: u64) {
        let Some(rate) = self.rate else { return };
        let bytes = bytes + self.bytes.fetch_add(bytes, Ordering::Relaxed);
        let due = Duration::from_secs_f64(bytes as f64 / rate as f64);
        let spent = SystemClock.now().mono.since(self.began);
        tokio::time::sleep(due.saturating_sub(spent)).await;
    }
}

#[cfg(test)]
mod tests;

//! Reads the changes between two cuts, and writes them to the data files of an increment.

use super::copier::is_dropped;
use super::{BackupError, storage_error};
use crate::backup::KeyValueRecord;
use crate::backup::increment::KeyChange;
use crate::backup::manifest::{FileEntry, checksum};
use crate::backup::storage::Directory;
use crate::backup::writer::GroupWriter;
use crate::commands::backup::{blocking, sorted_pages};
use crate::exit::CliError;
use bytes::Bytes;
use fulcrum_client::{ChangeKind, Client, Cut, Error, KeyspaceInfo, Level, RequestError, Row, WatchEvent};
use futures::{StreamExt, TryStreamExt, stream};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

/// Number of keyspaces that are read at the same time.
const KEYSPACES_AT_ONCE: usize = 16;
/// Number of pages that can wait for the file writer.
const PAGES_AHEAD: usize = 4;
/// Time limit for a message of the watch of an `async` keyspace. The other keyspaces wait meanwhile.
const ASYNC_SILENCE_MAX: Duration = Duration::from_secs(10);

/// Why an increment was not stored.
pub(super) enum IncrementError {
    /// The chain cannot continue, for this reason.
    Gap(String),
    /// A later increment can succeed, and then has the changes of this one.
    Temporary(CliError),
}

impl From<BackupError> for IncrementError {
    fn from((BackupError::Temporary(failure) | BackupError::Permanent(failure)): BackupError) -> Self {
        Self::Temporary(failure)
    }
}

impl From<io::Error> for IncrementError {
    fn from(error: io::Error) -> Self {
        Self::Temporary(storage_error("cannot store the changes", &error))
    }
}

/// Why the changes of an `async` or leaderless keyspace are incomplete.
pub(super) struct FailedRead {
    pub(super) why: String,
    /// Whether the cluster no longer has the changes, so that only a new copy helps.
    pub(super) is_lost: bool,
    pub(super) took: Duration,
}

/// Reads the changes between two cuts.
pub(super) struct ChangeReader<'a> {
    pub(super) client: &'a Client,
    pub(super) after: &'a Bytes,
    pub(super) cut: &'a Cut,
    /// The keyspaces to read, and the ids of those among them that need a copy.
    pub(super) keyspaces: &'a [&'a KeyspaceInfo],
    pub(super) new: &'a [u64],
    /// The highest version of a value so far.
    pub(super) highest: Cell<u64>,
    /// By the id of the keyspace.
    pub(super) failed: RefCell<BTreeMap<u64, FailedRead>>,
}

type Pages = mpsc::Sender<Vec<KeyValueRecord>>;

impl ChangeReader<'_> {
    /// Writes the data files of the increment `id`.
    pub(super) async fn write_files(
        &self,
        directory: &Directory,
        id: u64,
        verifies: bool,
    ) -> Result<Vec<FileEntry>, IncrementError> {
        let (pages, mut source): (Pages, _) = mpsc::channel(PAGES_AHEAD);
        let mut writer = GroupWriter::new(directory, id);
        let directory = directory.clone();
        let writing = blocking(move || {
            while let Some(page) = source.blocking_recv() {
                page.iter().try_for_each(|record| writer.add(record))?;
            }
            let files = writer.finish()?;
            if verifies {
                files.iter().try_for_each(|file| read_back(&directory, file))?;
            }
            io::Result::Ok(files)
        });

        let reading = async move {
            let reads = stream::iter(self.keyspaces).map(|keyspace| self.read_keyspace(keyspace, &pages));
            tokio::select! {
                read = reads.buffer_unordered(KEYSPACES_AT_ONCE).try_collect::<()>() => read,
                // The writer reports its own error.
                () = pages.closed() => Ok(()),
            }
        };

        let (read, files) = tokio::join!(reading, writing);
        read?;
        Ok(files?)
    }

    /// Fails only for a strict keyspace. Any other is added to `failed`.
    async fn read_keyspace(&self, keyspace: &KeyspaceInfo, pages: &Pages) -> Result<(), IncrementError> {
        let began = Instant::now();
        let read = match (keyspace.options.mode.is_ordered(), self.new.contains(&keyspace.id.0)) {
            (true, false) => self.watch(keyspace, pages).await,
            (true, true) => self.copy(keyspace, pages).await,
            (false, _) => self.scan(keyspace, pages).await,
        };
        let Err(error) = read else { return Ok(()) };

        // A watch finds its keyspace by name, so a new one of that name also has another history.
        let lost = error.request_error().filter(|error| {
            matches!(
                error,
                RequestError::Compacted { .. } | RequestError::HistoryLost { .. } | RequestError::Invalid { .. }
            )
        });
        let is_lost = lost.is_some() && !is_dropped(self.client, keyspace).await;
        let why = lost.map_or_else(|| error.to_string(), |lost| lost.why().to_string());
        if !keyspace.options.mode.is_strict() {
            self.failed.borrow_mut().insert(keyspace.id.0, FailedRead { why, is_lost, took: began.elapsed() });
            return Ok(());
        }

        let what = format!("cannot read the changes of '{}'", keyspace.name);
        if is_lost {
            return Err(IncrementError::Gap(format!("{what}: {why}")));
        }
        Err(IncrementError::Temporary(CliError::client(what, &error)))
    }

    async fn watch(&self, keyspace: &KeyspaceInfo, pages: &Pages) -> Result<(), Error> {
        let silence_max = if keyspace.options.mode.is_strict() { Duration::MAX } else { ASYNC_SILENCE_MAX };
        let silent = |_| Error::Request(RequestError::DeadlineExceeded);
        let watch = self.client.keyspace(&keyspace.name).watch().with_renewals();
        let mut events = watch.after_token(self.after.clone()).until_token(self.cut.token().clone()).events();

        // Each message ends with a progress event.
        let mut page = Vec::new();
        while let Some(event) = timeout(silence_max, events.try_next()).await.map_err(silent)?? {
            match event {
                WatchEvent::Change { change, .. } => page.push(self.record(keyspace, &change.key, change.kind)),
                _ if page.is_empty() => {}
                _ => drop(pages.send(std::mem::take(&mut page)).await),
            }
        }
        assert!(page.is_empty(), "a watch has ended within a message");
        Ok(())
    }

    async fn copy(&self, keyspace: &KeyspaceInfo, pages: &Pages) -> Result<(), Error> {
        let copy_group = async |group| {
            let mut source = self.cut.pages(group, Bytes::new());
            while let Some(rows) = source.next().await? {
                drop(pages.send(self.puts(keyspace, rows)).await);
            }
            Ok(())
        };

        let groups = self.cut.groups.iter().filter(|group| group.keyspace == keyspace.id);
        stream::iter(groups).map(|group| copy_group(group.group)).buffer_unordered(PAGES_AHEAD).try_collect().await
    }

    /// Copies a leaderless keyspace in the order of a backup.
    async fn scan(&self, keyspace: &KeyspaceInfo, pages: &Pages) -> Result<(), Error> {
        let handle = self.client.keyspace(&keyspace.name).at(Level::Session);
        let mut source = sorted_pages(&handle, Duration::ZERO).boxed();
        while let Some(rows) = source.try_next().await? {
            drop(pages.send(self.puts(keyspace, rows)).await);
        }

        // The scan finds its keyspace by name, so it may have read a newer one.
        if is_dropped(self.client, keyspace).await {
            return Err(Error::Request(RequestError::Unreachable { reason: "the keyspace was dropped".into() }));
        }
        Ok(())
    }

    fn puts(&self, keyspace: &KeyspaceInfo, rows: Vec<Row>) -> Vec<KeyValueRecord> {
        rows.into_iter().map(|row| self.record(keyspace, &row.key, ChangeKind::Put(row.value))).collect()
    }

    fn record(&self, keyspace: &KeyspaceInfo, key: &[u8], kind: ChangeKind) -> KeyValueRecord {
        let change = match kind {
            ChangeKind::Put(put) => {
                self.highest.set(self.highest.get().max(put.version.0));
                KeyChange::Put(put.value, put.expires_at_ms)
            }
            ChangeKind::Delete { .. } | ChangeKind::Expire { .. } => KeyChange::Delete,
            ChangeKind::Renew { expires_at_ms, .. } => KeyChange::Renew(expires_at_ms),
        };
        change.in_keyspace(keyspace.id.0, key)
    }
}

fn read_back(directory: &Directory, file: &FileEntry) -> io::Result<()> {
    if checksum(&directory.read(&file.name, 0..file.size)?) != file.checksum {
        return Err(io::Error::other(format!("{directory}/{} was damaged when it was read back", file.name)));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::scratch;

    #[test]
    fn a_file_that_reads_back_differently_fails_its_increment() {
        let directory = scratch::create().unwrap();
        directory.write("file", "stored".into()).unwrap();
        let entry = |content| FileEntry { name: "file".into(), size: 6, keys: 1, checksum: checksum(content) };
        read_back(&directory, &entry(b"stored")).unwrap();
        read_back(&directory, &entry(b"wanted")).unwrap_err();
    }
}

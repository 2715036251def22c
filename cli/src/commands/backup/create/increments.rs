//! Adds increments to a chain.
//!
//! Each increment makes a cut, stores the changes since the previous cut, and writes its description last. Only then
//! does it release the previous cut, so the groups keep their changes during an outage of the storage.

use super::copier::is_dropped;
use super::cut_guard::CutGuard;
use super::{BackgroundTasks, BackupError, keyspace_entry, moment_of, read_metadata, storage_error};
use crate::backup::chain::Link;
use crate::backup::increment::{Increment, IncrementName, KeyChange, Moment};
use crate::backup::manifest::{FileEntry, KeyspaceEntry, MANIFEST_SUM, checksum};
use crate::backup::storage::{Directory, INCREMENTS};
use crate::backup::writer::{GroupWriter, remove_groups};
use crate::backup::{KeyValueRecord, Manifest};
use crate::commands::backup::blocking;
use crate::exit::CliError;
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use fulcrum_client::{ChangeKind, Client, Cut, Error, KeyspaceInfo, RequestError, WatchEvent, v1};
use fulcrum_os::entropy::random_u64;
use fulcrum_types::{CutRetention, GroupId, SnapshotToken};
use futures::{StreamExt, TryStreamExt, stream};
use std::cell::Cell;
use std::io::{self, ErrorKind};
use tokio::sync::mpsc;

/// Number of keyspaces that are read at the same time.
const KEYSPACES_AT_ONCE: usize = 16;
/// Number of pages that can wait for the file writer.
const PAGES_AHEAD: usize = 4;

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

/// The end of a chain.
pub(super) struct ChainWriter {
    pub(super) directory: Directory,
    /// That of the full backup.
    pub(super) manifest: Manifest,
    last: Option<IncrementName>,
    /// The token, the keyspaces and the metadata of the last cut.
    token: Bytes,
    keyspaces: Vec<KeyspaceEntry>,
    metadata: v1::BackupMetadata,
    /// A restarted follower has none.
    cut_guard: Option<CutGuard>,
}

impl ChainWriter {
    /// Continues after `path`. Returns `None` unless a follower has made the backup.
    pub(super) fn new(
        directory: Directory,
        manifest: Manifest,
        path: &[Link],
        cut_guard: Option<CutGuard>,
    ) -> Option<Self> {
        let newest_first = || path.iter().rev().map(|(_, increment)| increment);
        let token = newest_first().next().map_or(&manifest.follower.as_ref()?.token, |last| &last.token);
        let keyspaces = newest_first().find_map(|increment| increment.keyspaces.as_ref());
        let metadata = newest_first().find_map(|increment| increment.metadata.as_ref());
        let without_data = |entry: &KeyspaceEntry| KeyspaceEntry { keys: 0, bytes: 0, groups: vec![], ..entry.clone() };

        Some(Self {
            last: path.last().map(|(name, _)| *name),
            token: BASE64_STANDARD.decode(token).ok()?.into(),
            keyspaces: keyspaces.unwrap_or(&manifest.keyspaces).iter().map(without_data).collect(),
            metadata: metadata.unwrap_or(&manifest.metadata).clone(),
            directory,
            manifest,
            cut_guard,
        })
    }

    pub(super) fn last_moment_ms(&self) -> u64 {
        self.last.map_or(self.manifest.moment_ms, |last| last.moment.time_ms)
    }

    pub(super) fn keyspaces(&self) -> &[KeyspaceEntry] {
        &self.keyspaces
    }

    /// Stores the changes of the keyspaces `names` up to now. Without names, those of all keyspaces.
    pub(super) async fn append(
        &mut self,
        client: &Client,
        names: &[String],
        verifies: bool,
    ) -> Result<(), IncrementError> {
        let backup = self.directory.clone();
        let directory = blocking(move || open_increments(&backup)).await?;

        let (cut, cut_guard, copied) = self.make_cut(client, names).await?;
        let moment = Moment { time_ms: moment_of(&cut).max(self.last_moment_ms() + 1), id: random_u64() };
        let metadata = read_metadata(client, names.is_empty()).await?;
        if cut.cluster_id != self.manifest.cluster_id || metadata.instance != self.metadata.instance {
            return Err(IncrementError::Gap("it belongs to another cluster".into()));
        }

        let reader = ChangeReader { client, after: &self.token, cut: &cut, copied: &copied, highest: Cell::new(0) };
        let files = reader.write_files(&directory, moment.id, verifies).await;
        if files.is_err() {
            let directory = directory.clone();
            drop(blocking(move || remove_groups(&directory, &[GroupId(moment.id)])).await);
        }

        let keyspaces = Vec::from_iter(cut.keyspaces.iter().map(|keyspace| keyspace_entry(keyspace, Vec::new())));
        let increment = Increment {
            backup: self.manifest.cut.clone(),
            token: BASE64_STANDARD.encode(cut.token()),
            files: files?,
            highest_version: reader.highest.get(),
            keyspaces: (keyspaces != self.keyspaces || !copied.is_empty()).then(|| keyspaces.clone()),
            metadata: (metadata != self.metadata).then(|| metadata.clone()),
            copied,
        };

        let last = self.last;
        let parent = last.map_or(Moment::of(&self.manifest), IncrementName::last_change);
        let name = IncrementName { moment, parent, is_idle: increment.is_idle() };
        blocking(move || complete(&directory, &(name, increment), last)).await?;

        self.last = Some(name);
        self.token = cut.token().clone();
        self.keyspaces = keyspaces;
        self.metadata = metadata;
        self.cut_guard = Some(cut_guard);
        Ok(())
    }

    /// Returns a cut, and its new keyspaces. Their first changes may be gone, so only such a cut pins the state.
    async fn make_cut(&self, client: &Client, names: &[String]) -> Result<(Cut, CutGuard, Vec<u64>), IncrementError> {
        let previous = SnapshotToken::decode(&self.token).map_err(|error| IncrementError::Gap(error.to_string()))?;
        let is_new = |keyspace: &&KeyspaceInfo| {
            let is_known = self.keyspaces.iter().any(|known| known.id == keyspace.id.0)
                && keyspace.groups.iter().any(|group| previous.groups.contains_key(group));
            keyspace.options.mode.is_ordered() && !is_known
        };

        let mut retention = CutRetention::History;
        loop {
            let mut guard = CutGuard::new(client, &BackgroundTasks::default());
            let cut = guard.begin(names, retention).await?;
            let new = Vec::from_iter(cut.keyspaces.iter().filter(is_new).map(|keyspace| keyspace.id.0));
            if new.is_empty() || retention == CutRetention::StateAndHistory {
                return Ok((cut, guard, new));
            }
            retention = CutRetention::StateAndHistory;
        }
    }
}

/// Fails if the backup is gone, for example by the `--keep` of another command.
fn open_increments(backup: &Directory) -> Result<Directory, IncrementError> {
    match backup.read(MANIFEST_SUM, 0..1) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Err(IncrementError::Gap("it was removed".into())),
        read => read?,
    };

    let directory = backup.child(INCREMENTS);
    directory.create()?;
    Ok(directory)
}

fn read_back(directory: &Directory, file: &FileEntry) -> io::Result<()> {
    if checksum(&directory.read(&file.name, 0..file.size)?) != file.checksum {
        return Err(io::Error::other(format!("{directory}/{} was damaged when it was read back", file.name)));
    }
    Ok(())
}

/// Writes the description of an increment.
fn complete(directory: &Directory, (name, increment): &Link, last: Option<IncrementName>) -> io::Result<()> {
    directory.write_atomically(&name.to_string(), increment.encode(*name))?;

    // Without the right to delete, the old file only wastes space.
    if let Some(replaced) = last.filter(|last| last.is_idle && name.is_idle) {
        drop(directory.remove(vec![replaced.to_string()]));
    }
    Ok(())
}

/// Reads the changes between two cuts.
struct ChangeReader<'a> {
    client: &'a Client,
    after: &'a Bytes,
    cut: &'a Cut,
    copied: &'a [u64],
    /// The highest version of a value so far.
    highest: Cell<u64>,
}

type Pages = mpsc::Sender<Vec<KeyValueRecord>>;

impl ChangeReader<'_> {
    /// Writes the data files of the increment `id`.
    async fn write_files(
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

        let keyspaces = self.cut.keyspaces.iter().filter(|keyspace| keyspace.options.mode.is_ordered());
        let reading = async move {
            let reads = stream::iter(keyspaces).map(|keyspace| self.read_keyspace(keyspace, &pages));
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

    async fn read_keyspace(&self, keyspace: &KeyspaceInfo, pages: &Pages) -> Result<(), IncrementError> {
        let is_new = self.copied.contains(&keyspace.id.0);
        let read = if is_new { self.copy(keyspace, pages).await } else { self.watch(keyspace, pages).await };
        let Err(error) = read else { return Ok(()) };

        // A watch finds its keyspace by name, so a new one of that name also has another history.
        let what = format!("cannot read the changes of '{}'", keyspace.name);
        if let Some(
            lost @ (RequestError::Compacted { .. } | RequestError::HistoryLost { .. } | RequestError::Invalid { .. }),
        ) = error.request_error()
            && !is_dropped(self.client, keyspace).await
        {
            return Err(IncrementError::Gap(format!("{what}: {}", lost.why())));
        }
        Err(IncrementError::Temporary(CliError::client(what, &error)))
    }

    async fn watch(&self, keyspace: &KeyspaceInfo, pages: &Pages) -> Result<(), Error> {
        let watch = self.client.keyspace(&keyspace.name).watch().with_renewals();
        let mut events = watch.after_token(self.after.clone()).until_token(self.cut.token().clone()).events();

        // Each message ends with a progress event.
        let mut page = Vec::new();
        while let Some(event) = events.try_next().await? {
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
                let records = rows.into_iter().map(|row| self.record(keyspace, &row.key, ChangeKind::Put(row.value)));
                drop(pages.send(records.collect()).await);
            }
            Ok(())
        };

        let groups = self.cut.groups.iter().filter(|group| group.keyspace == keyspace.id);
        stream::iter(groups).map(|group| copy_group(group.group)).buffer_unordered(PAGES_AHEAD).try_collect().await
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

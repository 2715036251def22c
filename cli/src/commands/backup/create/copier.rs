//! Copies the keyspaces of a cut to data files, one group at a time.
//!
//! The command's task reads the pages of a group, while another thread compresses and writes them. It reads the first
//! pages of many groups together, so that a small group costs no round trip of its own.
//!
//! An ordered keyspace is read from the snapshots of the cut. A leaderless keyspace has no snapshots, so it is scanned
//! and saved like a single group.

use super::{BackgroundTasks, BackupError, is_omitted, storage_error};
use crate::backup::KeyValueRecord;
use crate::backup::manifest::GroupEntry;
use crate::backup::storage::Directory;
use crate::backup::writer::{GroupWriter, remove_groups};
use crate::commands::backup::sorted_pages;
use crate::exit::{CliError, Exit};
use crate::outage::OUTAGE;
use crate::render::ProgressDisplay;
use fulcrum_api::task;
use fulcrum_client::{Client, Cut, CutGroup, CutPages, Error, Keyspace, KeyspaceInfo, Level, Range, RequestError, Row};
use fulcrum_os::clock::{Clock, SystemClock};
use fulcrum_types::LogPosition;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use std::io;
use std::time::Duration;
use tokio::sync::mpsc;

/// Number of pages that can wait for the file writer.
const PAGES_AHEAD: usize = 4;
/// Size limit of the first pages that are read together. A rate limits them to the bytes of one second.
const FIRST_PAGES_BYTES: u64 = 4 * 1024 * 1024;
/// The size of a router's page, unless its only row is larger.
const PAGE_BYTES: u64 = 256 * 1024;

/// The reason why a cut has omitted a keyspace.
pub(super) const GROUP_UNAVAILABLE: &str = "one of its groups is unavailable; see `fulcrum status`";

/// Copies the data of each shard group in a consistent cut to backup files.
pub(super) struct CutCopier<'a> {
    cut: &'a Cut,
    directory: &'a Directory,
    background: &'a BackgroundTasks,
    /// Time limit for each page.
    deadline: Duration,
    throttle: ReadThrottle,
    progress: ProgressDisplay,
    /// Number of groups written so far.
    saved_groups: u64,
}

/// The result of saving a keyspace. Only `Groups` leaves files.
pub(super) enum SavedKeyspace {
    Groups(Vec<GroupEntry>),
    Dropped,
    /// A group cannot be read, for this reason.
    Unavailable(String),
}

/// A message to the file writer. If the channel closes before `EndOfGroup`, the read was aborted.
enum NextPage {
    Rows(Vec<Row>),
    EndOfGroup,
}

impl<'a> CutCopier<'a> {
    pub(super) fn new(
        cut: &'a Cut,
        directory: &'a Directory,
        background: &'a BackgroundTasks,
        rate: Option<u64>,
        deadline: Duration,
    ) -> Self {
        // The progress counts groups. A leaderless keyspace is saved as one.
        let parts_of = |keyspace: &KeyspaceInfo| {
            if keyspace.options.mode.is_ordered() {
                cut.groups.iter().filter(|group| group.keyspace == keyspace.id).count()
            } else {
                1
            }
        };
        let parts: usize = cut.keyspaces.iter().map(parts_of).sum();

        let progress = ProgressDisplay::of_parts("back up (groups)", parts as u64);
        Self { cut, directory, background, deadline, throttle: ReadThrottle::new(rate), progress, saved_groups: 0 }
    }

    pub(super) fn finish(self) {
        self.progress.finish();
    }

    /// Saves a keyspace. For a continuous backup, an unavailable `async` or leaderless keyspace is no error.
    pub(super) async fn save_keyspace(
        &mut self,
        client: &Client,
        keyspace: &KeyspaceInfo,
        follows: bool,
    ) -> Result<SavedKeyspace, BackupError> {
        let may_omit = follows && !keyspace.options.mode.is_strict();
        if may_omit && let Some(why) = self.why_unavailable(client, keyspace).await {
            return Ok(SavedKeyspace::Unavailable(why));
        }

        let is_ordered = keyspace.options.mode.is_ordered();
        let saved = if is_ordered {
            self.save_cut(keyspace).await
        } else {
            self.save_scan(keyspace, &client.keyspace(&keyspace.name).at(Level::Session).within(self.deadline)).await
        };

        // A drop can explain a failure. It also matters after a successful scan, which finds its keyspace by name and
        // may therefore have read a new one.
        let is_surely_valid = is_ordered && saved.is_ok();
        let was_dropped = !is_surely_valid && is_dropped(client, keyspace).await;
        let unsaved = match saved {
            _ if was_dropped => SavedKeyspace::Dropped,
            Err(BackupError::Temporary(failure)) if may_omit => SavedKeyspace::Unavailable(failure.why),
            saved => return saved.map(SavedKeyspace::Groups),
        };

        // The backup must not contain a part of a keyspace.
        let directory = self.directory.clone();
        let groups = keyspace.groups.clone();
        let removed = self.background.write(move || remove_groups(&directory, &groups)).await;
        removed.map_err(|error| storage_error("cannot remove the files of an omitted keyspace", &error))?;
        Ok(unsaved)
    }

    /// Finds an unavailable keyspace without the retries of a page, which would delay the others.
    async fn why_unavailable(&self, client: &Client, keyspace: &KeyspaceInfo) -> Option<String> {
        if keyspace.options.mode.is_ordered() {
            return is_omitted(self.cut, keyspace).then(|| GROUP_UNAVAILABLE.to_owned());
        }
        let scan = client.keyspace(&keyspace.name).at(Level::Session).scan(Range::all()).keys_only().limit(1);
        scan.pages().boxed().try_next().await.err().map(|error| error.to_string())
    }

    /// Saves each group of an ordered keyspace as of the cut.
    async fn save_cut(&mut self, keyspace: &KeyspaceInfo) -> Result<Vec<GroupEntry>, BackupError> {
        let cut = self.cut;
        let groups = Vec::from_iter(cut.groups.iter().filter(|group| group.keyspace == keyspace.id));
        let bytes = self.throttle.rate.unwrap_or(u64::MAX).clamp(PAGE_BYTES, FIRST_PAGES_BYTES);

        let mut saved = Vec::new();
        for groups in groups.chunks((bytes / PAGE_BYTES) as usize) {
            let pages = groups.iter().map(|group| cut.pages(group.group, bytes::Bytes::new()).within(self.deadline));
            let begun = task::join_all(pages.map(read_first_page)).await;
            for (&group, rows) in groups.iter().zip(begun) {
                let error_prefix = format!("cannot read group {} of {}", group.group, cut.name());
                saved.push(self.save_group(*group, &error_prefix, rows).await?);
            }
        }
        Ok(saved)
    }

    /// Saves all keys of a leaderless keyspace under the id of its first group. A scan, unlike a read of each group,
    /// returns every key once while groups split.
    async fn save_scan(&mut self, keyspace: &KeyspaceInfo, handle: &Keyspace) -> Result<Vec<GroupEntry>, BackupError> {
        let error_prefix = format!("cannot read keyspace '{}'", keyspace.name);
        let Some(&first_group) = keyspace.groups.first() else {
            return Err(CliError::new(Exit::Failed, "ANSWER", &error_prefix, "the router reported no groups").into());
        };

        let group =
            CutGroup { keyspace: keyspace.id, group: first_group, position: LogPosition::default(), time_ms: 0 };
        Ok(vec![self.save_group(group, &error_prefix, sorted_pages(handle, OUTAGE)).await?])
    }

    /// Writes `rows` to the files of a group. `error_prefix` begins the message of a failed read.
    async fn save_group(
        &mut self,
        group: CutGroup,
        error_prefix: &str,
        rows: impl Stream<Item = Result<Vec<Row>, Error>>,
    ) -> Result<GroupEntry, BackupError> {
        let (pages, source) = mpsc::channel(PAGES_AHEAD);
        let writer = GroupWriter::new(self.directory, group.group.0);
        let writing = self.background.write(move || write_pages(group, writer, source));
        let read = self.read_pages(error_prefix, rows, pages).await;
        let written = writing.await;

        // A failed read also fails the writer, so its error comes first.
        read?;
        let entry = written.map_err(|error| storage_error(&format!("cannot write to {}", self.directory), &error))?;

        self.saved_groups += 1;
        self.progress.read_so_far(self.saved_groups);
        Ok(entry)
    }

    /// Reads all pages of a group and passes them to the writer. If the writer has failed, this returns `Ok`, because
    /// the writer reports the error.
    async fn read_pages(
        &mut self,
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

/// Reads the first page of a group now. Returns all its pages.
async fn read_first_page(mut pages: CutPages) -> impl Stream<Item = Result<Vec<Row>, Error>> {
    let first = pages.next().await.transpose();
    pages.pause();
    let rest = stream::try_unfold(pages, |mut pages| async move { Ok(pages.next().await?.map(|rows| (rows, pages))) });
    stream::iter(first).chain(rest)
}

/// Whether the keyspace is known to be dropped.
pub(super) async fn is_dropped(client: &Client, keyspace: &KeyspaceInfo) -> bool {
    match client.admin().show_keyspace(&keyspace.name).await {
        Ok(found) => found.dropping || found.id != keyspace.id,
        Err(error) => matches!(error.request_error(), Some(RequestError::UnknownKeyspace { .. })),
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

/// Limits the read rate in bytes per second.
struct ReadThrottle {
    /// `None` means no limit.
    rate: Option<u64>,
    began: fulcrum_types::Mono,
    /// Bytes read since `began`.
    bytes: u64,
}

impl ReadThrottle {
    fn new(rate: Option<u64>) -> Self {
        ReadThrottle { rate, began: SystemClock.now().mono, bytes: 0 }
    }

    /// Counts these bytes, and waits until the average since the start is within the rate.
    async fn wait(&mut self, bytes: u64) {
        let Some(rate) = self.rate else { return };
        self.bytes += bytes;
        let due = Duration::from_secs_f64(self.bytes as f64 / rate as f64);
        let spent = SystemClock.now().mono.since(self.began);
        tokio::time::sleep(due.saturating_sub(spent)).await;
    }
}

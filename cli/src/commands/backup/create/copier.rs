//! Copies the keyspaces of a cut to data files, one keyspace at a time.
//!
//! An ordered keyspace is read from the snapshots of the cut. A leaderless keyspace has no snapshots, so it is scanned
//! and saved like a single group.

use super::groups::{GroupCopier, GroupSource};
use super::{BackgroundTasks, BackupError, is_omitted, storage_error};
use crate::backup::manifest::GroupEntry;
use crate::backup::storage::Directory;
use crate::backup::writer::remove_groups;
use crate::commands::backup::sorted_pages;
use crate::exit::{CliError, Exit};
use crate::outage::OUTAGE;
use fulcrum_client::{Client, Cut, CutGroup, Keyspace, KeyspaceInfo, Level, Range, RequestError};
use fulcrum_types::LogPosition;
use futures::{StreamExt, TryStreamExt};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// The reason why a cut has omitted a keyspace.
pub(super) const GROUP_UNAVAILABLE: &str = "one of its groups is unavailable; see `fulcrum status`";

/// Copies the data of each shard group in a consistent cut to backup files.
pub(super) struct CutCopier<'a> {
    cut: &'a Cut,
    directory: &'a Directory,
    background: &'a BackgroundTasks,
    /// Time limit for each page.
    deadline: Duration,
    groups: GroupCopier<'a>,
}

/// The result of saving a keyspace. Only `Groups` leaves files.
pub(super) enum SavedKeyspace {
    Groups(Vec<GroupEntry>),
    Dropped,
    /// A group cannot be read, for this reason.
    Unavailable(String),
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

        Self {
            cut,
            directory,
            background,
            deadline,
            groups: GroupCopier::new(directory, background, rate, parts as u64),
        }
    }

    pub(super) fn finish(self) {
        self.groups.finish();
    }

    /// Saves a keyspace. For a continuous backup, an unavailable `async` or leaderless keyspace is no error.
    pub(super) async fn save_keyspace(
        &self,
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
    async fn save_cut(&self, keyspace: &KeyspaceInfo) -> Result<Vec<GroupEntry>, BackupError> {
        let source = |&group: &CutGroup| GroupSource {
            group,
            error_prefix: format!("cannot read group {} of {}", group.group, self.cut.name()),
            pages: self.cut.pages(group.group, bytes::Bytes::new()).within(self.deadline),
        };
        let groups = self.cut.groups.iter().filter(|group| group.keyspace == keyspace.id);
        self.groups.save_all(groups.map(source).collect()).await
    }

    /// Saves all keys of a leaderless keyspace under the id of its first group. A scan, unlike a read of each group,
    /// returns every key once while groups split.
    async fn save_scan(&self, keyspace: &KeyspaceInfo, handle: &Keyspace) -> Result<Vec<GroupEntry>, BackupError> {
        let error_prefix = format!("cannot read keyspace '{}'", keyspace.name);
        let Some(&first_group) = keyspace.groups.first() else {
            return Err(CliError::new(Exit::Failed, "ANSWER", &error_prefix, "the router reported no groups").into());
        };

        let group =
            CutGroup { keyspace: keyspace.id, group: first_group, position: LogPosition::default(), time_ms: 0 };
        let rows = sorted_pages(handle, OUTAGE);
        Ok(vec![self.groups.save(group, &error_prefix, rows, &CancellationToken::new()).await?])
    }
}

/// Whether the keyspace is known to be dropped.
pub(super) async fn is_dropped(client: &Client, keyspace: &KeyspaceInfo) -> bool {
    match client.admin().show_keyspace(&keyspace.name).await {
        Ok(found) => found.dropping || found.id != keyspace.id,
        Err(error) => matches!(error.request_error(), Some(RequestError::UnknownKeyspace { .. })),
    }
}

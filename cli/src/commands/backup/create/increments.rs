//! Adds increments to a chain.
//!
//! Each increment makes a cut, stores the changes since the previous cut, and writes its description last. Only then
//! does it release the previous cut, so the groups keep their changes during an outage of the storage.
//!
//! An `async` or leaderless keyspace that cannot be read does not stop the others. The increment lists it as *older*,
//! and keeps its place in the token. A later increment catches up, or copies the keyspace if its changes are lost.

use super::changes::{ChangeReader, FailedRead, IncrementError};
use super::copier::GROUP_UNAVAILABLE;
use super::cut_guard::CutGuard;
use super::{BackgroundTasks, is_omitted, keyspace_entry, moment_of, read_metadata};
use crate::backup::Manifest;
use crate::backup::chain::{Link, RollingCheck};
use crate::backup::increment::{Increment, IncrementName};
use crate::backup::manifest::{KeyspaceEntry, MANIFEST_SUM, Moment, OlderKeyspace};
use crate::backup::series::SeriesClock;
use crate::backup::storage::{Directory, INCREMENTS};
use crate::backup::writer::remove_groups;
use crate::commands::backup::blocking;
use crate::context::note;
use crate::exit::CliError;
use base64::prelude::{BASE64_STANDARD, Engine};
use fulcrum_client::{Client, Cut, KeyspaceInfo, v1};
use fulcrum_os::clock::{Clock, SystemClock};
use fulcrum_os::entropy::random_u64;
use fulcrum_types::{CutRetention, GroupId, SnapshotToken};
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use tokio::time::Instant;

/// After a failed read, a keyspace rests for this multiple of its duration. That limits the delay of the others.
const REST_FACTOR: u32 = 10;
/// The wall clock has jumped if it has gained more than this on the monotonic clock since the last moment.
const CLOCK_JUMP_MS: u64 = 10_000;

/// The end of a chain.
pub(super) struct ChainWriter {
    pub(super) directory: Directory,
    /// That of the full backup.
    pub(super) manifest: Manifest,
    last: Option<IncrementName>,
    /// The token, the keyspaces and the metadata of the last moment.
    token: SnapshotToken,
    keyspaces: Vec<KeyspaceEntry>,
    older: Vec<OlderKeyspace>,
    metadata: v1::BackupMetadata,
    /// A restarted continuous backup has none.
    cut_guard: Option<CutGuard>,
    /// Until when the increments omit a keyspace whose read has failed, by its id.
    resting: BTreeMap<u64, Instant>,
    check: RollingCheck,
}

impl ChainWriter {
    /// Continues after `path`. Returns `None` unless its full backup belongs to a continuous backup.
    pub(super) fn new(
        directory: Directory,
        manifest: Manifest,
        path: &[Link],
        cut_guard: Option<CutGuard>,
    ) -> Option<Self> {
        let newest_first = || path.iter().rev().map(|(_, increment)| increment);
        let token = newest_first().next().map_or(&manifest.continuous.as_ref()?.token, |last| &last.token);
        let keyspaces = newest_first().find_map(|increment| increment.keyspaces.as_ref());
        let metadata = newest_first().find_map(|increment| increment.metadata.as_ref());
        let without_data = |entry: &KeyspaceEntry| KeyspaceEntry { keys: 0, bytes: 0, groups: vec![], ..entry.clone() };

        Some(Self {
            last: path.last().map(|(name, _)| *name),
            token: SnapshotToken::decode(&BASE64_STANDARD.decode(token).ok()?).ok()?,
            older: newest_first().next().map_or(&manifest.older, |last| &last.older).clone(),
            keyspaces: keyspaces.unwrap_or(&manifest.keyspaces).iter().map(without_data).collect(),
            metadata: metadata.unwrap_or(&manifest.metadata).clone(),
            directory,
            manifest,
            cut_guard,
            resting: BTreeMap::new(),
            check: RollingCheck::default(),
        })
    }

    pub(super) fn last_moment(&self) -> Moment {
        self.last.map_or(Moment::of(&self.manifest), |last| last.moment)
    }

    fn last_change(&self) -> Moment {
        self.last.map_or(Moment::of(&self.manifest), IncrementName::last_change)
    }

    pub(super) fn keyspaces(&self) -> &[KeyspaceEntry] {
        &self.keyspaces
    }

    pub(super) fn older(&self) -> &[OlderKeyspace] {
        &self.older
    }

    /// Stores the changes of the keyspaces `names` up to now. Without names, those of all keyspaces.
    pub(super) async fn append(
        &mut self,
        client: &Client,
        names: &[String],
        verifies: bool,
        clock: &SeriesClock,
    ) -> Result<(), IncrementError> {
        let backup = self.directory.clone();
        let directory = blocking(move || open_increments(&backup)).await?;
        self.resting.retain(|_, until| Instant::now() < *until);

        let (cut, cut_guard) = self.make_cut(client, names).await?;
        let moment = Moment { sequence: clock.next(), time_ms: moment_of(&cut), id: random_u64() };
        let metadata = read_metadata(client, names.is_empty()).await?;
        if cut.cluster_id != self.manifest.cluster_id || metadata.instance != self.metadata.instance {
            return Err(IncrementError::Gap("it belongs to another cluster".into()));
        }

        let (mut increment, failed) = self.write_changes(client, &cut, &directory, moment.id, verifies).await?;
        let token = self.next_token(&cut, &increment.older, &failed)?;
        let keyspaces = Vec::from_iter(cut.keyspaces.iter().map(|keyspace| keyspace_entry(keyspace, Vec::new())));
        increment.token = BASE64_STANDARD.encode(token.encode());
        increment.keyspaces = (keyspaces != self.keyspaces || !increment.copied.is_empty()).then(|| keyspaces.clone());
        increment.metadata = (metadata != self.metadata).then(|| metadata.clone());

        let last = self.last;
        let older = increment.older.clone();
        let is_idle =
            increment.is_idle(&self.older) && !has_clock_jumped(self.last_moment(), moment, self.cut_guard.is_some());
        let name = IncrementName { moment, parent: self.last_change(), data_bytes: increment.data_bytes(), is_idle };
        blocking(move || complete(&directory, &(name, increment), last)).await?;

        self.warn_of_unread(&cut, &failed);
        self.resting.extend(failed.iter().map(|(id, read)| (*id, Instant::now() + read.took * REST_FACTOR)));
        self.last = Some(name);
        self.token = token;
        self.keyspaces = keyspaces;
        self.older = older;
        self.metadata = metadata;
        self.cut_guard = Some(cut_guard);
        Ok(())
    }

    /// Checks the next part of the chain. Damage is a gap, because no later moment could be restored.
    pub(super) async fn check(&mut self, clock: &SeriesClock) -> Result<(), IncrementError> {
        let mut check = std::mem::take(&mut self.check);
        let directory = self.directory.clone();
        let last = self.last_change();
        let (checked, check) = blocking(move || (check.step(&directory, last, SystemClock.now().mono), check)).await;
        self.check = check;

        match checked {
            Ok(newest) => clock.observe(newest.sequence),
            Err(problem) if problem.is_of_storage() => {
                return Err(IncrementError::Temporary(CliError::file("cannot check the chain", problem.reason)));
            }
            Err(problem) => {
                return Err(IncrementError::Gap(format!("it is damaged: {}: {}", problem.file, problem.reason)));
            }
        }
        Ok(())
    }

    /// Makes a cut. It pins the state only for a new ordered keyspace, whose first changes may be gone.
    async fn make_cut(&self, client: &Client, names: &[String]) -> Result<(Cut, CutGuard), IncrementError> {
        let mut retention = CutRetention::History;
        loop {
            let mut guard = CutGuard::new(client, &BackgroundTasks::default());
            let cut = guard.begin(names, retention).await?;
            let needs_pin = |keyspace: &KeyspaceInfo| {
                keyspace.options.mode.is_ordered() && self.is_new(keyspace) && self.reads(&cut, keyspace)
            };
            if retention == CutRetention::StateAndHistory || !cut.keyspaces.iter().any(needs_pin) {
                return Ok((cut, guard));
            }
            retention = CutRetention::StateAndHistory;
        }
    }

    /// The moment of the chain's data of a keyspace, if it has any.
    fn moment_of_data(&self, id: u64) -> Option<Moment> {
        match self.older.iter().find(|older| older.id == id) {
            Some(older) => older.moment,
            None => self.keyspaces.iter().any(|known| known.id == id).then(|| self.last_moment()),
        }
    }

    /// Whether a keyspace needs a copy, because the chain lacks its data or its place in the log.
    fn is_new(&self, keyspace: &KeyspaceInfo) -> bool {
        let has_place = keyspace.groups.iter().any(|group| self.token.groups.contains_key(group));
        self.moment_of_data(keyspace.id.0).is_none() || (keyspace.options.mode.is_ordered() && !has_place)
    }

    /// Whether the increment for a cut reads a keyspace. A leaderless one has no log, so it is only copied.
    fn reads(&self, cut: &Cut, keyspace: &KeyspaceInfo) -> bool {
        let mode = keyspace.options.mode;
        let is_available = !is_omitted(cut, keyspace) && !self.resting.contains_key(&keyspace.id.0);
        mode.is_strict() || (is_available && (mode.is_ordered() || self.is_new(keyspace)))
    }

    /// Writes the data files of the increment `id`. Returns its description without the token and the settings.
    async fn write_changes(
        &self,
        client: &Client,
        cut: &Cut,
        directory: &Directory,
        id: u64,
        verifies: bool,
    ) -> Result<(Increment, BTreeMap<u64, FailedRead>), IncrementError> {
        let keyspaces = &Vec::from_iter(cut.keyspaces.iter().filter(|keyspace| self.reads(cut, keyspace)));
        let new = &Vec::from_iter(keyspaces.iter().filter(|found| self.is_new(found)).map(|found| found.id.0));
        let after = &self.token.encode();
        let reader = ChangeReader { client, after, cut, keyspaces, new, highest: 0.into(), failed: Default::default() };

        let files = reader.write_files(directory, id, verifies).await;
        if files.is_err() {
            let directory = directory.clone();
            drop(blocking(move || remove_groups(&directory, &[GroupId(id)])).await);
        }

        let failed = reader.failed.take();
        let unread = cut.keyspaces.iter().filter(|found| !self.reads(cut, found) || failed.contains_key(&found.id.0));
        let older = |keyspace: &KeyspaceInfo| OlderKeyspace {
            id: keyspace.id.0,
            name: keyspace.name.clone(),
            moment: self.moment_of_data(keyspace.id.0),
        };
        let increment = Increment {
            backup: self.manifest.cut.clone(),
            files: files?,
            highest_version: reader.highest.get(),
            copied: new.iter().copied().filter(|id| !failed.contains_key(id)).collect(),
            older: unread.map(older).collect(),
            ..Increment::default()
        };
        Ok((increment, failed))
    }

    /// Returns the token of a cut, in which each older keyspace has its previous place. One with lost changes has none.
    fn next_token(
        &self,
        cut: &Cut,
        older: &[OlderKeyspace],
        failed: &BTreeMap<u64, FailedRead>,
    ) -> Result<SnapshotToken, IncrementError> {
        let mut token = SnapshotToken::decode(cut.token()).map_err(|error| IncrementError::Gap(error.to_string()))?;
        for keyspace in cut.keyspaces.iter().filter(|keyspace| older.iter().any(|older| older.id == keyspace.id.0)) {
            let is_lost = failed.get(&keyspace.id.0).is_some_and(|read| read.is_lost);
            for group in &keyspace.groups {
                match self.token.groups.get(group).filter(|_| !is_lost) {
                    Some(previous) => token.groups.insert(*group, previous.clone()),
                    None => token.groups.remove(group),
                };
            }
        }
        Ok(token)
    }

    /// Names each failed read, and each keyspace that a cut has omitted for the first time.
    fn warn_of_unread(&self, cut: &Cut, failed: &BTreeMap<u64, FailedRead>) {
        for keyspace in &cut.keyspaces {
            let was_current = self.older.iter().all(|older| older.id != keyspace.id.0);
            let omitted = (was_current && is_omitted(cut, keyspace)).then_some(GROUP_UNAVAILABLE);
            if let Some(why) = failed.get(&keyspace.id.0).map(|read| read.why.as_str()).or(omitted) {
                note(format!("warning: the moments continue without keyspace '{}': {why}", keyspace.name));
            }
        }
    }
}

/// Whether a wall clock has jumped between two moments. An idle increment would then claim times that it has not seen.
/// The sequences do not count the time in which no continuous backup ran, so a jump ahead shows only `without_restart`.
fn has_clock_jumped(last: Moment, next: Moment, without_restart: bool) -> bool {
    let Some(passed_ms) = next.time_ms.checked_sub(last.time_ms) else { return true };
    without_restart && passed_ms > next.sequence.saturating_sub(last.sequence).saturating_add(CLOCK_JUMP_MS)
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

/// Writes the description of an increment.
fn complete(directory: &Directory, (name, increment): &Link, last: Option<IncrementName>) -> io::Result<()> {
    directory.write_atomically(&name.to_string(), increment.encode(*name))?;

    // Without the right to delete, the old file only wastes space.
    if let Some(replaced) = last.filter(|last| last.is_idle && name.is_idle) {
        drop(directory.remove(vec![replaced.to_string()]));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_has_jumped_if_it_goes_back_or_outruns_the_sequence() {
        let last = Moment { sequence: 1_000, time_ms: 90_000, id: 0 };
        let has_jumped =
            |time_ms, running| has_clock_jumped(last, Moment { sequence: 21_000, time_ms, id: 0 }, running);
        assert_eq!([89_999, 110_000, 130_000].map(|time_ms| has_jumped(time_ms, true)), [true, false, true]);
        assert_eq!([89_999, 130_000].map(|time_ms| has_jumped(time_ms, false)), [true, false]);
    }
}

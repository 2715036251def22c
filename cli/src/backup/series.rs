//! A series of backups: a directory in which each backup is named after its start. This module also decides which
//! backups of a series `--keep` removes.
//!
//! A name is only a label, because its clock can have been wrong. The sequence in the manifests orders the backups.

use super::chain::{Chain, OpenedChain};
use super::check::{Backup, Problem, ProblemKind};
use super::manifest::{MANIFEST, MANIFEST_SUM, Manifest};
use super::storage::{CLAIM, Directory, Entry, INCREMENTS};
use super::times::{is_named_after_time, name_at};
use super::{file, writer};
use fulcrum_os::clock::{Clock, SystemClock};
use fulcrum_types::Mono;
use std::cell::Cell;
use std::cmp::Reverse;
use std::io;

/// An unfinished backup counts as abandoned when a backup starts this much later.
const ABANDONED_AFTER_MS: u64 = 24 * 60 * 60 * 1_000;

/// Returns the names of the subdirectories, in ascending order.
pub fn names(series: &Directory) -> io::Result<Vec<String>> {
    let entries = series.list()?.into_iter();
    Ok(entries.filter(|(_, entry)| *entry == Entry::Directory).map(|(name, _)| name).collect())
}

/// Fails if the directory of a series is itself a backup. `--keep` could not remove the outer backup then.
pub fn check_is_no_backup(series: &Directory) -> io::Result<()> {
    match series.list() {
        Ok(listing) if listing.contains_key(MANIFEST_SUM) => {
            let reason = format!("{series} is a backup, and cannot contain another one: choose another directory");
            Err(io::Error::new(io::ErrorKind::AlreadyExists, reason))
        }
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Returns the manifest of a backup if exactly its files exist, with their sizes. Reads no data file. `--keep` must not
/// remove a file that a user has added.
fn manifest_if_complete(directory: &Directory) -> Result<Manifest, Problem> {
    let backup = Backup::open(directory)?;
    let problem = backup.first_problem_of_listing().or_else(|| backup.unlisted_files().next());
    problem.map_or(Ok(backup.manifest), Err)
}

/// Returns the highest sequence of these chains or a higher one. They are in the order of their names.
///
/// # Errors
/// The storage has failed at the last one, which probably has that sequence.
pub fn highest_sequence(chains: &[OpenedChain]) -> Result<u64, Problem> {
    let hidden = match chains.last() {
        Some((_, Err(problem @ Problem { kind: ProblemKind::Unreadable, .. }))) => return Err(problem.clone()),
        // This backup can become readable again, and must then count as older. A sequence rises by at most 1 per
        // millisecond, so it has not passed the time.
        Some((_, Err(Problem { kind: ProblemKind::Archived, .. }))) => SystemClock.now().wall_ms,
        _ => 0,
    };
    let opened = chains.iter().filter_map(|(_, chain)| chain.as_ref().ok());
    Ok(opened.map(|chain| chain.last_moment().sequence).fold(hidden, u64::max))
}

/// The source of a continuous backup's sequences: a Lamport clock that also advances with the monotonic clock. The
/// moments of two continuous backups are thus in order even if their intervals differ.
pub struct SeriesClock(Cell<(u64, Mono)>);

impl SeriesClock {
    /// Starts at 1.
    #[must_use]
    pub fn start() -> Self {
        Self(Cell::new((1, SystemClock.now().mono)))
    }

    /// Returns a sequence above all that it has returned or observed.
    pub fn next(&self) -> u64 {
        let sequence = self.peek();
        self.observe(sequence);
        sequence
    }

    /// Makes all later sequences exceed this one.
    pub fn observe(&self, sequence: u64) {
        let behind = sequence.saturating_add(1).saturating_sub(self.peek());
        let (start, started_at) = self.0.get();
        self.0.set((start.saturating_add(behind), started_at));
    }

    fn peek(&self) -> u64 {
        let (start, started_at) = self.0.get();
        start.saturating_add(SystemClock.now().mono.since(started_at).as_millis() as u64)
    }
}

/// The backups that [`prune`] keeps.
#[derive(Clone, Copy, Debug)]
pub struct Retention {
    /// Their smallest number, including the newest one.
    pub backups: u64,
    /// They reach back over at least this difference of sequences.
    pub period_ms: u64,
}

/// What [`prune`] has done.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct PruneReport {
    /// Names of the removed backups.
    pub removed: Vec<String>,
    /// Names of the older backups that neither count nor are removed, each with the reason.
    pub ignored: Vec<(String, String)>,
}

/// Keeps the backup `newest` and the complete backups before it that `keep` asks for, and removes older ones. It
/// passes all their names to `announce` first. The last backup with a keyspace that `newest` lacks stays too.
///
/// Only backups of the same cluster instance and the same selection of keyspaces count, and only those are removed. A
/// rebuilt cluster therefore cannot displace the backups of a lost one. Only backups with a lower sequence are
/// removed, so concurrent commands cannot remove each other's backups.
///
/// # Errors
/// The storage fails. Some old backups may be removed.
pub fn prune(
    series: &Directory,
    newest: &Manifest,
    keep: Retention,
    announce: impl Fn(&str),
) -> io::Result<PruneReport> {
    // Decide about every backup before removing any, from the newest to the oldest.
    let mut report = PruneReport::default();
    let mut older = complete_backups(series, newest, &mut report)?;
    older.retain(|(_, manifest)| manifest.sequence < newest.sequence);
    older.sort_by_key(|(_, manifest)| Reverse(manifest.sequence));

    let mut lacking = Vec::from_iter(newest.older.iter().map(|keyspace| keyspace.id));
    let mut reached = newest.sequence;
    for (kept, (name, manifest)) in (1..).zip(older) {
        let is_retained = kept < keep.backups || newest.sequence - reached < keep.period_ms;
        let is_needed = take_saved(&series.child(&name), &mut lacking);
        reached = manifest.sequence;
        if !is_retained && !is_needed {
            report.removed.push(name);
        }
    }

    for name in &report.removed {
        announce(name);
    }
    for name in &report.removed {
        writer::remove(&series.child(name))?;
    }
    Ok(report)
}

/// Returns the complete backups with the source of `newest`, last name first. Adds the others to the report. Only their
/// names tell whether they are older.
fn complete_backups(
    series: &Directory,
    newest: &Manifest,
    report: &mut PruneReport,
) -> io::Result<Vec<(String, Manifest)>> {
    let abandoned_before = name_at(newest.begun_at_ms.saturating_sub(ABANDONED_AFTER_MS));
    let mut complete = Vec::new();
    for name in names(series)?.into_iter().rev().filter(|name| is_named_after_time(name)) {
        let directory = series.child(&name);
        match manifest_if_complete(&directory) {
            Ok(manifest) if manifest.has_source_of(newest) => complete.push((name, manifest)),
            Ok(_) => report.ignored.push((name, "it is from another cluster, or has other keyspaces".to_owned())),
            Err(problem) => match problem.kind {
                ProblemKind::Absent if directory.list().is_ok_and(|left| left.keys().eq([INCREMENTS])) => {
                    writer::remove(&directory)?
                }
                ProblemKind::Absent => {}
                ProblemKind::Unfinished => {
                    // A recent backup may still be running, and a directory with other files is not only a backup.
                    if name < abandoned_before && has_only_backup_files(&directory)? {
                        report.removed.push(name);
                    }
                }
                ProblemKind::Unreadable => return Err(io::Error::other(problem.reason)),
                ProblemKind::Damaged | ProblemKind::UnknownFormat | ProblemKind::Archived => {
                    report.ignored.push((name, format!("{}: {}", problem.file, problem.reason)));
                }
            },
        }
    }
    Ok(complete)
}

/// Removes the keyspaces that a chain has saved from `lacking`. Returns whether it may have any of them.
fn take_saved(directory: &Directory, lacking: &mut Vec<u64>) -> bool {
    if lacking.is_empty() {
        return false;
    }
    // A damaged chain may have the newest data, but does not replace an intact older one.
    let Ok(chain) = Chain::open(directory) else { return true };
    let last = chain.last_moment();
    let (Ok(older), None) = (chain.older_at(last), chain.first_problem_of_listing(last)) else { return true };

    let before = lacking.len();
    lacking.retain(|id| older.iter().any(|keyspace| keyspace.id == *id && keyspace.moment.is_none()));
    lacking.len() < before
}

/// Whether a directory contains nothing but the files that a backup writes.
fn has_only_backup_files(directory: &Directory) -> io::Result<bool> {
    let is_known =
        |name: &str| file::is_name(name) || name.starts_with(CLAIM) || name == MANIFEST || name == MANIFEST_SUM;
    Ok(directory
        .list()?
        .iter()
        .all(|(name, entry)| name == INCREMENTS || (matches!(entry, Entry::File(_)) && is_known(name))))
}

//! A series of backups: a directory in which each backup is named after its start. This module also decides which
//! backups of a series `--keep` removes.

use super::check::{Backup, Problem, ProblemKind};
use super::local::PARTIAL;
use super::manifest::{MANIFEST, MANIFEST_SUM, Manifest};
use super::storage::{CLAIM, Directory, Entry};
use super::{file, writer};
use std::io;
use time::OffsetDateTime;

/// The form of a name. `0` stands for any digit. The order of such names is the order of their times.
const PATTERN: &str = "00000000T000000.000Z";
/// An unfinished backup counts as abandoned when a backup starts this much later.
const ABANDONED_AFTER_MS: u64 = 24 * 60 * 60 * 1_000;

/// Returns the name of a backup that starts at this time, such as `20261228T031500.250Z`.
#[must_use]
pub fn name_at(wall_ms: u64) -> String {
    let at = OffsetDateTime::from_unix_timestamp_nanos(i128::from(wall_ms) * 1_000_000);
    let at = at.unwrap_or(OffsetDateTime::UNIX_EPOCH);
    let (year, month, day) = at.to_calendar_date();
    let (hour, minute, second, millis) = at.to_hms_milli();
    format!("{year:04}{:02}{day:02}T{hour:02}{minute:02}{second:02}.{millis:03}Z", u8::from(month))
}

fn is_named_after_time(name: &str) -> bool {
    let name = name.strip_suffix(PARTIAL).unwrap_or(name);
    name.replace(|letter: char| letter.is_ascii_digit(), "0") == PATTERN
}

/// Returns the names of the subdirectories, in ascending order.
pub fn names(series: &Directory) -> io::Result<Vec<String>> {
    let entries = series.list()?.into_iter();
    Ok(entries.filter_map(|(name, entry)| (entry == Entry::Directory).then_some(name)).collect())
}

/// Fails if the directory of a series is itself a backup. A subdirectory would make that backup count as damaged.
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

/// Returns the manifest of a backup if exactly its files exist, with their sizes. Reads no data file.
pub fn complete(directory: &Directory) -> Result<Manifest, Problem> {
    let backup = Backup::open(directory)?;
    backup.first_problem_of_listing().map_or(Ok(backup.manifest), Err)
}

/// What [`prune`] has done.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Pruned {
    /// Names of the removed backups.
    pub removed: Vec<String>,
    /// Names of the older backups that neither count nor are removed, each with the reason.
    pub ignored: Vec<(String, String)>,
}

/// Keeps the backup `newest` and the `keep - 1` complete backups before it, and removes older ones. It passes
/// all their names to `announce` first.
///
/// Only backups of the same cluster instance and the same selection of keyspaces count, and only those are removed. A
/// rebuilt cluster therefore cannot displace the backups of a lost one. Backups that started later are not examined,
/// so concurrent commands cannot remove each other's backups.
///
/// # Errors
/// The storage fails. Some old backups may be removed.
pub fn prune(series: &Directory, newest: &Manifest, keep: u64, announce: impl Fn(&str)) -> io::Result<Pruned> {
    let own = name_at(newest.begun_at_ms);
    let abandoned = name_at(newest.begun_at_ms.saturating_sub(ABANDONED_AFTER_MS));
    let (mut kept, mut pruned) = (1, Pruned::default());
    for name in names(series)?.into_iter().rev().filter(|name| is_named_after_time(name) && *name < own) {
        let directory = series.child(&name);
        let is_removed = match complete(&directory) {
            Ok(manifest) if manifest.has_source_of(newest) => {
                kept += 1;
                kept > keep
            }
            Ok(_) => {
                pruned.ignored.push((name, "it is from another cluster, or has other keyspaces".to_owned()));
                continue;
            }
            Err(problem) => match problem.kind {
                ProblemKind::Absent => false,
                ProblemKind::Unfinished => name < abandoned && has_only_backup_files(&directory)?,
                ProblemKind::Unreadable => return Err(io::Error::other(problem.reason)),
                ProblemKind::Damaged => {
                    pruned.ignored.push((name, format!("{}: {}", problem.file, problem.reason)));
                    continue;
                }
            },
        };
        if is_removed {
            pruned.removed.push(name);
        }
    }
    pruned.removed.iter().for_each(|name| announce(name));
    pruned.removed.iter().try_for_each(|name| writer::remove(&series.child(name)))?;
    Ok(pruned)
}

fn has_only_backup_files(directory: &Directory) -> io::Result<bool> {
    let is_known =
        |name: &str| file::is_name(name) || name.starts_with(CLAIM) || name == MANIFEST || name == MANIFEST_SUM;
    Ok(directory.list()?.iter().all(|(name, entry)| matches!(entry, Entry::File(_)) && is_known(name)))
}

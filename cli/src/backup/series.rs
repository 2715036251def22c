//! A series of backups: a directory in which each backup is named after its start. This module also decides which
//! backups of a series `--keep` removes.

use super::check::{Backup, Problem, ProblemKind};
use super::local::PARTIAL;
use super::manifest::{MANIFEST, MANIFEST_SUM, Manifest};
use super::storage::{CLAIM, Directory, Entry, INCREMENTS};
use super::{file, writer};
use std::io;
use std::time::{Duration, UNIX_EPOCH};
use time::OffsetDateTime;

/// The form of a name. `0` stands for any digit. The order of such names is the order of their times.
const PATTERN: &str = "00000000T000000.000Z";
/// An unfinished backup counts as abandoned when a backup starts this much later.
const ABANDONED_AFTER_MS: u64 = 24 * 60 * 60 * 1_000;

/// Returns the name of a backup that starts at this time, such as `20261228T031500.250Z`.
#[must_use]
pub fn name_at(wall_ms: u64) -> String {
    let time = OffsetDateTime::from_unix_timestamp_nanos(i128::from(wall_ms) * 1_000_000);
    let time = time.unwrap_or(OffsetDateTime::UNIX_EPOCH);
    let (year, month, day) = time.to_calendar_date();
    let (hour, minute, second, millis) = time.to_hms_milli();
    format!("{year:04}{:02}{day:02}T{hour:02}{minute:02}{second:02}.{millis:03}Z", u8::from(month))
}

/// Formats a time in the form that `--at` accepts.
#[must_use]
pub fn show_time(wall_ms: u64) -> String {
    const END_OF_YEAR_9999_MS: u64 = 253_402_300_799_999;
    humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(wall_ms.min(END_OF_YEAR_9999_MS))).to_string()
}

/// Whether a name has the form of [`PATTERN`]. The name of an unfinished backup also counts.
pub(super) fn is_named_after_time(name: &str) -> bool {
    let name = name.strip_suffix(PARTIAL).unwrap_or(name);
    name.replace(|letter: char| letter.is_ascii_digit(), "0") == PATTERN
}

/// Returns the names of the subdirectories, in ascending order.
pub fn names(series: &Directory) -> io::Result<Vec<String>> {
    let entries = series.list()?.into_iter();
    Ok(entries.filter(|(_, entry)| *entry == Entry::Directory).map(|(name, _)| name).collect())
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
pub fn manifest_if_complete(directory: &Directory) -> Result<Manifest, Problem> {
    let backup = Backup::open(directory)?;
    match backup.first_problem_of_listing() {
        Some(problem) => Err(problem),
        None => Ok(backup.manifest),
    }
}

/// Counts the backups that reach back from `newest` over a period, including the one before it.
pub fn count_since(series: &Directory, newest: &Manifest, period_ms: u64) -> io::Result<u64> {
    let period = name_at(newest.begun_at_ms.saturating_sub(period_ms) + 1)..=name_at(newest.begun_at_ms);
    Ok(names(series)?.iter().filter(|name| period.contains(*name)).count() as u64 + 1)
}

/// What [`prune`] has done.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct PruneReport {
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
pub fn prune(series: &Directory, newest: &Manifest, keep: u64, announce: impl Fn(&str)) -> io::Result<PruneReport> {
    // Names sort by time, so a comparison of names compares the starts of backups.
    let newest_name = name_at(newest.begun_at_ms);
    let abandoned_before = name_at(newest.begun_at_ms.saturating_sub(ABANDONED_AFTER_MS));
    let mut older = names(series)?;
    older.retain(|name| is_named_after_time(name) && *name < newest_name);

    // Decide about every backup before removing any, from the newest to the oldest.
    let mut kept = 1;
    let mut report = PruneReport::default();
    for name in older.into_iter().rev() {
        let directory = series.child(&name);
        match manifest_if_complete(&directory) {
            Ok(manifest) if !manifest.has_source_of(newest) => {
                report.ignored.push((name, "it is from another cluster, or has other keyspaces".to_owned()));
            }
            Ok(_) if kept < keep => kept += 1,
            Ok(_) => report.removed.push(name),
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
                ProblemKind::Damaged => report.ignored.push((name, format!("{}: {}", problem.file, problem.reason))),
            },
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

/// Whether a directory contains nothing but the files that a backup writes.
fn has_only_backup_files(directory: &Directory) -> io::Result<bool> {
    let is_known =
        |name: &str| file::is_name(name) || name.starts_with(CLAIM) || name == MANIFEST || name == MANIFEST_SUM;
    Ok(directory
        .list()?
        .iter()
        .all(|(name, entry)| name == INCREMENTS || (matches!(entry, Entry::File(_)) && is_known(name))))
}

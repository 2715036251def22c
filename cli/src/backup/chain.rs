//! A chain: a full backup and its increments.
//!
//! A moment can be restored if its *path* is intact: the increments that lead from the full backup to it. Two
//! continuous backups make the chain branch, and each branch is valid by itself.

mod rolling_check;

pub use rolling_check::RollingCheck;

use super::check::{ANOTHER_COPY, Backup, Problem, ProblemKind, REMOVE, read_whole_file, regular_file_size};
use super::file::{self, Block, Damage, HEADER_BYTES};
use super::format_5;
use super::increment::{Increment, IncrementName, StoredChange, checked_json, listed_data_bytes};
use super::manifest::{FileEntry, KeyspaceEntry, MANIFEST, MANIFEST_SUM, Manifest, Moment, OlderKeyspace, checksum};
use super::storage::{Directory, INCREMENTS, Listing, PARALLEL_REQUESTS, in_parallel, list_if_present};
use super::times::{is_named_after_time, show_time};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

/// Two moments belong to one span if at most this time, or three planned intervals, lie between them.
const SPAN_STEP_MS: u64 = 30_000;
/// Size limit of the data files that are read at the same time.
const READ_AHEAD_BYTES: u64 = 32 * 1024 * 1024;

/// An increment whose description is intact.
pub type Link = (IncrementName, Increment);

/// A time without a gap between its moments, in milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Span {
    /// The first moment.
    pub from_ms: u64,
    /// The last moment.
    pub to_ms: u64,
}

/// A full backup, and the names of its increments.
#[derive(Debug)]
pub struct Chain {
    /// The full backup.
    pub backup: Backup,
    directory: Directory,
    listing: Listing,
    increments: BTreeMap<Moment, IncrementName>,
    /// The descriptions of a chain of format 5.
    converted: BTreeMap<Moment, Result<Increment, Problem>>,
}

/// Opens one backup, or the finished backups of a series in the order of their names.
///
/// # Errors
/// The directory cannot be listed.
pub fn open_all(location: &Directory) -> Result<Vec<OpenedChain>, Problem> {
    let listing = list_if_present(location).map_err(|error| Problem::unreadable(MANIFEST, error))?;
    let names = Vec::from_iter(listing.keys().filter(|name| is_named_after_time(name)));
    if names.is_empty() || listing.contains_key(MANIFEST_SUM) {
        return Ok(vec![(location.clone(), Chain::open(location))]);
    }

    let directories = Vec::from_iter(names.into_iter().map(|name| location.child(name)));
    let opened = in_parallel(&directories, |directory| (directory.clone(), Chain::open(directory)));
    let (unfinished, finished): (Vec<_>, _) = opened.partition(|(_, chain)| {
        matches!(chain, Err(Problem { kind: ProblemKind::Absent | ProblemKind::Unfinished, .. }))
    });
    Ok(if finished.is_empty() { unfinished } else { finished })
}

/// Returns the time of the newest moment in the names of a backup's increments. It needs no manifest.
#[must_use]
pub fn last_listed_ms(backup: &Directory) -> Option<u64> {
    let listing = backup.child(INCREMENTS).list().ok()?;
    let parse = |name: &String| IncrementName::parse(name).or_else(|| format_5::parse_name(name, &listing));
    Some(listing.keys().filter_map(parse).map(|name| name.moment).max()?.time_ms)
}

/// A directory, and the result of opening it.
pub type OpenedChain = (Directory, Result<Chain, Problem>);

impl Chain {
    /// Reads the manifest, and lists the increments.
    ///
    /// # Errors
    /// See [`Backup::open`].
    pub fn open(directory: &Directory) -> Result<Self, Problem> {
        let backup = Backup::open(directory)?;
        let mut chain = Self {
            backup,
            directory: directory.child(INCREMENTS),
            listing: Listing::new(),
            increments: [].into(),
            converted: [].into(),
        };
        if chain.backup.listing.contains_key(INCREMENTS) {
            chain.list(u64::MAX)?;
        }
        // A listing can show an increment that was written meanwhile, and miss its earlier files.
        if chain.is_broken() {
            chain.list(chain.last_moment().sequence)?;
        }
        if chain.backup.manifest.format == format_5::FORMAT {
            let read = |file: &str, name| chain.read_file(file, name);
            (chain.increments, chain.converted) =
                format_5::convert_increments(&chain.backup.manifest, &chain.listing, read);
        }
        Ok(chain)
    }

    /// Lists the increments up to a sequence.
    fn list(&mut self, last_sequence: u64) -> Result<(), Problem> {
        self.listing = list_if_present(&self.directory).map_err(|error| Problem::unreadable(INCREMENTS, error))?;
        let names = self.listing.keys().filter_map(|name| IncrementName::parse(name));
        let names = names.filter(|name| name.is_idle || name.moment.sequence <= last_sequence);
        self.increments = names.map(|name| (name.moment, name)).collect();
        Ok(())
    }

    /// The moment of the full backup.
    #[must_use]
    pub fn first(&self) -> Moment {
        Moment::of(&self.backup.manifest)
    }

    /// Returns all moments. They include missing parents, so that no restore silently skips one.
    #[must_use]
    pub fn moments(&self) -> BTreeSet<Moment> {
        let first = self.first();
        let named = self.increments.values().flat_map(|name| [name.moment, name.parent]);
        named.chain([first]).filter(|moment| *moment >= first).collect()
    }

    /// Returns the moments whose increments lack no file.
    #[must_use]
    pub fn complete_moments(&self) -> BTreeSet<Moment> {
        self.connected(|name| self.has_files(name))
    }

    /// The newest moment.
    #[must_use]
    pub fn last_moment(&self) -> Moment {
        self.increments.keys().next_back().map_or(self.first(), |last| self.first().max(*last))
    }

    /// Returns the keyspaces whose data is older than a moment. It reads one description.
    ///
    /// # Errors
    /// That description is missing or damaged.
    pub fn older_at(&self, moment: Moment) -> Result<Vec<OlderKeyspace>, Problem> {
        let moment = self.last_change(moment);
        match self.increments.get(&moment) {
            Some(name) => Ok(self.read(*name)?.1.older),
            None if moment == self.first() => Ok(self.backup.manifest.older.clone()),
            None => Err(missing(moment)),
        }
    }

    /// Returns the earliest moment with the same state. Unlike an idle increment, it is never replaced.
    #[must_use]
    pub fn last_change(&self, moment: Moment) -> Moment {
        self.increments.get(&moment).map_or(moment, |name| name.last_change())
    }

    /// Until when nothing has changed after a moment, as far as the chain knows.
    #[must_use]
    pub fn unchanged_until_ms(&self, moment: Moment) -> u64 {
        let parent = self.last_change(moment);
        let idle = self.increments.values().filter(|name| name.is_idle && name.parent == parent);
        idle.map(|name| name.moment.time_ms).fold(moment.time_ms, u64::max)
    }

    /// A longer time without a moment is a gap.
    #[must_use]
    pub fn step_max_ms(&self) -> u64 {
        let every_ms = self.backup.manifest.continuous.as_ref().map_or(0, |continuous| continuous.every_ms);
        every_ms.saturating_mul(3).max(SPAN_STEP_MS)
    }

    /// Returns the spans that the names of the files promise.
    #[must_use]
    pub fn spans(&self) -> Vec<Span> {
        let span_of = |moment: Moment| Span { from_ms: self.last_change(moment).time_ms, to_ms: moment.time_ms };
        let mut spans = Vec::from_iter(self.complete_moments().into_iter().map(span_of));
        spans.sort_unstable();
        spans.dedup_by(|later, earlier| {
            let is_joined = later.from_ms <= earlier.to_ms.saturating_add(self.step_max_ms());
            if is_joined {
                earlier.to_ms = earlier.to_ms.max(later.to_ms);
            }
            is_joined
        });
        spans
    }

    /// The size of all files of the increments, in bytes.
    #[must_use]
    pub fn increment_bytes(&self) -> u64 {
        self.listing.keys().filter_map(|name| regular_file_size(&self.listing, name).ok()).sum()
    }

    /// Whether the parent or a data file of an increment is missing or truncated.
    #[must_use]
    pub fn is_broken(&self) -> bool {
        self.increments.values().any(|name| !self.has(name.parent) || !self.has_files(name))
    }

    /// Whether the data files of an increment have the size that its name states.
    fn has_files(&self, name: &IncrementName) -> bool {
        listed_data_bytes(&self.listing, name.moment) == name.data_bytes
    }

    fn has(&self, moment: Moment) -> bool {
        moment == self.first() || self.increments.contains_key(&moment)
    }

    /// Returns the moments whose whole paths are intact.
    fn connected(&self, is_intact: impl Fn(&IncrementName) -> bool) -> BTreeSet<Moment> {
        let mut moments = BTreeSet::from([self.first()]);
        for name in self.increments.values() {
            if moments.contains(&name.parent) && is_intact(name) {
                moments.insert(name.moment);
            }
        }
        moments
    }

    /// Reads the descriptions on the path to a moment, oldest first. Only the last keeps its token, which is large.
    ///
    /// # Errors
    /// One is missing, damaged or foreign.
    pub fn path(&self, moment: Moment) -> Result<Vec<Link>, Problem> {
        let (start, names) = self.names_up_to(moment);
        let mut path: Vec<Link> = Vec::new();
        for link in in_parallel(&names, |name| self.read(*name)) {
            if let Some((_, previous)) = path.last_mut() {
                previous.token = String::new();
            }
            path.push(link?);
        }
        if start == self.first() { Ok(path) } else { Err(missing(start)) }
    }

    /// Returns the names on the path to a moment, oldest first, and the moment at which they start.
    fn names_up_to(&self, mut moment: Moment) -> (Moment, Vec<IncrementName>) {
        let mut names = Vec::new();
        while let Some(name) = self.increments.get(&moment) {
            names.push(*name);
            moment = name.parent;
        }
        names.reverse();
        (moment, names)
    }

    fn read(&self, name: IncrementName) -> Result<Link, Problem> {
        let converted = self.converted.get(&name.moment).cloned();
        Ok((name, converted.unwrap_or_else(|| self.read_file(&name.to_string(), name))?))
    }

    fn read_file(&self, file: &str, name: IncrementName) -> Result<Increment, Problem> {
        let content = read_whole_file(&self.directory, &self.listing, file).map_err(in_increments)?;
        let damaged = |reason: &str, remedy| in_increments(Problem::damaged(file, reason, remedy));

        let json = checked_json(file, &content);
        let json = json.ok_or_else(|| damaged("the file does not match its checksum", ANOTHER_COPY))?;
        let decoded = serde_json::from_str::<Increment>(json);
        let increment = decoded.map_err(|error| in_increments(Problem::unknown_format(file, error)))?;
        if increment.backup != self.backup.manifest.cut {
            return Err(damaged("the increment belongs to another backup", REMOVE));
        }
        if increment.data_bytes() == name.data_bytes { Ok(increment) } else { Err(incomplete(name.moment)) }
    }

    /// Checks that the files of the full backup and of the path to a moment exist, without reading them.
    #[must_use]
    pub fn first_problem_of_listing(&self, moment: Moment) -> Option<Problem> {
        let (start, names) = self.names_up_to(moment);
        let incomplete = names.iter().find(|name| !self.has_files(name)).map(|name| incomplete(name.moment));
        let without_start = (start != self.first()).then(|| missing(start));
        self.backup.first_problem_of_listing().or(without_start).or(incomplete)
    }

    /// Returns the keyspaces and the metadata at the end of a path. The groups are those of the full backup.
    #[must_use]
    pub fn manifest_after(&self, path: &[Link]) -> Manifest {
        let mut manifest = self.backup.manifest.clone();
        for (name, increment) in path {
            manifest.cut = name.moment.to_string();
            manifest.moment_ms = name.moment.time_ms;
            manifest.sequence = name.moment.sequence;
            manifest.older.clone_from(&increment.older);
            if let Some(metadata) = &increment.metadata {
                manifest.metadata = metadata.clone();
            }
            let Some(keyspaces) = &increment.keyspaces else { continue };

            let with_data = |new: &KeyspaceEntry| {
                let old = manifest.keyspaces.iter().find(|old| old.id == new.id && old.name == new.name);
                match old.filter(|_| !increment.copied.contains(&new.id)) {
                    Some(old) => {
                        KeyspaceEntry { settings: new.settings.clone(), receipt: new.receipt.clone(), ..old.clone() }
                    }
                    None => new.clone(),
                }
            };
            manifest.keyspaces = keyspaces.iter().map(with_data).collect();
        }
        manifest
    }

    /// Reads the data files of some increments in order, and checks their checksums.
    pub(super) fn data_files<'a>(
        &'a self,
        links: &'a [Link],
    ) -> impl Iterator<Item = (Moment, Result<ChangeFile, Problem>)> {
        let files = links.iter().flat_map(|(name, increment)| {
            (1..).zip(&increment.files).map(|(number, entry)| (name.moment, number, entry))
        });

        let mut files = files.peekable();
        let batches = std::iter::from_fn(move || {
            files.peek()?;
            let mut batch = Vec::new();
            let mut bytes = 0_u64;
            while let Some(file) = files.next_if(|_| bytes < READ_AHEAD_BYTES && batch.len() < PARALLEL_REQUESTS) {
                bytes = bytes.saturating_add(file.2.size);
                batch.push(file);
            }
            Some(Vec::from_iter(in_parallel(&batch, |&(moment, number, entry)| {
                (moment, self.read_data(file::name(moment.id, number), entry).map_err(in_increments))
            })))
        });
        batches.flatten()
    }

    /// It does not rely on the listing, which can have missed the files of the newest increment.
    fn read_data(&self, name: String, entry: &FileEntry) -> Result<ChangeFile, Problem> {
        let listed = self.listing.contains_key(&name).then(|| regular_file_size(&self.listing, &name));
        let content = read_checked(&self.directory, &name, listed.unwrap_or(Ok(entry.size))?, entry)?;
        Ok(ChangeFile { name, content })
    }

    /// Checks every byte of the increments. Returns the problems, and the moments that they do not affect.
    #[must_use]
    pub fn check(&self) -> (Vec<Problem>, BTreeSet<Moment>) {
        let names = Vec::from_iter(self.increments.values().copied());
        let mut problems = BTreeMap::new();
        for names in names.chunks(PARALLEL_REQUESTS) {
            self.check_some(names, &mut problems);
            if let Some(failure) = problems.values().find(|problem| problem.is_of_storage()) {
                return (vec![failure.clone()], BTreeSet::new());
            }
        }

        let intact = self.connected(|name| !problems.contains_key(&name.moment));
        let mut problems = Vec::from_iter(problems.into_values());
        problems.dedup();
        (problems, intact)
    }

    fn check_some(&self, names: &[IncrementName], problems: &mut BTreeMap<Moment, Problem>) {
        let mut links = Vec::new();
        for (name, link) in names.iter().zip(in_parallel(names, |name| self.read(*name))) {
            match link {
                Ok(_) if !self.has(name.parent) => drop(problems.insert(name.parent, missing(name.parent))),
                Ok(link) => links.push(link),
                // The continuous backup has replaced it since the listing.
                Err(problem) if name.is_idle && problem.reason == Damage::Missing.to_string() => {}
                Err(problem) => drop(problems.insert(name.moment, problem)),
            }
        }

        for (moment, file) in self.data_files(&links) {
            let problem = file.and_then(|file| file.blocks().try_for_each(|block| block.map(drop))).err();
            problems.extend(problem.map(|problem| (moment, problem)));
        }
    }
}

/// A data file of an increment.
pub(super) struct ChangeFile {
    name: String,
    content: bytes::Bytes,
}

impl ChangeFile {
    /// Decodes one block after the other. The caller must stop at an error.
    pub(super) fn blocks(&self) -> impl Iterator<Item = Result<Vec<StoredChange>, Problem>> {
        let mut rest = self.content.get(HEADER_BYTES..).unwrap_or_default();
        let blocks = (1..).map_while(move |number| match file::read_block(&mut rest, number) {
            Ok(Block::End(_)) => None,
            Ok(Block::Records(records)) => Some(
                records.into_iter().map(|record| StoredChange::of(record).ok_or(Damage::Content(number))).collect(),
            ),
            Err(damage) => Some(Err(damage)),
        });
        blocks.map(|block| block.map_err(|damage| in_increments(Problem::of_damage(&self.name, damage))))
    }
}

/// Reads a data file of this size, and compares it with the checksum in its entry.
fn read_checked(directory: &Directory, name: &str, size: u64, entry: &FileEntry) -> Result<bytes::Bytes, Problem> {
    let content = directory.read(name, 0..size.min(READ_AHEAD_BYTES));
    let content = content.map_err(|error| Problem::of_damage(name, error.into()))?;
    if checksum(&content) != entry.checksum {
        return Err(Problem::damaged(name, "the file does not match its checksum", ANOTHER_COPY));
    }
    Ok(content)
}

fn incomplete(moment: Moment) -> Problem {
    let files = format!("group-{}-*.data", moment.id);
    in_increments(Problem::damaged(&files, "a file is missing or truncated", ANOTHER_COPY))
}

fn missing(moment: Moment) -> Problem {
    let reason = format!("the increment of {} is missing", show_time(moment.time_ms));
    in_increments(Problem::damaged(&format!("{}-*.changes", moment.time_ms), reason, ANOTHER_COPY))
}

fn in_increments(problem: Problem) -> Problem {
    Problem { file: format!("{INCREMENTS}/{}", problem.file), ..problem }
}

//! Finds the moment that a restore asks for, and provides it as the files of one full backup.
//!
//! A keyspace can be older than its moment. It then comes from the chain that has its newest data up to that moment.
//!
//! The restore never takes older data than it was asked for, because that data goes live. Inside a gap or after damage
//! it fails, and names the moment that it can restore. The exact time of a moment asks for that moment as it is.

use super::left_out::LeftOut;
use crate::backup::chain::{Chain, Link, last_listed_ms, open_all};
use crate::backup::manifest::{Moment, OlderKeyspace};
use crate::backup::merge::{MergeError, SORT_BYTES, Selection, merge};
use crate::backup::storage::Directory;
use crate::backup::timeline::{NoMoment, Point, Timeline};
use crate::backup::times::{name_at, show_time};
use crate::backup::{Manifest, Problem, scratch};
use crate::commands::backup::verify::check_files;
use crate::commands::backup::{DAMAGED, chain_rejection, describe_older, rejection};
use crate::context::{note, show_plan};
use crate::exit::{CliError, Exit};
use crate::render::ProgressDisplay;
use bytes::Bytes;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Why a moment cannot be restored.
pub(super) struct SourceError {
    pub(super) failure: CliError,
    /// If its chain is damaged: a moment of another backup is a better choice if it follows this one.
    replaced_after: Option<Box<Moment>>,
}

impl From<CliError> for SourceError {
    fn from(failure: CliError) -> Self {
        Self { failure, replaced_after: None }
    }
}

/// The chains of a backup or of a series, and the selected moment. All functions block.
pub(super) struct Series {
    location: Directory,
    /// Oldest first.
    chains: Vec<Arc<Chain>>,
    /// The value of `--at`. `None` asks for the newest moment.
    at_ms: Option<u64>,
    selected: Point,
}

impl Series {
    /// Finds the last moment up to a time, or the newest one.
    pub(super) fn find(location: &Directory, at_ms: Option<u64>) -> Result<Self, CliError> {
        let chains = open_chains(location, at_ms)?;
        let timeline = Timeline::of(chains.iter().map(Arc::as_ref));
        let selected = at_ms.map_or(timeline.newest().ok_or(NoMoment::TooEarly), |at_ms| timeline.at(at_ms));
        let selected = selected.map_err(|why| no_moment_error(location, at_ms.unwrap_or(u64::MAX), why))?;

        let series = Self { location: location.clone(), chains, at_ms, selected };
        series.check_one_source()?;
        Ok(series)
    }

    /// Returns the series without the damaged chain, if another backup has a moment with the exact time of `--at`.
    /// Otherwise the error names a moment of another backup, if the damaged chain has no newer good one.
    pub(super) fn after_failure(&self, error: SourceError) -> Result<Self, CliError> {
        let Some(last_good) = error.replaced_after else { return Err(error.failure) };
        let chains = Vec::from_iter(self.other_chains().cloned());
        let timeline = Timeline::of(chains.iter().map(Arc::as_ref));
        let other = self.at_ms.map_or(timeline.newest(), |at_ms| timeline.before(at_ms));
        let Some(other) = other.filter(|point| point.moment > *last_good) else { return Err(error.failure) };

        let time = show_time(other.last_change.time_ms);
        if self.at_ms == Some(other.last_change.time_ms) {
            note(format!("warning: {} is damaged; another backup also has {time}", self.chain().backup.directory));
            return Ok(Self { location: self.location.clone(), chains, at_ms: self.at_ms, selected: other });
        }
        Err(error.failure.remedy(format!("another backup has a newer good moment; to restore it, pass `--at {time}`")))
    }

    /// The chains with the source of the selected one, without it.
    fn other_chains(&self) -> impl Iterator<Item = &Arc<Chain>> {
        self.chains.iter().filter(|chain| {
            !Arc::ptr_eq(chain, self.chain()) && chain.backup.manifest.has_source_of(&self.chain().backup.manifest)
        })
    }

    fn has_exact_time(&self) -> bool {
        self.at_ms == Some(self.selected.moment.time_ms)
    }

    /// The remedy if a keyspace is older than the command allows.
    fn accept_older(&self) -> String {
        format!("to restore the moment with the older data, pass `--at {}`", show_time(self.selected.moment.time_ms))
    }

    fn chain(&self) -> &Arc<Chain> {
        &self.chains[self.selected.chain]
    }

    /// The newest backup can be that of a rebuilt cluster, which is still empty.
    fn check_one_source(&self) -> Result<(), CliError> {
        let competes = |other: &Chain| {
            self.at_ms.is_none_or(|at_ms| other.first().time_ms <= at_ms && other.last_moment() >= self.selected.moment)
        };
        let source = &self.chain().backup.manifest;
        if self.chains.iter().any(|other| competes(other) && !other.backup.manifest.has_source_of(source)) {
            let what = format!("{} has backups of several clusters, or of different keyspaces", self.location);
            let failure = CliError::usage(what, "nothing was changed");
            return Err(failure.remedy("append the name of one backup; see `fulcrum backup list`"));
        }
        Ok(())
    }

    /// Reads the descriptions up to the selected moment.
    pub(super) fn open(&self) -> Result<Source, SourceError> {
        let main = Part::open(self.chain(), self.selected.moment)?;
        Ok(Source { manifest: main.chain.manifest_after(&main.path), main, others: Vec::new() })
    }

    /// Takes each of these keyspaces from the chain with its newest data, and warns of those that are still older.
    /// Fails if the command `names` a keyspace that has no data.
    pub(super) fn complete(&self, source: &mut Source, ids: &BTreeSet<u64>, names: bool) -> Result<(), CliError> {
        source.manifest.older.retain(|keyspace| ids.contains(&keyspace.id));
        for keyspace in &mut source.manifest.older {
            if let Some((moment, part)) = self.newer_data(keyspace)? {
                keyspace.moment = Some(moment);
                source.others.push((keyspace.id, part));
            }
            self.check_has_data(keyspace, names)?;
            note(format!("warning: {}", describe_older(keyspace, self.selected.moment.time_ms)));
        }
        Ok(())
    }

    /// Removes the keyspaces without data from a completed source, and also those with older data, unless `--at` has
    /// the exact time of the moment.
    pub(super) fn leave_out(&self, source: &mut Source) -> LeftOut {
        let is_left_out = |older: &mut OlderKeyspace| older.moment.is_none() || !self.has_exact_time();
        let removed = Vec::from_iter(source.manifest.older.extract_if(.., is_left_out));
        let is_kept = |id: u64| removed.iter().all(|older| older.id != id);
        source.manifest.keyspaces.retain(|entry| is_kept(entry.id));
        source.others.retain(|(id, _)| is_kept(*id));

        let (older, unsaved): (_, Vec<_>) = removed.into_iter().partition(|older| older.moment.is_some());
        LeftOut {
            unsaved: unsaved.into_iter().map(|older| older.name).collect(),
            older,
            moment_ms: self.selected.moment.time_ms,
            exact_at: show_time(self.selected.last_change.time_ms),
        }
    }

    /// Looks for newer data of a keyspace in the other chains, up to the selected moment.
    fn newer_data(&self, keyspace: &OlderKeyspace) -> Result<Option<(Moment, Part)>, CliError> {
        let candidates = self.other_chains().filter_map(|chain| {
            let moments = if self.has_exact_time() { chain.complete_moments() } else { chain.moments() };
            let last = *moments.range(..=self.selected.moment).next_back()?;
            // A moment with a damaged description may have the newest data.
            let older = chain.older_at(last).unwrap_or_default();
            let data = older.iter().find(|older| older.id == keyspace.id).map_or(Some(last), |older| older.moment)?;
            (Some(data) > keyspace.moment).then_some((data, chain, last))
        });
        let mut candidates = Vec::from_iter(candidates);
        candidates.sort_by_key(|(data, ..)| *data);

        for (data, chain, last) in candidates.into_iter().rev() {
            match Part::open_complete(chain, last) {
                Ok(part) if chain.manifest_after(&part.path).keyspaces.iter().any(|found| found.id == keyspace.id) => {
                    return Ok(Some((data, part)));
                }
                Ok(_) => {}
                Err(problem) => {
                    let directory = &chain.backup.directory;
                    let what = format!("cannot take the newest data of '{}' from {directory}", keyspace.name);
                    if !self.has_exact_time() {
                        return Err(CliError { what, ..rejection(directory, &[problem]) }.remedy(self.accept_older()));
                    }
                    note(format!("warning: {what}: {}: {}", problem.file, problem.reason));
                }
            }
        }
        Ok(None)
    }

    /// Fails if an older keyspace has no data for `--at`, or none at all although the command names it.
    fn check_has_data(&self, keyspace: &OlderKeyspace, is_named: bool) -> Result<(), CliError> {
        let name = &keyspace.name;
        match (keyspace.moment, self.at_ms) {
            (None, _) if is_named => {
                let why = "no backup up to the moment has its data; nothing was changed";
                Err(CliError::new(Exit::Failed, "NO_MOMENT", format!("keyspace '{name}' is not saved"), why))
            }
            (Some(data), Some(at_ms)) if !self.has_exact_time() => {
                let what = format!("keyspace '{name}' has no moment for {}", show_time(at_ms));
                let why = format!("its data is from {}; nothing was changed", show_time(data.time_ms));
                Err(CliError::new(Exit::Failed, "NO_MOMENT", what, why).remedy(self.accept_older()))
            }
            _ => Ok(()),
        }
    }

    /// Prints the moment.
    pub(super) fn show(&self) {
        let chain = self.chain();
        let moment = self.selected.moment;
        let mut plan = format!("restore the moment {} of {}", show_time(moment.time_ms), chain.backup.directory);
        let known_ms = chain.unchanged_until_ms(moment);
        if known_ms > moment.time_ms {
            plan += &format!("; nothing changed until {}", show_time(known_ms));
        }
        show_plan(plan);
    }

    /// The selected moment, and the earliest one with the same state. A continuous backup never replaces the latter.
    pub(super) fn selected(&self) -> Point {
        self.selected
    }
}

/// The descriptions that a restore needs.
pub(super) struct Source {
    /// The keyspaces at the moment. Their numbers of keys are those of the full backup.
    pub(super) manifest: Manifest,
    main: Part,
    /// The ids of the keyspaces that come from other chains.
    others: Vec<(u64, Part)>,
}

impl Source {
    pub(super) fn chain(&self) -> &Chain {
        &self.main.chain
    }

    /// Whether the files of the full backup are the data of the moment.
    pub(super) fn is_full_backup(&self) -> bool {
        self.main.path.is_empty() && self.others.is_empty()
    }

    /// Checks every byte, and merges the keys with these prefixes of these keyspaces into a temporary directory.
    pub(super) fn merge(
        mut self,
        mut keyspaces: BTreeSet<u64>,
        prefixes: &[Bytes],
    ) -> Result<(Directory, Manifest), SourceError> {
        let target = scratch::create().map_err(|error| merge_error(error.into()))?;
        keyspaces.retain(|id| self.others.iter().all(|(other, _)| other != id));
        self.main.merge(&Selection { keyspaces, prefixes }, &target, &mut self.manifest)?;

        for (id, part) in &self.others {
            let merged = part.merge(&Selection { keyspaces: [*id].into(), prefixes }, &target, &mut self.manifest);
            merged.map_err(|error| error.failure)?;
        }
        Ok((target, self.manifest))
    }
}

/// A moment of one chain.
struct Part {
    chain: Arc<Chain>,
    moment: Moment,
    path: Vec<Link>,
}

impl Part {
    fn open(chain: &Arc<Chain>, moment: Moment) -> Result<Self, SourceError> {
        let path = chain.path(chain.last_change(moment)).map_err(|problem| damaged(chain, moment, problem))?;
        Ok(Self { chain: chain.clone(), moment, path })
    }

    /// Fails if a file of the moment is missing, or a description is damaged.
    fn open_complete(chain: &Arc<Chain>, moment: Moment) -> Result<Self, Problem> {
        if let Some(problem) = chain.first_problem_of_listing(moment) {
            return Err(problem);
        }
        Ok(Self { chain: chain.clone(), moment, path: chain.path(chain.last_change(moment))? })
    }

    /// Writes the selected keys to `target`, and enters their files in `manifest`.
    fn merge(&self, wanted: &Selection<'_>, target: &Directory, manifest: &mut Manifest) -> Result<(), SourceError> {
        check_files(&self.chain.backup).map_err(|failure| SourceError {
            replaced_after: (failure.code == DAMAGED).then(|| self.chain.first().into()),
            failure,
        })?;

        let progress = ProgressDisplay::start("merge increments", None);
        let merged = merge(&self.chain, &self.path, wanted, target, SORT_BYTES, |records| progress.add(records));
        progress.finish();
        let merged = merged.map_err(|error| match error {
            MergeError::Increment(problem) => damaged(&self.chain, self.moment, problem),
            error => merge_error(error).into(),
        })?;

        for keyspace in &mut manifest.keyspaces {
            if let Some(merged) = merged.iter().find(|merged| merged.id == keyspace.id) {
                keyspace.keys = merged.keys;
                keyspace.bytes = merged.bytes;
                keyspace.groups.clone_from(&merged.groups);
            }
        }
        Ok(())
    }
}

/// Opens the chains. Fails if the backup with the last name up to `at_ms` cannot be opened, since it has no sequence.
/// Without `at_ms`, it also fails if another such backup has the newest increment.
fn open_chains(location: &Directory, at_ms: Option<u64>) -> Result<Vec<Arc<Chain>>, CliError> {
    let last_name = at_ms.map(|at_ms| location.child(&name_at(at_ms)).to_string());
    let mut chains = Vec::new();
    let mut failure = None;
    let mut earlier = None;
    let mut unopened = Vec::new();

    for (directory, chain) in open_all(location).map_err(|problem| rejection(location, &[problem]))? {
        let is_later = last_name.as_ref().is_some_and(|last| directory.to_string() > *last);
        match chain {
            Ok(chain) if is_later => chains.push(Arc::new(chain)),
            Ok(chain) => {
                let time = show_time(chain.last_moment().time_ms);
                earlier = Some(format!("the backup before it is {directory}, and reaches {time}: restore from there"));
                failure = None;
                chains.push(Arc::new(chain));
            }
            Err(_) if is_later => {}
            Err(problem) => {
                failure = Some(rejection(&directory, std::slice::from_ref(&problem)));
                unopened.push((directory, problem));
            }
        }
    }

    if let Some(failure) = failure {
        return Err(CliError { remedy: earlier.or(failure.remedy), ..failure });
    }
    if let (None, Some(newest)) = (at_ms, chains.iter().map(|chain| chain.last_moment()).max()) {
        // Only the times compare, because the later backups may have begun without its sequence.
        let later = unopened.into_iter().find(|(directory, _)| last_listed_ms(directory) > Some(newest.time_ms));
        if let Some((directory, problem)) = later {
            let time = show_time(newest.time_ms);
            let remedy = format!("it has the newest changes; to restore the last good moment, pass `--at {time}`");
            return Err(rejection(&directory, &[problem]).remedy(remedy));
        }
    }
    chains.sort_by_key(|chain| chain.first());
    Ok(chains)
}

fn no_moment_error(location: &Directory, at_ms: u64, cause: NoMoment) -> CliError {
    let time = |moment: Moment| show_time(moment.time_ms);
    let (why, remedy) = match cause {
        NoMoment::TooEarly => ("its backups are later".to_owned(), "see `fulcrum backup list`".to_owned()),
        NoMoment::TooLate(newest) => (
            format!("that time is after its newest moment, {}", time(newest)),
            "check the offset of the time, wait for the next moment, or ask for the newest one with `--at newest`"
                .to_owned(),
        ),
        NoMoment::InGap(before) => (
            format!("that time is inside a gap, and no backup has the changes between {} and it", time(before)),
            format!("to restore the last moment before the gap, pass `--at {}`", time(before)),
        ),
        NoMoment::Ambiguous(first, second) => (
            format!(
                "a clock was wrong, so that time follows both {} and the later moment {}",
                time(first),
                time(second)
            ),
            "give --at the exact time of one of these moments".to_owned(),
        ),
    };
    let what = format!("{location} has no moment for {}", show_time(at_ms));
    CliError::new(Exit::Failed, "NO_MOMENT", what, format!("{why}; nothing was changed")).remedy(remedy)
}

fn merge_error(error: MergeError) -> CliError {
    CliError::file("cannot merge the increments, and nothing was written", error)
}

fn damaged(chain: &Chain, wanted: Moment, problem: Problem) -> SourceError {
    let (_, intact) = chain.check();
    let last_good = intact.range(..wanted).next_back();
    let failure = chain_rejection(&chain.backup.directory, &[problem], last_good);
    if failure.code != DAMAGED {
        return failure.into();
    }
    SourceError { replaced_after: last_good.copied().map(Box::new), failure }
}

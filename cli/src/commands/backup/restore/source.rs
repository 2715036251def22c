//! Finds the moment that a restore asks for, and provides it as the files of one full backup.

use crate::backup::chain::{Chain, Link, open_all};
use crate::backup::increment::Moment;
use crate::backup::merge::{MergeError, SORT_BYTES, merge};
use crate::backup::series::{name_at, show_time};
use crate::backup::storage::Directory;
use crate::backup::{Manifest, Problem};
use crate::commands::backup::{chain_rejection, rejection};
use crate::context::{note, show_plan};
use crate::exit::{CliError, Exit};
use crate::render::{ProgressDisplay, span};
use std::collections::BTreeSet;
use std::time::Duration;

/// A moment of a chain. All functions block.
pub(super) struct Source {
    pub(super) chain: Chain,
    pub(super) moment: Moment,
    path: Vec<Link>,
}

impl Source {
    /// Finds the last moment up to a time, in a backup or in a series.
    pub(super) fn find(location: &Directory, at_ms: Option<u64>) -> Result<Self, CliError> {
        let until_ms = at_ms.unwrap_or(u64::MAX);
        let mut candidates = candidates(location, at_ms)?;
        // Of two chains with the same state, the later one has the newer leaderless keyspaces.
        candidates.sort_by_cached_key(|(moment, chain)| {
            (chain.unchanged_until_ms(*moment).min(until_ms), chain.backup.manifest.moment_ms)
        });

        let Some((moment, chain)) = candidates.pop() else {
            let what = format!("{location} has no moment up to {}", show_time(until_ms));
            let failure = CliError::new(Exit::Failed, "NO_MOMENT", what, "its backups are later; nothing was changed");
            return Err(failure.remedy("see `fulcrum backup list`"));
        };

        // The newest backup can be that of a rebuilt cluster, which is still empty.
        let competes = |other: &Chain| at_ms.is_none() || other.last_moment(u64::MAX) >= Some(moment);
        let mut others = candidates.iter().map(|(_, other)| other).filter(|other| competes(other));
        if others.any(|other| !other.backup.manifest.has_source_of(&chain.backup.manifest)) {
            let what = format!("{location} has backups of several clusters, or of different keyspaces");
            let failure = CliError::usage(what, "nothing was changed");
            return Err(failure.remedy("append the name of one backup; see `fulcrum backup list`"));
        }

        let path = chain.path(chain.last_change(moment)).map_err(|problem| damaged(&chain, moment, problem))?;
        Ok(Self { chain, moment, path })
    }

    /// Prints the moment, and how far it is from the requested time.
    pub(super) fn show(&self, at_ms: Option<u64>) {
        let mut plan =
            format!("restore the moment {} of {}", show_time(self.moment.time_ms), self.chain.backup.directory);
        let known_ms = self.chain.unchanged_until_ms(self.moment);
        if known_ms > self.moment.time_ms {
            plan += &format!("; nothing changed until {}", show_time(known_ms));
        }
        show_plan(plan);

        let gap_ms = at_ms.unwrap_or(0).saturating_sub(known_ms);
        if gap_ms > self.chain.step_max_ms() {
            note(format!("warning: no backup has the last {} before --at", span(Duration::from_millis(gap_ms))));
        }
    }

    pub(super) fn has_increments(&self) -> bool {
        !self.path.is_empty()
    }

    /// The keyspaces at the moment. Their numbers of keys are those of the full backup.
    pub(super) fn manifest(&self) -> Manifest {
        self.chain.manifest_after(&self.path)
    }

    /// Checks the increments, and merges them into these keyspaces.
    pub(super) fn merge(&self, keyspaces: &BTreeSet<u64>) -> Result<(Directory, Manifest), CliError> {
        let progress = ProgressDisplay::start("merge increments", None);
        let merged = merge(&self.chain, &self.path, keyspaces, SORT_BYTES, |records| progress.add(records));
        progress.finish();

        merged.map_err(|error| match error {
            MergeError::Increment(problem) => damaged(&self.chain, self.moment, problem),
            error => CliError::file("cannot merge the increments, and nothing was written", error),
        })
    }
}

/// Returns the last moment of each chain. Fails if the newest backup up to that time cannot be opened.
fn candidates(location: &Directory, at_ms: Option<u64>) -> Result<Vec<(Moment, Chain)>, CliError> {
    let last_name = at_ms.map(|at_ms| location.child(&name_at(at_ms)).to_string());
    let mut candidates = Vec::new();
    let mut failure = None;

    for (directory, chain) in open_all(location).map_err(|problem| rejection(location, &[problem]))? {
        match chain {
            Ok(chain) => {
                let Some(moment) = chain.last_moment(at_ms.unwrap_or(u64::MAX)) else { continue };
                candidates.push((moment, chain));
                failure = None;
            }
            Err(_) if last_name.as_ref().is_some_and(|last| directory.to_string() > *last) => {}
            Err(problem) => failure = Some(rejection(&directory, &[problem])),
        }
    }

    match (failure, candidates.last()) {
        (None, _) => Ok(candidates),
        (Some(failure), None) => Err(failure),
        (Some(failure), Some((moment, chain))) => {
            let time = show_time(moment.time_ms);
            Err(failure.remedy(format!("the backup before it is {}, and reaches {time}", chain.backup.directory)))
        }
    }
}

fn damaged(chain: &Chain, wanted: Moment, problem: Problem) -> CliError {
    let (_, intact) = chain.check();
    chain_rejection(&chain.backup.directory, &[problem], intact.range(..wanted).next_back())
}

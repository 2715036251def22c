//! The check that a continuous backup makes of its own chain, a little after each moment.
//!
//! A *round* reads every file on the path to the newest moment once. Its order is random, so that a continuous backup
//! which restarts often still reaches all files. A listing finds missing and truncated files earlier.

use super::{Chain, read_checked};
use crate::backup::check::{Problem, ProblemKind};
use crate::backup::increment::IncrementName;
use crate::backup::manifest::{FileEntry, Moment};
use crate::backup::storage::{Directory, in_parallel};
use fulcrum_os::entropy::random_u64;
use fulcrum_types::Mono;
use std::time::Duration;

/// Longest time between two listings. Each round also begins with one.
const LIST_EVERY: Duration = Duration::from_secs(60);
/// A round takes at most this many steps, unless a step would exceed `STEP_BYTES_MAX`.
const STEPS_PER_ROUND: u64 = 4_096;
/// Limits of the bytes that a step reads, on average.
const STEP_BYTES_MIN: u64 = 1024 * 1024;
const STEP_BYTES_MAX: u64 = 16 * 1024 * 1024;
/// A smaller file counts with this size, which limits the number of requests.
const REQUEST_BYTES: u64 = 64 * 1024;
/// A file counts as damaged after this many steps in a row that cannot read it.
const FAILURES_MAX: u32 = 3;

/// A file that the round has yet to read.
enum PendingFile {
    Description(IncrementName),
    Data(Directory, FileEntry),
}

/// The progress of the check.
#[derive(Default)]
pub struct RollingCheck {
    /// The last listing, and its time.
    listed: Option<(Chain, Mono)>,
    pending: Vec<PendingFile>,
    /// The bytes by which earlier steps have exceeded their limit.
    debt: u64,
    failures: u32,
}

impl RollingCheck {
    /// Checks the next files on the path to `last`. Returns the newest listed moment, which another writer may own.
    ///
    /// # Errors
    /// The chain is damaged. After [`ProblemKind::Unreadable`], the next step tries again.
    pub fn step(&mut self, directory: &Directory, last: Moment, now: Mono) -> Result<Moment, Problem> {
        let checked = self.check_next(directory, last, now);
        self.failures = if checked.is_ok() { 0 } else { self.failures + 1 };
        match checked {
            Err(problem) if self.failures >= FAILURES_MAX => Err(Problem { kind: ProblemKind::Damaged, ..problem }),
            checked => checked,
        }
    }

    fn check_next(&mut self, directory: &Directory, last: Moment, now: Mono) -> Result<Moment, Problem> {
        let is_recent = |(_, listed_at): &(Chain, Mono)| now.since(*listed_at) < LIST_EVERY && !self.pending.is_empty();
        let (chain, _) = match self.listed.take().filter(is_recent) {
            Some(listed) => self.listed.insert(listed),
            None => self.listed.insert((open_complete(directory, last)?, now)),
        };
        if self.pending.is_empty() {
            self.pending = files_of_round(chain, last);
        }

        let size = chain.backup.manifest.size().saturating_add(chain.increment_bytes());
        let limit = (size / STEPS_PER_ROUND).clamp(STEP_BYTES_MIN, STEP_BYTES_MAX);
        while self.debt < limit && !self.pending.is_empty() {
            let mut start = self.pending.len();
            let mut debt = self.debt;
            while debt < limit && start > 0 {
                start -= 1;
                debt = debt.saturating_add(self.pending[start].cost());
            }

            // The files stay pending after an error.
            let named: Result<Vec<_>, _> = in_parallel(&self.pending[start..], |file| file.check(chain)).collect();
            self.pending.splice(start.., named?.into_iter().flatten());
            self.debt = debt;
        }
        self.debt = self.debt.saturating_sub(limit);
        Ok(chain.last_moment())
    }
}

fn open_complete(directory: &Directory, last: Moment) -> Result<Chain, Problem> {
    let chain = Chain::open(directory)?;
    chain.first_problem_of_listing(last).map_or(Ok(chain), Err)
}

fn files_of_round(chain: &Chain, last: Moment) -> Vec<PendingFile> {
    let full =
        chain.backup.manifest.files().map(|file| PendingFile::Data(chain.backup.directory.clone(), file.clone()));
    let (_, names) = chain.names_up_to(last);
    let mut files = Vec::from_iter(full.chain(names.into_iter().map(PendingFile::Description)));
    fastrand::Rng::with_seed(random_u64()).shuffle(&mut files);
    files
}

impl PendingFile {
    fn cost(&self) -> u64 {
        match self {
            Self::Description(_) => REQUEST_BYTES,
            Self::Data(_, file) => file.size.max(REQUEST_BYTES),
        }
    }

    /// Compares the file with its checksum. Returns the files that it names.
    fn check(&self, chain: &Chain) -> Result<Vec<Self>, Problem> {
        match self {
            Self::Description(name) => {
                let (_, increment) = chain.read(*name)?;
                Ok(increment.files.into_iter().map(|file| Self::Data(chain.directory.clone(), file)).collect())
            }
            Self::Data(directory, file) => read_checked(directory, &file.name, file.size, file).map(|_| Vec::new()),
        }
    }
}

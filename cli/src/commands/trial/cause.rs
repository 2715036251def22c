//! Finds the kind of event and the keyspace that make the command fail, by runs with fewer events.

use super::events::{last, last_events};
use super::runner::{Run, Runner};
use crate::exit::CliError;
use fulcrum_lab::trial::{Event, EventKind, Keyspaces};
use serde::Serialize;
use std::collections::BTreeSet;
use std::fmt;

/// Why the command has failed.
#[derive(Serialize)]
pub(super) struct Cause {
    verdict: Verdict,
    kind: Option<EventKind>,
    keyspace: Option<String>,
    /// The last events that can have caused the failure, oldest first.
    events: Vec<Event>,
}

#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "snake_case")]
enum Verdict {
    /// The command also fails without events.
    FailsWhenCalm,
    /// The first run had no event, and the calm one has passed.
    Flaky,
    /// One kind of event is enough.
    Found,
    /// No single kind has repeated the failure.
    NotRepeated,
    OutOfRuns,
}

impl Cause {
    fn new(verdict: Verdict, kind: Option<EventKind>, events: &[Event]) -> Self {
        let names = BTreeSet::from_iter(events.iter().map(|event| &event.keyspace));
        let keyspace = if kind.is_some() && names.len() == 1 { names.first().copied().cloned() } else { None };
        Self { verdict, kind, keyspace, events: last(events).to_vec() }
    }
}

/// Repeats the command on a calm cluster, then with one kind of event at a time, and then in one keyspace at a time.
pub(super) async fn find(runner: &mut Runner<'_>, first: &Run) -> Result<Cause, CliError> {
    let undecided = |verdict| Cause::new(verdict, None, &first.report.events);
    let Some(calm) = runner.calm().await? else { return Ok(undecided(Verdict::OutOfRuns)) };
    if !calm.has_passed() {
        return Ok(Cause::new(Verdict::FailsWhenCalm, None, &[]));
    }
    if first.report.counts.is_empty() {
        return Ok(undecided(Verdict::Flaky));
    }

    // The kinds of `--with` come first, because they are the likeliest causes.
    let mut kinds = Vec::from_iter(first.report.counts.keys().copied());
    kinds.sort_by_key(|kind| EventKind::DEFAULT.contains(kind));
    for kind in kinds {
        let run = runner.again(&format!("with only {kind}"), |options| options.kinds = [kind].into()).await?;
        let Some(run) = run else { return Ok(undecided(Verdict::OutOfRuns)) };
        if is_failed_by_events(&run) {
            return narrow(runner, kind, &run, &calm).await;
        }
    }
    Ok(undecided(Verdict::NotRepeated))
}

fn is_failed_by_events(run: &Run) -> bool {
    !run.has_passed() && !run.report.events.is_empty()
}

/// Finds the keyspace in which `kind` causes the failure.
async fn narrow(runner: &mut Runner<'_>, kind: EventKind, failed: &Run, calm: &Run) -> Result<Cause, CliError> {
    let found = |run: &Run| Cause::new(Verdict::Found, Some(kind), &run.report.events);
    let suspects =
        BTreeSet::from_iter(failed.report.events.iter().map(|event| selection(&event.keyspace, failed, calm)));
    if suspects.len() == 1 {
        return Ok(found(failed));
    }
    for keyspaces in suspects {
        let how = format!("with only {kind} in {}", label(&keyspaces));
        let only_there = |options: &mut fulcrum_lab::trial::TrialOptions| {
            options.kinds = [kind].into();
            options.keyspaces = keyspaces;
        };
        if let Some(run) = runner.again(&how, only_there).await?.filter(is_failed_by_events) {
            return Ok(found(&run));
        }
    }
    Ok(found(failed))
}

/// Selects a keyspace of `run` in later runs. If `other` lacks its name, selects all keyspaces with changing names.
pub(super) fn selection(name: &str, run: &Run, other: &Run) -> Keyspaces {
    let is_lasting = |name: &str| other.report.keyspaces.contains_key(name);
    if is_lasting(name) {
        return Keyspaces::Named(name.to_owned());
    }
    Keyspaces::Except(run.report.keyspaces.keys().filter(|name| is_lasting(name)).cloned().collect())
}

pub(super) fn label(keyspaces: &Keyspaces) -> &str {
    match keyspaces {
        Keyspaces::Named(name) => name,
        Keyspaces::Except(_) => "(changing names)",
    }
}

/// What a program can do about a kind of event.
fn remedy(kind: EventKind) -> &'static str {
    match kind {
        EventKind::StaleReads => {
            "Read at a stronger level, or put the read and its write into a transaction or `update`."
        }
        EventKind::ConcurrentWrites => "Merge all siblings of a key, or use a mode with an order of writes.",
        EventKind::RepeatedTransactions => {
            "A transaction's function can run again. Move its side effects behind the commit."
        }
        EventKind::LostResponses => "Repeat such a write with the same idempotency key, as the packages do.",
        EventKind::BrokenWatches => "Resume a watch from its token, as the packages do.",
        EventKind::UnknownOutcomes => "Look up the outcome before a retry, or make the write safe to repeat.",
        EventKind::LostLocks => "Fence each write under a lock, and handle the loss of the lock.",
        EventKind::LostWrites => "Use the mode `sync`, or handle lost writes and `HISTORY_LOST`.",
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let headline = match (self.verdict, self.kind, &self.keyspace) {
            (_, Some(kind), Some(name)) => &format!("Cause: {kind} in keyspace `{name}`."),
            (_, Some(kind), None) => &format!("Cause: {kind}, in one or more keyspaces."),
            (Verdict::FailsWhenCalm, ..) => {
                "The command also fails on a calm cluster, so `fulcrum try` did not cause the failure.\n\
                 All tests of a run share one cluster, which starts empty. --apply FILE creates keyspaces first.\n\
                 -v shows the output of each run."
            }
            (Verdict::Flaky, ..) => {
                "The failed run had no event, so `fulcrum try` did not cause it. The command is flaky."
            }
            (Verdict::OutOfRuns, ..) => "The cause is unknown, because no run was left. Raise --runs.",
            _ => "No single kind of event repeats the failure. It needs several kinds, or the command is flaky.",
        };
        writeln!(f, "\n{headline}")?;
        if !self.events.is_empty() {
            writeln!(f, "{}", last_events(&self.events))?;
        }
        self.kind.map_or(Ok(()), |kind| writeln!(f, "{}", remedy(kind)))
    }
}

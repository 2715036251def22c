//! Tells what a run has not tested.

use super::runner::Run;
use crate::args::TryArgs;
use crate::exit::{CliError, Exit};
use fulcrum_lab::trial::{Gap, TrialReport};
use serde::Serialize;
use std::collections::BTreeMap;
use std::fmt;

/// A gap, with the keyspaces in which the program has met it.
#[derive(Serialize)]
pub(super) struct Untested<'a> {
    #[serde(flatten)]
    gap: Gap,
    keyspaces: Vec<&'a str>,
}

impl fmt::Display for Untested<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Not tested: {} for {}, in keyspace `{}`", self.gap.kind, self.gap.calls, self.keyspaces[0])?;
        match self.keyspaces.len() - 1 {
            0 => write!(f, "."),
            others => write!(f, " and {others} more."),
        }
    }
}

pub(super) fn untested(report: &TrialReport) -> Vec<Untested<'_>> {
    let mut gaps: BTreeMap<Gap, Vec<&str>> = BTreeMap::new();
    for (name, usage) in &report.keyspaces {
        for gap in &usage.gaps {
            gaps.entry(*gap).or_default().push(name);
        }
    }
    gaps.into_iter().map(|(gap, keyspaces)| Untested { gap, keyspaces }).collect()
}

/// Fails if the result of the first run says nothing about the events that the user has asked for.
pub(super) fn check(args: &TryArgs, first: &Run) -> Result<(), CliError> {
    let Run { code, report, .. } = first;
    if !report.is_reached {
        let exit = if first.has_passed() { Exit::Failed } else { Exit::Command(*code) };
        let why = format!("the command ended with code {code}, and made no call that can get an event");
        let remedy = "let the program read and write at the address in FULCRUM_ROUTER, and turn off caches of test \
                      results; exempt calls and those that manage keyspaces do not count";
        return Err(CliError::new(exit, "NO_CALLS", "nothing was tested", why).remedy(remedy));
    }
    if !first.has_passed() {
        return Ok(());
    }

    if let Some(kind) = args.with.iter().find(|kind| !report.counts.contains_key(kind)) {
        let why = "the command ended with code 0, but none of its calls got this event";
        let remedy = format!("add a test that can get it, or omit {kind} from --with");
        return Err(CliError::new(Exit::Failed, "NO_EVENTS", format!("{kind} was not tested"), why).remedy(remedy));
    }
    // A lowered level can still make a read stale, and the search tells for each keyspace whether it has.
    if report.counts.is_empty() && !args.weaken {
        let why = "the command ended with code 0, but none of its calls got an event";
        let remedy = "add a test that writes outside its exempt set-up, or add events with --with";
        return Err(CliError::new(Exit::Failed, "NO_EVENTS", "nothing was tested", why).remedy(remedy));
    }
    Ok(())
}

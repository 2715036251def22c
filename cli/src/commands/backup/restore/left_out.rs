//! The keyspaces that a restore leaves out, because the backups lack their data for its moment. The restore writes the
//! others, and then fails.

use crate::args::BackupRestoreArgs;
use crate::backup::manifest::OlderKeyspace;
use crate::commands::backup::describe_older;
use crate::exit::{CliError, Exit};

pub(super) struct LeftOut {
    /// The names of those that no backup has saved.
    pub(super) unsaved: Vec<String>,
    /// Those whose data is older than the moment. Only its exact time accepts such data.
    pub(super) older: Vec<OlderKeyspace>,
    pub(super) moment_ms: u64,
    /// That exact time.
    pub(super) exact_at: String,
}

impl LeftOut {
    /// Returns the arguments for the other keyspaces. The tokens wait for the older ones, because they come last.
    pub(super) fn narrow(&self, args: &BackupRestoreArgs) -> BackupRestoreArgs {
        let is_kept = |name: &String| self.older.iter().all(|older| older.name != *name);
        let mut args = args.clone();
        args.keyspace.retain(is_kept);
        args.renamed.retain(|(old, _)| is_kept(old));
        args.metadata &= self.older.is_empty();
        args
    }

    /// The error if only older keyspaces are selected.
    pub(super) fn refusal(&self) -> CliError {
        let failure = CliError::new(Exit::Failed, "OLDER_DATA", "nothing was restored", self.reasons());
        failure.remedy(format!("to accept the older data, pass `--at {}`", self.exact_at))
    }

    /// The error after the restore of the other keyspaces. `args` are those of the command line.
    pub(super) fn failure(&self, args: &BackupRestoreArgs) -> Option<CliError> {
        let what = "the restore has only the other keyspaces";
        if self.older.is_empty() {
            let failure = CliError::new(Exit::Failed, "NOT_SAVED", what, self.reasons());
            let failure = failure.remedy("create them, or restore them from another backup");
            return (!self.unsaved.is_empty()).then_some(failure);
        }

        let mut options = format!("--at {}", self.exact_at);
        for OlderKeyspace { name, .. } in &self.older {
            options += &match args.renamed.iter().find(|(old, _)| old == name) {
                Some((_, new)) => format!(" --as {name}={new}"),
                None => format!(" --keyspace {name}"),
            };
        }
        let tokens = if args.metadata { ", and no tokens" } else { "" };
        let failure = CliError::new(Exit::Failed, "OLDER_DATA", format!("{what}{tokens}"), self.reasons());
        Some(failure.remedy(format!("to accept the older data, name no other keyspace, and pass `{options}`")))
    }

    fn reasons(&self) -> String {
        let mut reasons = Vec::from_iter(self.older.iter().map(|older| describe_older(older, self.moment_ms)));
        if !self.unsaved.is_empty() {
            reasons.push(format!("the backups have no data of these keyspaces: {}", self.unsaved.join(", ")));
        }
        reasons.join("; ")
    }
}

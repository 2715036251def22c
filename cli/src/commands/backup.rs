//! `fulcrum backup`: creates, lists, verifies and restores backups.
//!
//! `create` makes a consistent cut through all shard groups and reads it. The module `crate::backup` defines the files
//! in the directory. `docs/guides/backup.md` describes the guarantees of a backup.

mod compare;
mod conclude;
mod create;
mod list;
mod plan;
mod progress;
mod restore;
mod verify;
mod versions;

use crate::args::BackupCommand;
use crate::backup::check::ProblemKind;
use crate::backup::manifest::{KeyspaceEntry, Moment, OlderKeyspace};
use crate::backup::storage::Directory;
use crate::backup::times::show_time;
use crate::backup::{Manifest, Problem};
use crate::context::{CommandResult, Context, note};
use crate::exit::{CliError, Exit};
use crate::outage::{OUTAGE, RETRY_PAUSE, RetryTimer, is_temporary};
use crate::render::{shell_quote, span};
use fulcrum_api::platform::run_blocking;
use fulcrum_client::{Error, Keyspace, Range, Row};
use futures::{Stream, StreamExt, TryStreamExt, stream};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

/// Maximum number of defects or differences that are listed individually. The others are only counted.
const LISTED_MAX: usize = 20;
/// The error code for a backup that cannot be restored.
const DAMAGED: &str = "DAMAGED";

/// Runs a `fulcrum backup` subcommand.
pub(crate) async fn run(context: &Context, command: &BackupCommand) -> CommandResult {
    match command {
        BackupCommand::Create(args) => create::run(context, args).await,
        BackupCommand::List(args) => list::run(context, args).await,
        BackupCommand::Verify(args) => verify::run(context, args).await,
        BackupCommand::Restore(args) => restore::run(context, args).await,
    }
}

/// Returns the deadline for one page or batch.
fn page_deadline(context: &Context) -> Duration {
    context.global.deadline.max(OUTAGE)
}

fn open(location: &Path) -> Result<Directory, CliError> {
    crate::backup::open(location).map_err(|why| CliError::usage(format!("cannot use {}", location.display()), why))
}

/// Runs operations on the storage in another thread, so that the command still handles signals.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    run_blocking(work).await.expect("an operation on the storage does not panic")
}

/// Reads all rows of a keyspace, page by page, in the order of a backup: by key, then by value and expiry time. In a
/// leaderless keyspace, the level must be `session`, which reads each key from the read quorum. It retries a page for
/// `retry_for`.
fn sorted_pages(keyspace: &Keyspace, retry_for: Duration) -> impl Stream<Item = Result<Vec<Row>, Error>> + use<> {
    let scan = keyspace.scan(Range::all()).allow_torn();
    let pages = scan.clone().pages().boxed();

    // `scan` always starts after the last page that was returned, so that it can replace `pages` after an error.
    stream::try_unfold((scan, pages), move |(scan, mut pages)| async move {
        let timer = RetryTimer::start(retry_for);
        let page = loop {
            match pages.try_next().await {
                Err(error) if is_temporary(&error) && timer.has_time_left() => {
                    tokio::time::sleep(RETRY_PAUSE).await;
                    pages = scan.clone().pages().boxed();
                }
                page => break page?,
            }
        };

        let Some(mut page) = page else { return Ok(None) };
        page.rows.sort_by(|left, right| sort_key(left).cmp(&sort_key(right)));
        if page.resume.is_none() {
            // An error after the last page would start the scan again.
            pages = stream::empty().boxed();
        }
        let rest = scan.after(page.resume.unwrap_or_default());
        Ok(Some((page.rows, (rest, pages))))
    })
}

/// The place of a record in the order of a backup.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SortKey<'a> {
    key: &'a [u8],
    value: &'a [u8],
    expires_at_ms: u64,
}

fn sort_key(row: &Row) -> SortKey<'_> {
    SortKey { key: &row.key, value: &row.value.value, expires_at_ms: row.value.expires_at_ms }
}

/// Builds the error for a backup that has failed its check.
fn rejection(directory: &Directory, problems: &[Problem]) -> CliError {
    if let [only] = problems
        && only.is_of_storage()
    {
        return CliError::file(format!("cannot read the backup {directory}"), &only.reason).remedy(only.remedy);
    }
    if let Some(first) = problems.iter().find(|problem| problem.kind == ProblemKind::UnknownFormat) {
        let what = format!("{directory} has a format that this release cannot read");
        let why = format!("{}: {}", first.file, first.reason);
        return CliError::new(Exit::Failed, "UNKNOWN_FORMAT", what, why).remedy(first.remedy);
    }

    let describe =
        |Problem { file, reason, remedy, .. }: &Problem| [format!("{file}: {reason}"), format!("  try: {remedy}")];
    let mut lines = Vec::from_iter(problems.iter().take(LISTED_MAX).flat_map(describe));
    if problems.len() > LISTED_MAX {
        lines.push(format!("and {} more", problems.len() - LISTED_MAX));
    }
    CliError::new(Exit::Failed, DAMAGED, format!("{directory} is damaged or not a backup"), "").listing(lines)
}

/// Like [`rejection`], for a chain whose full backup is intact.
fn chain_rejection(directory: &Directory, problems: &[Problem], last_good: Option<&Moment>) -> CliError {
    let failure = rejection(directory, problems);
    if failure.code != DAMAGED {
        return failure;
    }
    let Some(time) = last_good.map(|moment| show_time(moment.time_ms)) else { return failure };

    let what = format!("{directory} has damaged increments; the last good moment is {time}");
    let location = shell_quote(directory.location());
    CliError { what, ..failure }.remedy(format!("`fulcrum backup restore {location} --at {time}` restores it"))
}

/// Says once what a recovery to a time cannot promise for these keyspaces.
fn warn_of_modes<'a>(keyspaces: impl IntoIterator<Item = &'a KeyspaceEntry>) {
    for caveat in BTreeSet::from_iter(keyspaces.into_iter().filter_map(KeyspaceEntry::caveat)) {
        note(format!("warning: {caveat}"));
    }
}

/// Says how much older than the moment at `moment_ms` the data of a keyspace is.
fn describe_older(keyspace: &OlderKeyspace, moment_ms: u64) -> String {
    let name = &keyspace.name;
    let Some(Moment { time_ms, .. }) = keyspace.moment else {
        return format!("keyspace '{name}' is not saved, because it was unavailable or too new");
    };
    let age = span(Duration::from_millis(moment_ms.saturating_sub(time_ms)));
    format!("keyspace '{name}' is {age} older: its data is from {}", show_time(time_ms))
}

/// Describes a backup as JSON. `took` is the duration of the command.
fn summary(directory: &Directory, manifest: &Manifest, took: Duration) -> Value {
    let keyspaces = manifest.keyspaces.iter().map(|keyspace| {
        json!({
            "name": keyspace.name, "keys": keyspace.keys, "bytes": keyspace.bytes,
            "groups": keyspace.groups.len(), "receipt": keyspace.receipt,
        })
    });
    json!({
        "directory": directory.location().to_string_lossy(), "cluster": manifest.cluster_id, "cut": manifest.cut,
        "begun_at_ms": manifest.begun_at_ms, "keys": manifest.keys(), "bytes": manifest.bytes(),
        "moment": show_time(manifest.moment_ms), "size": manifest.size(), "tokens": manifest.metadata.tokens.len(),
        "keyspaces": keyspaces.collect::<Vec<Value>>(), "seconds": took.as_secs_f64(),
    })
}

//! `fulcrum backup restore`: writes a backup into keyspaces of a running cluster and reads everything back.
//!
//! The command shows its plan and checks the whole backup before it writes anything. The target can have a different
//! number of shard groups, because each key is routed again. If one keyspace fails, the command still restores the
//! others.
//!
//! Each target holds its progress until the whole command has finished, so the same command continues after any
//! interruption. The restore keeps what clients have written since its start.
//!
//! Tokens come last, so that applications cannot use the cluster before its data is complete.

mod absent;
mod input;
mod last_batches;
mod left_out;
mod prefix;
mod prepare;
mod records;
mod report;
mod source;

use super::compare::compare;
use super::plan::{self, Action, Target};
use super::progress::Progress;
use super::verify::check_backup;
use super::versions;
use crate::args::BackupRestoreArgs;
use crate::backup::Manifest;
use crate::backup::storage::Directory;
use crate::context::{CommandResult, Context, confirm, note, show_plan};
use crate::exit::{CliError, Exit, OrFail};
use crate::loader::LoadResult;
use crate::outage::retry;
use crate::render::{number_of, visible, words};
use crate::stop_signals::StopSignals;
use fulcrum_client::{Admin, Client, Error, PlacementChange, RequestError, v1};
use fulcrum_os::clock::{Clock, SystemClock};
use fulcrum_types::Version;
use input::RestoreInput;
use last_batches::LastBatches;
use prepare::open_input;
use records::{Omitted, write_records};
use report::{RestoreResult, fail_on_differences, print_result, print_summaries};
use serde_json::{Value, json};
use std::cell::{Cell, OnceCell};
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// How long an interrupted restore waits for its batches in flight.
const STOP_WITHIN: Duration = Duration::from_secs(5);
/// The remedy for an incomplete restore.
const CONTINUE: &str = "repeat the same command; it continues where it stopped, and keeps newer writes";

/// What a restore shares with its handler of signals.
#[derive(Default)]
struct Interruption {
    /// Whether the restore may have changed the cluster.
    has_begun: Cell<bool>,
    /// Cancelled by the first signal.
    stop: CancellationToken,
    /// The writes that may still end after a signal.
    writes: TaskTracker,
    /// How to continue, if the same command could select another moment.
    repeat: OnceCell<String>,
}

impl Interruption {
    /// Adds the moment to the remedy [`CONTINUE`].
    fn adapt(&self, mut failure: CliError) -> CliError {
        if let (Some(remedy), Some(repeat)) = (&mut failure.remedy, self.repeat.get()) {
            *remedy = remedy.replace("repeat the same command", repeat);
        }
        failure
    }

    /// Waits for a signal, and then until the stored position covers every written record. A continued restore
    /// could otherwise not tell which keys of the last batches clients have deleted.
    async fn wait(&self, mut signals: StopSignals) {
        signals.received().await;
        self.stop.cancel();
        self.writes.close();
        tokio::select! {
            _ = tokio::time::timeout(STOP_WITHIN, self.writes.wait()) => {}
            () = signals.received() => {}
        }
    }

    /// Runs writes for which [`Self::wait`] waits. Never returns after a signal, because they may be incomplete.
    async fn shield<T>(&self, writes: impl Future<Output = T>) -> T {
        let written = self.writes.track_future(writes).await;
        if self.stop.is_cancelled() { std::future::pending().await } else { written }
    }
}

/// Restores a backup.
pub(crate) async fn run(context: &Context, args: &BackupRestoreArgs) -> CommandResult {
    let signals = StopSignals::listen()?;
    let interruption = Interruption::default();
    let restoring = plan_and_restore(context, args, &interruption);
    tokio::select! {
        ended = restoring => return ended.map_err(|failure| interruption.adapt(failure)),
        () = interruption.wait(signals) => {}
    }

    let has_begun = interruption.has_begun.get();
    let state = if has_begun { "its keyspaces may be only partly restored" } else { "nothing was written" };
    let why = format!("the command was interrupted, and {state}");
    Err(interruption.adapt(CliError::interrupted("the restore is not complete", why).remedy(CONTINUE)))
}

async fn plan_and_restore(context: &Context, args: &BackupRestoreArgs, interruption: &Interruption) -> CommandResult {
    let input = open_input(context, args).await?;
    if let Some(time) = input.fixed_at.as_ref().filter(|_| !args.dry_run) {
        let repeat = interruption.repeat.get_or_init(|| format!("repeat the command with --at {time}"));
        note(format!("the same command can select a newer moment later; after an interruption, {repeat}"));
    }
    if !args.prefix.is_empty() {
        return prefix::run(context, args, &input, &interruption.has_begun).await;
    }

    let exit = restore_keyspaces(context, &input.left_out.narrow(args), &input, interruption).await?;
    input.left_out.failure(args).map_or(Ok(exit), Err)
}

async fn restore_keyspaces(
    context: &Context,
    args: &BackupRestoreArgs,
    input: &RestoreInput,
    interruption: &Interruption,
) -> CommandResult {
    let RestoreInput { directory, manifest, moment, is_checked, is_complete, .. } = input;
    let client = context.client().await?;
    let mut targets = plan::make(context, &client, args, manifest).await?;
    let steps: Vec<Value> = targets.iter().map(|target| target.show(args)).collect();
    let mut displaced = Vec::new();
    if args.metadata {
        displaced = displaced_tokens(&client.admin(), manifest).await?;
        let tokens = number_of(manifest.metadata.tokens.len() as u64, "token");
        show_plan(format!("overwrite the placement settings, and add {tokens}, even if revoked since the backup"));
    }
    if args.dry_run {
        let plan = json!({"plan": steps, "metadata": args.metadata, "moment": moment, "older": manifest.older});
        return context.show(plan, "nothing was changed\n");
    }
    plan::confirm_overwrites(args.yes, &targets, &[]).await?;
    if !displaced.is_empty() {
        let names = visible(words(&displaced).as_bytes());
        confirm(args.yes, &format!("Omit the saved tokens {names}, because other tokens have their names?")).await?;
    }

    // An interrupted restore has checked the backup already, and reading a block checks it again.
    let was_checked = *is_complete && targets.iter().all(Target::is_continued);
    if !is_checked && !was_checked {
        check_backup(directory).await?;
        // The check can take minutes, in which a keyspace can get data.
        let confirmed = std::mem::replace(&mut targets, plan::make(context, &client, args, manifest).await?);
        plan::confirm_overwrites(args.yes, &targets, &confirmed).await?;
    }

    interruption.has_begun.set(true);
    for target in &targets {
        target.create(&client.admin(), args).await?;
    }
    let restored = restore_all(context, args, directory, &client, &targets, interruption).await?;

    // The progress stays while the tokens are missing, so that a repeated command can continue.
    let mut tokens = None;
    if !args.metadata {
        finish(&client.admin(), &targets).await?;
    } else if restored.iter().all(|result| result.matches_backup) {
        tokens = Some(restore_metadata(&client.admin(), &manifest.metadata).await?);
        finish(&client.admin(), &targets).await?;
    } else {
        note("the tokens are not restored; to accept the differences, repeat the command with --no-verify");
    }

    print_result(context, input, &restored, tokens.as_ref())?;
    fail_on_differences(&restored)
}

/// Sets the saved quotas, and removes the progress.
async fn finish(admin: &Admin, targets: &[Target<'_>]) -> Result<(), CliError> {
    for target in targets {
        target.set_quota(admin).await.map_err(|error| incomplete_error(target, &error))?;
    }
    for target in targets {
        if let Err(error) = target.progress.remove().await {
            note(format!("warning: '{}' is restored, but still marked as unfinished: {error}", target.keyspace.name()));
        }
    }
    Ok(())
}

/// Restores one keyspace after the other. Only an unreachable cluster ends the command early.
async fn restore_all(
    context: &Context,
    args: &BackupRestoreArgs,
    directory: &Directory,
    client: &Client,
    targets: &[Target<'_>],
    interruption: &Interruption,
) -> Result<Vec<RestoreResult>, CliError> {
    let mut failures = Vec::new();
    // Each further attempt would only wait for its deadline.
    let is_unreachable = |failures: &[CliError]| failures.last().is_some_and(|last| last.exit == Exit::Unreachable);

    // Record the start in all keyspaces before writing to any. After an interruption, clients may write to a keyspace
    // that the restore has not reached, and a continued restore must keep those writes too.
    let mut begun = Vec::new();
    for target in targets {
        if is_unreachable(&failures) {
            break;
        }
        match retry(|| record_start(client, target)).await {
            Ok(progress) => begun.push((target, progress)),
            Err(error) => failures.push(incomplete_error(target, &error)),
        }
    }

    let mut restored = Vec::new();
    for (target, progress) in begun {
        if is_unreachable(&failures) {
            break;
        }
        match restore_keyspace(args, directory, client, target, progress, interruption).await {
            Ok(result) => restored.push(result),
            Err(failure) => failures.push(failure),
        }
    }

    // The first failure becomes the error of the command. The others are only printed.
    let mut failures = failures.into_iter();
    let Some(mut first) = failures.next() else { return Ok(restored) };
    // With `-o json`, the output must be one document: the error.
    if !context.json() {
        print_summaries(&restored)?;
    }
    let difference = fail_on_differences(&restored).err();
    for failure in failures.chain(difference) {
        note(failure);
    }

    let names = targets.iter().map(|target| target.keyspace.name());
    let left: Vec<&str> = names.filter(|name| restored.iter().all(|result| result.name != *name)).collect();
    first.why = format!("{}; keyspaces that are not restored: {}", first.why, left.join(", "));
    Err(first)
}

/// Returns the names that belong to a saved token, and to another one in the cluster. Fails before the first write if
/// `--metadata` would fail after the last one.
async fn displaced_tokens(admin: &Admin, manifest: &Manifest) -> Result<Vec<String>, CliError> {
    let what = "cannot restore the tokens, and nothing was written";
    if !manifest.all_keyspaces {
        return Err(CliError::usage(what, "a backup with --keyspace has no tokens").remedy("omit --metadata"));
    }
    // Listing tokens needs the same right as restoring them.
    let mut live = admin.list_tokens().await.or_fail(what)?;
    live.retain(|live| manifest.metadata.tokens.iter().any(|saved| saved.name == live.name && saved.id != live.id));
    Ok(live.into_iter().map(|live| live.name).collect())
}

async fn restore_metadata(admin: &Admin, saved: &v1::BackupMetadata) -> Result<v1::RestoreTokensResponse, CliError> {
    let failed = |error| {
        let failure = CliError::client("the data is restored, but the tokens may not be", &error);
        failure.remedy(CONTINUE)
    };

    if let Some(placement) = saved.placement {
        let change = PlacementChange {
            rebuild_after_ms: Some(placement.rebuild_after_ms),
            rebuilds: Some(placement.rebuilds),
            rebalance_interval_ms: Some(placement.rebalance_interval_ms),
            failover_cooldown_ms: Some(placement.failover_cooldown_ms),
            rebalance_after_ms: Some(placement.rebalance_after_ms),
            split_min_bytes: Some(placement.split_min_bytes),
            split_max_bytes: Some(placement.split_max_bytes),
            split_load: Some(placement.split_load),
        };
        admin.placement(change).await.map_err(failed)?;
    }

    admin.restore_tokens(saved.tokens.clone()).await.map_err(failed)
}

fn incomplete_error(target: &Target<'_>, error: &Error) -> CliError {
    CliError::client(format!("the restore of keyspace '{}' is not complete", target.keyspace.name()), error)
        .remedy(remedy_after(error))
}

/// Only the quota of an existing keyspace can reject a restore.
fn remedy_after(error: &Error) -> String {
    match error.request_error() {
        Some(RequestError::QuotaExceeded { .. }) => format!("raise max_bytes or delete other keys, and {CONTINUE}"),
        _ => CONTINUE.to_owned(),
    }
}

/// Raises the versions of a keyspace, and records the start of its restore.
async fn record_start(client: &Client, target: &Target<'_>) -> Result<Progress, Error> {
    let start = match target.action {
        Action::Continue(progress) => return Ok(progress),
        _ if target.options.mode.is_ordered() => {
            let floor = versions::floor(target.entry, client.time_ms().await?);
            versions::raise(&target.keyspace, target.options.partitioning(), floor).await?.0
        }
        // A leaderless keyspace has no versions, so its start is a time. An empty one has nothing to overwrite.
        Action::Overwrite => client.time_ms().await?,
        Action::Create | Action::Fill => 0,
    };
    target.progress.begin(start).await
}

/// Writes the missing records of a keyspace, and compares it with the backup.
async fn restore_keyspace(
    args: &BackupRestoreArgs,
    directory: &Directory,
    client: &Client,
    target: &Target<'_>,
    progress: Progress,
    interruption: &Interruption,
) -> Result<RestoreResult, CliError> {
    let began = SystemClock.now();
    let now_ms = retry(|| client.time_ms()).await.map_err(|error| incomplete_error(target, &error))?;
    // Skip only records that have expired by both clocks, because either can be ahead. Writing an expired record is
    // harmless: its group expires it.
    let expired_ms = now_ms.min(began.wall_ms);

    let last_batches = LastBatches::examine(directory, target, progress, now_ms, expired_ms).await?;
    let omitted = Omitted { expired_ms, keys: last_batches.into_omitted_keys(target, args.absent_keys)? };
    let writing = write_records(args, directory, target, progress, omitted, interruption.stop.clone());
    let (LoadResult { written, kept, refused }, expired) = interruption.shield(writing).await?;
    if let Some(first) = refused.first() {
        return Err(incomplete_error(target, &first.error));
    }

    let took = SystemClock.now().mono.since(began.mono);
    let name = target.keyspace.name().to_owned();
    let result = RestoreResult { name, written, kept, expired, took, differences: None, matches_backup: true };
    if args.no_verify {
        return Ok(result);
    }

    let continued = if target.is_continued() { Some(Version(progress.start)) } else { None };
    let differences = compare(directory, target.entry, client, &target.keyspace, expired_ms, continued).await?;
    let matches_backup = differences.agree(args.over_existing || target.is_continued());
    Ok(RestoreResult { differences: Some(differences), matches_backup, ..result })
}

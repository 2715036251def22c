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

use super::compare::{Differences, compare};
use super::plan::{self, Action, Target};
use super::progress::Progress;
use super::verify::check_backup;
use super::{blocking, open, rejection, versions};
use crate::args::BackupRestoreArgs;
use crate::backup::manifest::GroupEntry;
use crate::backup::storage::Directory;
use crate::backup::{Backup, Manifest, order};
use crate::context::{CommandResult, Context, note, print, show_plan};
use crate::exit::{CliError, Exit, OrFail};
use crate::loader::{BatchSender, LoadOptions, LoadResult, LoadedValues, NumberedRecord, Overwrite, load};
use crate::outage::{OUTAGE, retry};
use crate::render::{ProgressDisplay, count, number_of, rate, span, visible, words};
use crate::stop_signals::StopSignals;
use fulcrum_client::{Admin, Client, Error, PlacementChange, v1};
use fulcrum_cluster::restore_progress::Field;
use fulcrum_os::clock::{Clock, SystemClock};
use fulcrum_types::Version;
use serde_json::{Value, json};
use std::cell::Cell;
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// How long an interrupted restore waits for its batches in flight.
const STOP_WITHIN: Duration = Duration::from_secs(5);
const CONTINUE: &str = "repeat the same command; it continues where it stopped, and keeps newer writes";

/// Result of restoring one keyspace.
struct RestoreResult {
    name: String,
    written: u64,
    /// Number of records whose keys a client or an earlier attempt had written since the start of the restore.
    kept: u64,
    /// Number of records that were skipped because they had expired.
    expired: u64,
    took: Duration,
    /// `None` with `--no-verify`.
    differences: Option<Differences>,
    matches_backup: bool,
}

/// What a restore shares with its handler of signals.
#[derive(Default)]
struct Interruption {
    /// Whether the restore may have changed the cluster.
    has_begun: Cell<bool>,
    /// Cancelled by the first signal.
    stop: CancellationToken,
    writes: TaskTracker,
}

impl Interruption {
    /// Waits for a signal, and then until the stored position covers every written record. A continued restore would
    /// otherwise write some records again, which clients may have deleted by then.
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
    async fn delay_for<T>(&self, writes: impl Future<Output = T>) -> T {
        let written = self.writes.track_future(writes).await;
        if self.stop.is_cancelled() { std::future::pending().await } else { written }
    }
}

/// Restores a backup.
pub async fn run(context: &Context, args: &BackupRestoreArgs) -> CommandResult {
    let signals = StopSignals::listen()?;
    let interruption = Interruption::default();
    tokio::select! {
        ended = plan_and_restore(context, args, &interruption) => return ended,
        () = interruption.wait(signals) => {}
    }

    let has_begun = interruption.has_begun.get();
    let state = if has_begun { "its keyspaces may be only partly restored" } else { "nothing was written" };
    let why = format!("the command was interrupted, and {state}");
    Err(CliError::interrupted("the restore is not complete", why).remedy(CONTINUE))
}

async fn plan_and_restore(context: &Context, args: &BackupRestoreArgs, interruption: &Interruption) -> CommandResult {
    let directory = open(&args.directory)?;
    let source = directory.clone();
    let backup = blocking(move || Backup::open(&source)).await.map_err(|problem| rejection(&directory, &[problem]))?;
    let manifest = &backup.manifest;

    let client = context.client().await?;
    let mut targets = plan::make(context, &client, args, manifest).await?;
    let steps: Vec<Value> = targets.iter().map(|target| target.show(args)).collect();
    if args.metadata {
        check_metadata_access(&client.admin(), manifest).await?;
        let tokens = number_of(manifest.metadata.tokens.len() as u64, "token");
        show_plan(format!("overwrite the placement timeouts, and add {tokens}, even if revoked since the backup"));
    }
    if args.dry_run {
        return context.show(json!({"plan": steps, "metadata": args.metadata}), "nothing was changed\n");
    }

    // An interrupted restore has checked the backup already, and reading a block checks it again.
    if !targets.iter().all(Target::is_continued) || backup.first_problem_of_listing().is_some() {
        check_backup(&directory).await?;
        // The check can take minutes, in which a keyspace can get data.
        targets = plan::make(context, &client, args, manifest).await?;
    }

    interruption.has_begun.set(true);
    for target in &targets {
        target.create(&client.admin(), args).await?;
    }
    let restored = restore_all(context, args, &directory, &client, &targets, interruption).await?;

    // The progress stays while the tokens are missing, so that a repeated command can continue.
    let mut tokens = None;
    if !args.metadata {
        remove_progress(&targets).await;
    } else if restored.iter().all(|result| result.matches_backup) {
        tokens = Some(restore_metadata(&client.admin(), &manifest.metadata).await?);
        remove_progress(&targets).await;
    } else {
        note("the tokens are not restored; to accept the differences, repeat the command with --no-verify");
    }

    print_result(context, &restored, tokens.as_ref())?;
    fail_on_differences(&restored)
}

async fn remove_progress(targets: &[Target<'_>]) {
    for target in targets {
        if let Err(error) = target.progress.remove().await {
            note(format!("warning: '{}' is restored, but still marked as unfinished: {error}", target.keyspace.name()));
        }
    }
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
    let is_cut_off = |failures: &[CliError]| failures.last().is_some_and(|last| last.exit == Exit::Unreachable);

    // All keyspaces begin now. After an interruption, the last one must keep newer writes too.
    let mut begun = Vec::new();
    for target in targets {
        if is_cut_off(&failures) {
            break;
        }
        match retry(|| begin(client, target)).await {
            Ok(progress) => begun.push((target, progress)),
            Err(error) => failures.push(unfinished(target, &error)),
        }
    }

    let mut restored = Vec::new();
    for (target, progress) in begun {
        if is_cut_off(&failures) {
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

/// Fails before the first write if `--metadata` would fail after the last one.
async fn check_metadata_access(admin: &Admin, manifest: &Manifest) -> Result<(), CliError> {
    let what = "cannot restore the tokens, and nothing was written";
    if !manifest.all_keyspaces {
        return Err(CliError::usage(what, "a backup with --keyspace has no tokens").remedy("omit --metadata"));
    }
    admin.backup_metadata().await.map(drop).or_fail(what)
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
        };
        admin.placement(change).await.map_err(failed)?;
    }

    admin.restore_tokens(saved.tokens.clone()).await.map_err(failed)
}

fn unfinished(target: &Target<'_>, error: &Error) -> CliError {
    CliError::client(format!("the restore of keyspace '{}' is not complete", target.keyspace.name()), error)
        .remedy(CONTINUE)
}

/// Raises the versions of a keyspace, and records the start of its restore.
async fn begin(client: &Client, target: &Target<'_>) -> Result<Progress, Error> {
    let start = match target.action {
        Action::Continue(progress) => return Ok(progress),
        _ if target.options.mode.is_ordered() => {
            let floor = versions::floor(target.entry, client.time_ms().await?);
            versions::raise(&target.keyspace, target.options.partitioning(), floor).await?.0
        }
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
    let now_ms = retry(|| client.time_ms()).await.map_err(|error| unfinished(target, &error))?;
    // Either time can be ahead of the target's groups. They expire a value themselves if it is written needlessly.
    let expired_ms = now_ms.min(began.wall_ms);

    let writing = write_records(args, directory, target, progress, expired_ms, interruption.stop.clone());
    let (LoadResult { written, kept, refused }, expired) = interruption.delay_for(writing).await?;
    if let Some(first) = refused.first() {
        return Err(unfinished(target, &first.error));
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

/// Writes the records after `progress`. Also returns the number of those that had expired at `expired_ms`.
async fn write_records(
    args: &BackupRestoreArgs,
    directory: &Directory,
    target: &Target<'_>,
    progress: Progress,
    expired_ms: u64,
    stop: CancellationToken,
) -> Result<(LoadResult, u64), CliError> {
    let name = target.keyspace.name();
    let values = LoadedValues::of(&target.options);
    let overwrite = if target.options.mode.is_ordered() {
        Overwrite::UpToVersion(Version(progress.start))
    } else {
        Overwrite::BeforeTime(progress.start)
    };
    let parallel = usize::try_from(args.parallel).unwrap_or(1);
    let options = LoadOptions { parallel, values, overwrite, keep_going: false, retry_for: OUTAGE };
    target.progress.set(&[(Field::InFlight, 1)]).await.map_err(|error| unfinished(target, &error))?;

    let (sender, source) = BatchSender::new(BatchSender::records_for(&target.options), values);
    let directory = directory.clone();
    let groups = target.entry.groups.clone();
    let reading = blocking(move || read_records(&directory, &groups, progress.position, expired_ms, &stop, sender));

    // Reading, loading and saving the position run concurrently. Each ends after the one before it.
    let left = target.entry.keys.saturating_sub(progress.position);
    let display = &ProgressDisplay::start(&format!("restore '{name}'"), Some(left));
    let (position, positions) = watch::channel(progress.position);
    let report = move |records, line: u64| {
        display.add(records);
        if line > *position.borrow() {
            position.send_replace(line);
        }
    };
    let (read, loaded, is_saved) =
        tokio::join!(reading, load(&target.keyspace, source, options, report), save_positions(target, positions));
    display.finish();

    if is_saved && loaded.refused.is_empty() {
        target.progress.set(&[(Field::InFlight, 0)]).await.map_err(|error| unfinished(target, &error))?;
    }
    read.map(|expired| (loaded, expired)).map_err(|why| {
        let failure = CliError::file(format!("keyspace '{name}' is only partly restored"), why);
        failure.remedy(format!("run `fulcrum backup verify`; if it succeeds, {CONTINUE}"))
    })
}

/// Stores the newest position, until the loader has ended. Returns whether the last one is stored.
async fn save_positions(target: &Target<'_>, mut positions: watch::Receiver<u64>) -> bool {
    let mut is_saved = true;
    while positions.changed().await.is_ok() {
        let position = *positions.borrow_and_update();
        is_saved = target.progress.set(&[(Field::Position, position)]).await.is_ok();
        let loader_has_ended = positions.has_changed().is_err();
        if !is_saved && loader_has_ended {
            break;
        }
    }
    is_saved
}

/// Sends the records after the first `done` ones to the loader, until it stops. Skips the records that had expired at
/// `expired_ms`, and returns their number.
fn read_records(
    directory: &Directory,
    groups: &[GroupEntry],
    done: u64,
    expired_ms: u64,
    stop: &CancellationToken,
    mut sender: BatchSender,
) -> Result<u64, String> {
    let mut expired = 0;
    let read = order::read(directory, groups, done, |line, record| {
        if stop.is_cancelled() {
            return false;
        }
        if record.has_expired(expired_ms) {
            expired += 1;
            return true;
        }
        sender.send(NumberedRecord { line, record })
    });

    if read.is_err() || stop.is_cancelled() {
        // The position must not end among the siblings of a key.
        sender.abandon();
    }
    read.map(|()| expired)
}

fn print_result(
    context: &Context,
    restored: &[RestoreResult],
    tokens: Option<&v1::RestoreTokensResponse>,
) -> Result<(), CliError> {
    if context.json() {
        let as_json = |result: &RestoreResult| {
            json!({
                "name": result.name, "written": result.written, "over": result.expired,
                "seconds": result.took.as_secs_f64(), "kept": result.kept, "verified": result.differences,
            })
        };
        let keyspaces: Vec<Value> = restored.iter().map(as_json).collect();
        let tokens = tokens.map(|tokens| json!({"restored": tokens.restored, "skipped": tokens.skipped}));
        return context.print_json(&json!({"keyspaces": keyspaces, "tokens": tokens}));
    }

    print_summaries(restored)?;

    let Some(tokens) = tokens else { return Ok(()) };
    if !tokens.skipped.is_empty() {
        let names = visible(words(&tokens.skipped).as_bytes());
        note(format!(
            "warning: these tokens are not restored, because they have expired or their names are taken: {names}"
        ));
    }
    let names = if tokens.restored.is_empty() { "none".to_owned() } else { words(&tokens.restored) };
    print(format!("restored the placement timeouts, and these tokens: {names}\n"))
}

/// Fails if a restored keyspace differs from its backup.
fn fail_on_differences(restored: &[RestoreResult]) -> CommandResult {
    let Some(first) = restored.iter().find(|result| !result.matches_backup) else {
        return Ok(Exit::Ok);
    };
    if let Some(found) = &first.differences {
        found.examples.iter().for_each(note);
    }

    let what = format!("keyspace '{}' is restored, but differs from the backup", first.name);
    let failure = CliError::new(
        Exit::Failed,
        "DIFFERENT",
        what,
        "the differences are listed above; another client may be writing to the keyspace",
    );
    Err(failure
        .remedy("if clients have made these changes, nothing is wrong; otherwise restore with --as or --over-existing"))
}

fn print_summaries(restored: &[RestoreResult]) -> Result<(), CliError> {
    for result in restored {
        let expired = match result.expired {
            0 => String::new(),
            expired => format!(", {} skipped because they had expired", count(expired)),
        };
        let speed = rate(result.written, result.took);
        print(format!(
            "restored '{}': {} in {} ({speed}/s){expired}\n",
            result.name,
            number_of(result.written, "key"),
            span(result.took)
        ))?;

        if result.kept > 0 {
            print(format!("  kept {} written since the restore began\n", number_of(result.kept, "key")))?;
        }
        if let Some(differences) = &result.differences {
            print(format!("  {}\n", differences.summary()))?;
        }
    }
    Ok(())
}

//! `fulcrum backup restore`: writes a backup into keyspaces of a running cluster and reads everything back.
//!
//! The command checks the whole backup before it writes anything. It writes keys unconditionally, so an interrupted
//! restore can be repeated with `--over-existing`. The target can have a different number of shard groups, because each
//! key is routed again. If one keyspace fails, the command still restores the others.
//!
//! Tokens come last, so that applications cannot use the cluster before its data is complete.

use super::compare::{Differences, compare};
use super::verify::whole;
use super::{open, versions};
use crate::args::BackupRestoreArgs;
use crate::backup::Manifest;
use crate::backup::manifest::KeyspaceEntry;
use crate::backup::reader::GroupRecords;
use crate::backup::storage::Directory;
use crate::commands::keyspace::options_of;
use crate::context::{CommandResult, Context, note, print};
use crate::exit::{CliError, Exit, OrFail};
use crate::loader::{LoadOptions, LoadResult, LoadedValues, NumberedRecord, load};
use crate::render::{ProgressDisplay, count, number_of, rate, span, visible, words};
use crate::stop_signals::StopSignals;
use fulcrum_api::clock::{Clock, SystemClock};
use fulcrum_client::{Admin, Client, Keyspace, PlacementChange, Range, Session, v1};
use fulcrum_cluster::keyspace::KeyspaceOptions;
use fulcrum_cluster::limits::MAX_VALUE_BYTES;
use fulcrum_types::{Level, Mode, RequestError};
use futures::TryStreamExt;
use serde_json::{Value, json};
use std::cell::RefCell;
use std::time::Duration;
use tokio::sync::mpsc;

/// Number of records that the restore reads ahead of its writes. It is small because each value can be as large as
/// `MAX_VALUE_BYTES`.
const READ_AHEAD: usize = 64;
const _: () = assert!(READ_AHEAD * MAX_VALUE_BYTES <= 64 * 1024 * 1024, "the records read ahead must fit into 64 MiB");
/// Number of records per batch.
const BATCH: usize = 256;

/// Result of restoring one keyspace.
struct RestoreResult {
    name: String,
    written: u64,
    /// Number of records that were skipped because they had expired.
    over: u64,
    took: Duration,
    differences: Option<Differences>,
}

impl RestoreResult {
    fn agrees(&self, args: &BackupRestoreArgs) -> bool {
        self.differences.as_ref().is_none_or(|found| found.agree(args.over_existing))
    }
}

/// Progress of the restore, reported if it is interrupted.
#[derive(Clone, Debug, PartialEq, Eq)]
enum RestoreStage {
    NothingWritten,
    Writing(String),
    ReadingBack(String),
}

impl RestoreStage {
    fn interrupted(&self) -> CliError {
        let again = "repeat the command with --over-existing to continue";
        let (what, why, remedy) = match self {
            RestoreStage::NothingWritten => (
                "cannot restore the backup".to_owned(),
                "the command was interrupted, and nothing was written; new, empty keyspaces may exist",
                "repeat the command",
            ),
            RestoreStage::Writing(name) => (
                format!("keyspace '{name}' is only partly restored, and later keyspaces are not restored"),
                "the command was interrupted",
                again,
            ),
            RestoreStage::ReadingBack(name) => (
                format!("keyspace '{name}' is restored but not fully verified, and later keyspaces are not restored"),
                "the command was interrupted",
                again,
            ),
        };
        CliError::interrupted(what, why).remedy(remedy)
    }
}

/// Restores a backup.
pub async fn run(context: &Context, args: &BackupRestoreArgs) -> CommandResult {
    let mut stopping = StopSignals::listen()?;
    let stage = RefCell::new(RestoreStage::NothingWritten);
    tokio::select! {
        ended = restore_all(context, args, &stage) => ended,
        () = stopping.asked() => Err(stage.borrow().interrupted()),
    }
}

async fn restore_all(context: &Context, args: &BackupRestoreArgs, stage: &RefCell<RestoreStage>) -> CommandResult {
    let directory = open(&args.directory)?;
    let (manifest, _) = whole(&directory).await?;
    let chosen = choose(&manifest, args)?;
    let client = context.client().await?;
    let admin = client.admin();
    if args.metadata {
        may_restore_metadata(&admin, &manifest).await?;
    }
    let mut targets = Vec::new();
    for (entry, name) in &chosen {
        let options = make_ready(&admin, args, entry, name).await?;
        if !args.over_existing {
            must_be_empty(&newest(client.keyspace(name.as_str()), options.mode), name).await?;
        }
        targets.push((entry, name, options));
    }
    let (mut restored, mut failures) = (Vec::new(), Vec::<CliError>::new());
    for (entry, name, options) in targets {
        // Each further attempt would only wait for its deadline.
        if failures.last().is_some_and(|last| last.exit == Exit::Unreachable) {
            break;
        }
        // Session consistency lets the comparison see all restored writes, regardless of the replica and of the
        // keyspace's default level.
        let session = Session::new();
        let keyspace = client.keyspace(name.as_str()).in_session(&session).at(Level::Session);
        match restore(args, &directory, &client, entry, &keyspace, &options, stage).await {
            Ok(result) => restored.push(result),
            Err(failure) => failures.push(failure),
        }
    }
    let mut failures = failures.into_iter();
    let Some(mut first) = failures.next() else {
        let is_due = args.metadata && restored.iter().all(|one| one.agrees(args));
        let tokens = if is_due { Some(restore_metadata(&admin, &manifest.metadata).await?) } else { None };
        print_result(context, &restored, tokens.as_ref())?;
        return judge(args, &restored);
    };
    // With `-o json`, the output must be one document: the error.
    if !context.json() {
        in_words(&restored)?;
    }
    failures.chain(judge(args, &restored).err()).for_each(note);
    let names = chosen.iter().map(|(_, name)| name.as_str());
    let left: Vec<&str> = names.filter(|name| restored.iter().all(|one| one.name != *name)).collect();
    first.why = format!("{}; keyspaces that are not restored: {}", first.why, left.join(", "));
    Err(first)
}

/// Fails before the first write if `--metadata` would fail after the last one.
async fn may_restore_metadata(admin: &Admin, manifest: &Manifest) -> Result<(), CliError> {
    let what = "cannot restore the tokens, and nothing was written";
    if !manifest.all_keyspaces {
        return Err(CliError::usage(what, "a backup with --keyspace has no tokens").remedy("omit --metadata"));
    }
    admin.backup_metadata().await.map(drop).or_fail(what)
}

async fn restore_metadata(admin: &Admin, saved: &v1::BackupMetadata) -> Result<v1::RestoreTokensResponse, CliError> {
    let failed = |error| {
        let failure = CliError::client("the data is restored, but the tokens may not be", &error);
        failure.remedy("repeat the command with --over-existing, before applications write to the cluster")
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

/// Selects the keyspaces to restore, with their new names.
fn choose<'a>(manifest: &'a Manifest, args: &BackupRestoreArgs) -> Result<Vec<(&'a KeyspaceEntry, String)>, CliError> {
    let has = |name: &String| manifest.keyspaces.iter().any(|entry| entry.name == *name);
    let named = args.keyspace.iter().chain(args.renamed.iter().map(|(old, _)| old));
    if let Some(name) = named.into_iter().find(|name| !has(name)) {
        let all: Vec<&str> = manifest.keyspaces.iter().map(|entry| entry.name.as_str()).collect();
        let why = format!("the backup contains {}", all.join(", "));
        return Err(CliError::usage(format!("keyspace '{name}' is not in the backup"), why));
    }
    let renamed_before = |number: usize, old: &String| args.renamed[..number].iter().any(|(before, _)| before == old);
    if let Some((_, (name, _))) =
        (args.renamed.iter().enumerate()).find(|(number, (old, _))| renamed_before(*number, old))
    {
        let why = "a keyspace can be restored under only one name";
        return Err(CliError::usage(format!("keyspace '{name}' is renamed twice"), why));
    }
    let wanted =
        manifest.keyspaces.iter().filter(|entry| args.keyspace.is_empty() || args.keyspace.contains(&entry.name));
    let renamed = |entry: &&KeyspaceEntry| args.renamed.iter().find(|(old, _)| *old == entry.name);
    let named = wanted.map(|entry| (entry, renamed(&entry).map_or(entry.name.clone(), |(_, new)| new.clone())));
    let chosen: Vec<(&KeyspaceEntry, String)> = named.collect();
    for (number, (_, name)) in chosen.iter().enumerate() {
        if chosen[..number].iter().any(|(_, before)| before == name) {
            let why = "each keyspace needs a different name; choose one with --as";
            return Err(CliError::usage(format!("two keyspaces would be restored as '{name}'"), why));
        }
    }
    Ok(chosen)
}

/// Creates the keyspace, or checks that the existing one is suitable. Returns its options.
async fn make_ready(
    admin: &Admin,
    args: &BackupRestoreArgs,
    entry: &KeyspaceEntry,
    name: &str,
) -> Result<KeyspaceOptions, CliError> {
    match admin.show_keyspace(name).await {
        Ok(found) => match unfit(args, entry, &found.options) {
            None => {
                warn_of_other_options(args, entry, name, &found.options);
                Ok(found.options)
            }
            Some((why, remedy)) => {
                let failure = CliError::usage(format!("cannot restore into the existing keyspace '{name}'"), why);
                Err(failure.remedy(remedy))
            }
        },
        Err(error) if matches!(error.request_error(), Some(RequestError::UnknownKeyspace { .. })) => {
            let mut spec = entry.spec(args.groups, args.replication_factor);
            if let Some(zone) = spec.primary_zone.take() {
                spec.primary_zone = known_zone(admin, name, zone).await?;
            }
            spec.resolve().map_err(|error| CliError::usage(format!("invalid options for keyspace '{name}'"), error))?;
            Ok(admin.create_keyspace(name, spec).await.or_fail(format!("cannot create keyspace '{name}'"))?.options)
        }
        Err(error) => Err(CliError::client(format!("cannot read the options of keyspace '{name}'"), &error)),
    }
}

/// Names the options in which an existing keyspace differs from its backup. The restore does not change them.
fn warn_of_other_options(args: &BackupRestoreArgs, entry: &KeyspaceEntry, name: &str, found: &KeyspaceOptions) {
    let Ok(saved) = entry.spec(args.groups, args.replication_factor).resolve() else { return };
    // Both have the same mode, and therefore the same list of options.
    for ((option, kept), (_, saved)) in options_of(found).into_iter().zip(options_of(&saved)) {
        if kept != saved {
            note(format!("warning: the existing keyspace '{name}' keeps {option} {kept}; the backup has {saved}"));
        }
    }
}

/// Returns the primary zone of a saved keyspace, unless no node is in it. The backup may be needed because that zone
/// was lost.
async fn known_zone(admin: &Admin, name: &str, zone: String) -> Result<Option<String>, CliError> {
    let status = admin.status(None).await.or_fail("cannot list the zones of the cluster")?;
    if status.nodes.iter().any(|node| node.zone == zone) {
        return Ok(Some(zone));
    }
    note(format!("warning: no node is in zone '{zone}', so keyspace '{name}' is restored without a primary_zone"));
    Ok(None)
}

/// Returns why the backup cannot be restored into an existing keyspace, and a remedy. The keyspace must have the
/// replication mode recorded in the backup, because the backup's guarantees depend on the mode.
fn unfit(args: &BackupRestoreArgs, entry: &KeyspaceEntry, found: &KeyspaceOptions) -> Option<(String, &'static str)> {
    let (mode, groups, replicas) = (found.mode, found.groups, found.replication_factor);
    if mode.name() != entry.settings.mode() {
        let why = format!("its mode is {mode}, but the mode in the backup is {}", entry.settings.mode());
        return Some((why, "restore under another name with --as"));
    }
    let conflicts = found.conflicts.to_string();
    if let Some(saved) = entry.settings.conflicts.as_ref().filter(|saved| **saved != conflicts) {
        let why = format!("its option `conflicts` is {conflicts}, but in the backup it is {saved}");
        return Some((why, "restore under another name with --as"));
    }
    if args.groups.is_some_and(|wanted| wanted != groups) {
        let remedy = "omit --groups, or restore under another name with --as";
        return Some((format!("it has {}", number_of(groups.into(), "group")), remedy));
    }
    if args.replication_factor.is_some_and(|wanted| wanted != replicas) {
        let remedy = "omit --replication-factor, or restore under another name with --as";
        return Some((format!("it has {}", number_of(replicas.into(), "replica")), remedy));
    }
    None
}

/// Selects the strongest read level that the mode supports. `async` and `leaderless` keyspaces keep their default
/// level, because they have no linearizable reads.
fn newest(keyspace: Keyspace, mode: Mode) -> Keyspace {
    if mode.is_strict() { keyspace.at(Level::Linearizable) } else { keyspace }
}

async fn must_be_empty(keyspace: &Keyspace, name: &str) -> Result<(), CliError> {
    let mut rows = std::pin::pin!(keyspace.scan(Range::all()).limit(1).rows());
    let first = rows.try_next().await.or_fail(format!("cannot read keyspace '{name}'"))?;
    if first.is_none() {
        return Ok(());
    }
    let what = format!("keyspace '{name}' has data");
    let failure = CliError::new(Exit::Failed, "NOT_EMPTY", what, "the restore would overwrite it; no data was written");
    Err(failure.remedy("restore under another name with --as, or overwrite its keys with --over-existing"))
}

async fn restore(
    args: &BackupRestoreArgs,
    directory: &Directory,
    client: &Client,
    entry: &KeyspaceEntry,
    keyspace: &Keyspace,
    options: &KeyspaceOptions,
    stage: &RefCell<RestoreStage>,
) -> Result<RestoreResult, CliError> {
    let (name, began) = (keyspace.name(), SystemClock.now());
    stage.replace(RestoreStage::Writing(name.to_owned()));
    let now_ms = client.time_ms().await.or_fail(format!("keyspace '{name}' is not restored"))?;
    // Either time can be ahead of the target's groups. They expire a value themselves if it is written needlessly.
    let expired_ms = now_ms.min(began.wall_ms);
    if options.mode.is_ordered() {
        let floor = versions::floor(entry, now_ms);
        let raised = versions::raise(keyspace, options.partitioning(), floor).await;
        let what = format!("keyspace '{name}' is not restored, because its versions could not be raised");
        raised.map_err(|error| CliError::client(what, &error).remedy("repeat the command with --over-existing"))?;
    }
    let (loaded, over) = write(args, directory, entry, keyspace, LoadedValues::of(options), expired_ms).await?;
    if let Some(first) = loaded.refused.first() {
        let what = format!(
            "keyspace '{name}' is only partly restored: {} could not be written",
            number_of(loaded.refused.len() as u64, "key")
        );
        let failure = CliError::client(what, &first.error);
        return Err(failure.remedy("repeat the command with --over-existing to continue"));
    }
    let took = SystemClock.now().mono.since(began.mono);
    stage.replace(RestoreStage::ReadingBack(name.to_owned()));
    let differences =
        if args.no_verify { None } else { Some(compare(directory, entry, client, keyspace, expired_ms).await?) };
    Ok(RestoreResult { name: name.to_owned(), written: loaded.written, over, took, differences })
}

async fn write(
    args: &BackupRestoreArgs,
    directory: &Directory,
    entry: &KeyspaceEntry,
    keyspace: &Keyspace,
    values: LoadedValues,
    expired_ms: u64,
) -> Result<(LoadResult, u64), CliError> {
    let name = keyspace.name();
    let (sender, source) = mpsc::channel(READ_AHEAD);
    let groups = GroupRecords::of(directory, entry);
    let reading = tokio::task::spawn_blocking(move || read(groups, expired_ms, &sender));
    let progress = ProgressDisplay::start(&format!("restore '{name}'"), Some(entry.keys));
    let options = LoadOptions { batch: BATCH, parallel: usize::try_from(args.parallel).unwrap_or(1), values };
    let loaded = load(keyspace, source, options, &progress, false).await;
    progress.finish();
    let read = reading.await.or_fail("cannot read the backup")?;
    match read {
        Ok(over) => Ok((loaded, over)),
        Err(why) => {
            let failure = CliError::file(format!("keyspace '{name}' is only partly restored"), why);
            Err(failure.remedy("run `fulcrum backup verify`; if it succeeds, repeat the command with --over-existing"))
        }
    }
}

/// Reads all records and sends them to the loader. Stops early if the loader has stopped. Skips the records that had
/// expired at `expired_ms`, and returns their number.
fn read(groups: Vec<GroupRecords>, expired_ms: u64, sender: &mpsc::Sender<NumberedRecord>) -> Result<u64, String> {
    let (mut line, mut over) = (0, 0);
    for mut group in groups {
        while let Some(record) = group.next_record()? {
            line += 1;
            if record.is_over(expired_ms) {
                over += 1;
            } else if sender.blocking_send(NumberedRecord { line, record }).is_err() {
                return Ok(over);
            }
        }
    }
    Ok(over)
}

fn print_result(
    context: &Context,
    restored: &[RestoreResult],
    tokens: Option<&v1::RestoreTokensResponse>,
) -> Result<(), CliError> {
    if context.json() {
        let one = |one: &RestoreResult| {
            json!({
                "name": one.name, "written": one.written, "over": one.over, "seconds": one.took.as_secs_f64(),
                "verified": one.differences,
            })
        };
        let keyspaces: Vec<Value> = restored.iter().map(one).collect();
        let tokens = tokens.map(|tokens| json!({"restored": tokens.restored, "skipped": tokens.skipped}));
        return context.print_json(&json!({"keyspaces": keyspaces, "tokens": tokens}));
    }
    in_words(restored)?;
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
fn judge(args: &BackupRestoreArgs, restored: &[RestoreResult]) -> CommandResult {
    let Some(first) = restored.iter().find(|one| !one.agrees(args)) else {
        return Ok(Exit::Ok);
    };
    if let Some(found) = &first.differences {
        found.named.iter().for_each(note);
    }
    let what = format!("keyspace '{}' differs from the backup", first.name);
    let failure = CliError::new(
        Exit::Failed,
        "DIFFERENT",
        what,
        "the differences are listed above; another client may be writing to the keyspace",
    );
    Err(failure.remedy("stop other clients that write to it, and repeat the command with --over-existing"))
}

fn in_words(restored: &[RestoreResult]) -> Result<(), CliError> {
    for one in restored {
        let over = match one.over {
            0 => String::new(),
            over => format!(", {} skipped because they had expired", count(over)),
        };
        let speed = rate(one.written, one.took);
        print(format!(
            "restored '{}': {} in {} ({speed}/s){over}\n",
            one.name,
            number_of(one.written, "key"),
            span(one.took)
        ))?;
        if let Some(differences) = &one.differences {
            print(format!("  {}\n", differences.in_words()))?;
        }
    }
    Ok(())
}

//! `fulcrum backup create`: makes a consistent cut and writes it to a directory.
//!
//! A **consistent cut** is a snapshot of all groups as of one moment. The command reserves the directory, makes the
//! cut, copies its data, writes the manifest, and publishes the directory. `--verify` and `--keep` follow.
//!
//! The command renews the cut while it reads. It always releases the cut at the end, even if Ctrl-C arrives while the
//! cut is being made. The cut can be lost early if all replicas of a group lose it. The command then starts again
//! with a new cut, for up to three attempts. Reading runs a few pages ahead of compression and writing.
//!
//! Leaderless keyspaces are not part of the cut. The command scans each of them with its read quorum.

mod changes;
mod continuous;
mod copier;
mod cut_guard;
mod groups;
mod increments;

use super::{blocking, conclude, open, page_deadline, rejection, summary};
use crate::args::BackupCreateArgs;
use crate::backup::chain::open_all;
use crate::backup::manifest::{ContinuousEntry, FORMAT, GroupEntry, KeyspaceEntry, OlderKeyspace};
use crate::backup::storage::Directory;
use crate::backup::writer::BackupWriter;
use crate::backup::{Manifest, series, times};
use crate::context::{CommandResult, Context, note};
use crate::exit::{CliError, Exit, OrFail};
use crate::render::{number_of, shell_quote, span};
use crate::stop_signals::StopSignals;
use crate::timers::{ABANDON_TIMEOUT, CLEANUP_TIMEOUT};
use backon::{BackoffBuilder, ConstantBuilder};
use base64::prelude::{BASE64_STANDARD, Engine};
use copier::{CutCopier, SavedKeyspace};
use cut_guard::CutGuard;
use fulcrum_client::{Client, Cut, Error, KeyspaceInfo, RequestError, v1};
use fulcrum_os::clock::{Clock, SystemClock};
use fulcrum_types::{CutRetention, ErrorAction, Mode};
use std::io::{self, ErrorKind};
use std::time::Duration;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio_util::task::TaskTracker;

/// The pauses of 1 to 2 s before the second and the third attempt. Each attempt makes a new consistent cut. The pauses
/// are random, so that backups that blocked each other do not collide again.
const PAUSES: ConstantBuilder =
    ConstantBuilder::new().with_delay(Duration::from_secs(1)).with_jitter().with_max_times(2);

const INTERRUPTED: &str = "the command was interrupted";

// The guarantee that the manifest states for a keyspace, by its mode.
const STRICT_RECEIPT: &str = "consistent cut of all sync, raft and paxos keyspaces: contains every write that was \
    acknowledged before the backup started; contains each transaction completely or not at all";
const ASYNC_RECEIPT: &str = "state of each group's primary near the time of the cut; omits writes lost in an earlier \
    failover, and may include writes lost in a later one";
const LEADERLESS_RECEIPT: &str = "not of one moment: each key was read from read_quorum replicas at some time during \
    the backup, with all its siblings; contains or supersedes every write that was acknowledged before the backup \
    started only if write_quorum + read_quorum > replication_factor";

/// Creates a backup.
pub(crate) async fn run(context: &Context, args: &BackupCreateArgs) -> CommandResult {
    // A trailing slash names a series: a directory in which each backup is named after its start time.
    let is_series = args.directory.as_os_str().as_encoded_bytes().ends_with(b"/");
    if (args.keep.is_some() || args.follow) && !is_series {
        let what = if args.follow { "cannot use --follow" } else { "cannot use --keep" };
        let failure = CliError::usage(what, "it applies only to backups that are named after the time");
        return Err(failure.remedy(format!("end the directory with a slash: {}/", shell_quote(&args.directory))));
    }

    let location = open(&args.directory)?;
    let _size_limit_handler = handle_file_size_limit()?;
    if args.follow {
        return continuous::run(context, args, location).await;
    }

    let began = SystemClock.now();
    let directory = if is_series { location.child(&times::name_at(began.wall_ms)) } else { location.clone() };

    let mut signals = StopSignals::listen()?;

    // Concurrent commands get the same sequence, so neither removes the backup of the other.
    let parent = if is_series { Some(location.clone()) } else { None };
    let sequence = tokio::select! {
        highest = highest_sequence(parent.clone()) => highest?.saturating_add(1),
        () = signals.received() => return Err(CliError::interrupted("no backup was made", INTERRUPTED)),
    };
    let start = BackupStart { wall_ms: began.wall_ms, sequence: &|| sequence };
    let WrittenBackup { client, manifest, .. } =
        write_backup(context, args, parent, &directory, start, &mut signals).await?;
    let took = SystemClock.now().mono.since(began.mono);

    // From here on, an interruption leaves a complete backup.
    let last_steps = async {
        if args.verify {
            conclude::verify(&client, &directory, began.mono).await?;
        }
        conclude::prune(args, &location, &manifest).await
    };
    let removed = tokio::select! {
        removed = last_steps => removed?,
        () = signals.received() => {
            let what = format!("{directory} is complete, but --verify or --keep has not finished");
            return Err(CliError::interrupted(what, INTERRUPTED));
        }
    };

    let text = result_text(args, &directory, &manifest, took, &removed);
    let mut result = summary(&directory, &manifest, took);
    result["verified"] = args.verify.into();
    result["removed"] = removed.into();
    context.show(result, text)
}

/// Returns the highest sequence in a series, or 0.
async fn highest_sequence(series: Option<Directory>) -> Result<u64, CliError> {
    let Some(series) = series else { return Ok(0) };
    blocking(move || {
        let highest = open_all(&series).and_then(|chains| series::highest_sequence(&chains));
        highest.map_err(|problem| CliError {
            what: format!("cannot create a backup in {series}"),
            ..rejection(&series, &[problem])
        })
    })
    .await
}

/// Describes a finished backup. `removed` names the old backups that `--keep` has removed.
fn result_text(
    args: &BackupCreateArgs,
    directory: &Directory,
    manifest: &Manifest,
    took: Duration,
    removed: &[String],
) -> String {
    let mut text = format!(
        "{directory} contains {} from {}; the backup took {}\n",
        number_of(manifest.keys(), "key"),
        number_of(manifest.keyspaces.len() as u64, "keyspace"),
        span(took)
    );
    if args.verify {
        text += "verified: the backup is complete and undamaged\n";
    }
    text.extend(removed.iter().map(|name| format!("removed the old backup {name}\n")));
    text
}

/// What places a new backup in its series.
#[derive(Clone, Copy)]
struct BackupStart<'a> {
    wall_ms: u64,
    /// Returns the sequence for a cut that has just been made.
    sequence: &'a dyn Fn() -> u64,
}

struct WrittenBackup {
    client: Client,
    manifest: Manifest,
    /// A continuous backup holds the cut, so that the groups keep the changes after it.
    cut_guard: Option<CutGuard>,
}

/// Writes a complete backup, or removes what it has written. `parent` is the series of the backup, if it has one.
async fn write_backup(
    context: &Context,
    args: &BackupCreateArgs,
    parent: Option<Directory>,
    directory: &Directory,
    start: BackupStart<'_>,
    signals: &mut StopSignals,
) -> Result<WrittenBackup, CliError> {
    let what = format!("cannot create the backup {directory}");

    // Reserve the directory. From then on, every failure must remove it again.
    let destination = directory.clone();
    let reserve = move || -> io::Result<BackupWriter> {
        if let Some(parent) = &parent {
            parent.create()?;
            series::check_is_no_backup(parent)?;
        }
        BackupWriter::create(&destination)
    };
    let writer = tokio::select! {
        writer = blocking(reserve) => writer.map_err(|error| storage_error(&what, &error))?,
        () = signals.received() => return Err(CliError::interrupted(&what, INTERRUPTED)),
    };

    // Copy the data, unless a signal arrives first.
    let background = BackgroundTasks::default();
    let written = tokio::select! {
        written = write_with_retries(context, args, &writer, start, &background) => written,
        () = signals.received() => Err(CliError::interrupted(&what, INTERRUPTED)),
    };

    // The file writers must end before the directory is renamed or removed.
    background.wait().await;
    match written {
        Ok(backup) => {
            blocking(move || writer.publish()).await.map_err(|error| storage_error(&what, &error))?;
            Ok(backup)
        }
        Err(failure) => {
            let cleanup = abandon(writer).await;
            Err(CliError { why: format!("{}; {cleanup}", failure.why), ..failure })
        }
    }
}

/// Removes an unfinished backup. Returns a message that says what happened to it.
async fn abandon(writer: BackupWriter) -> String {
    let directory = writer.directory().clone();
    let reason = match tokio::time::timeout(ABANDON_TIMEOUT, blocking(move || writer.abandon())).await {
        Ok(Ok(())) => return "the unfinished backup was removed".to_owned(),
        Ok(Err(error)) => error.to_string(),
        Err(_) => "the storage is not responding".to_owned(),
    };
    format!("the unfinished backup in {directory} could not be removed ({reason}): remove it")
}

/// Makes writes beyond the file size limit (`ulimit -f`) fail with an error, like writes to a full disk. Without a
/// handler, SIGXFSZ would kill the process.
fn handle_file_size_limit() -> Result<Signal, CliError> {
    let limit = SignalKind::from_raw(rustix::process::Signal::XFSZ.as_raw());
    signal(limit).or_fail("cannot handle signals")
}

/// Turns an I/O error in the backup directory into a failure with a remedy.
fn storage_error(what: &str, error: &io::Error) -> CliError {
    let remedy = match error.kind() {
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::FileTooLarge => {
            "free disk space, raise the quota or `ulimit -f`, or use a directory on another disk"
        }
        ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem => "use a writable directory",
        ErrorKind::NotFound | ErrorKind::NotADirectory => {
            "make sure that the parent directory exists, and repeat the command"
        }
        _ => return CliError::file(what, error),
    };
    CliError::file(what, error).remedy(remedy)
}

/// Writes the data files and the manifest. After a temporary failure, it starts again with a new cut.
async fn write_with_retries(
    context: &Context,
    args: &BackupCreateArgs,
    writer: &BackupWriter,
    start: BackupStart<'_>,
    background: &BackgroundTasks,
) -> Result<WrittenBackup, CliError> {
    let client = context.client().await?;

    // Files of different cuts must not mix, so each further attempt starts with an empty directory.
    let mut pauses = PAUSES.build();
    let (manifest, cut_guard) = loop {
        match copy_new_cut(context, &client, args, writer.directory(), start, background).await {
            Err(BackupError::Temporary(failure)) if let Some(pause) = pauses.next() => {
                note(format!("{failure}\nrestarting the backup with a new cut"));

                let writer = writer.clone();
                let cleared = background.write(move || writer.clear()).await;
                cleared.map_err(|error| storage_error("cannot remove the files written so far", &error))?;
                tokio::time::sleep(pause).await;
            }
            Err(BackupError::Temporary(failure) | BackupError::Permanent(failure)) => return Err(failure),
            Ok((manifest, cut_guard)) => break (manifest, args.follow.then_some(cut_guard)),
        }
    };

    // The manifest comes last, because it lists the files with their checksums.
    let writer = writer.clone();
    let completed = background.write(move || writer.complete(&manifest).map(|()| manifest)).await;
    let manifest = completed.map_err(|error| storage_error("cannot write the manifest", &error))?;
    Ok(WrittenBackup { client, manifest, cut_guard })
}

/// Why an attempt failed.
enum BackupError {
    /// A temporary failure. Another attempt with a new cut can succeed.
    Temporary(CliError),
    /// Another attempt would fail in the same way.
    Permanent(CliError),
}

impl BackupError {
    /// Decides whether a failed request is worth a new cut. An unreachable cluster is not.
    fn classify(what: &str, error: &Error) -> Self {
        let failure = CliError::client(what, error);
        let is_cut_lost = matches!(error.request_error(), Some(RequestError::SnapshotLost { .. }));
        let is_reachable = !matches!(error, Error::Unreachable { .. });
        match error.action() {
            ErrorAction::Retry if is_reachable => BackupError::Temporary(failure),
            _ if is_cut_lost => BackupError::Temporary(failure),
            _ => BackupError::Permanent(failure),
        }
    }
}

impl From<CliError> for BackupError {
    fn from(failure: CliError) -> Self {
        BackupError::Permanent(failure)
    }
}

/// Background tasks that can outlive a backup attempt: requests that release the cut on the nodes, and file writers.
#[derive(Clone, Default)]
struct BackgroundTasks {
    releases: TaskTracker,
    writers: TaskTracker,
}

impl BackgroundTasks {
    /// Starts a file writer at once, and returns its result.
    fn write<T, W>(&self, work: W) -> impl Future<Output = io::Result<T>> + use<T, W>
    where
        T: Send + 'static,
        W: FnOnce() -> io::Result<T> + Send + 'static,
    {
        let writing = self.writers.spawn_blocking(work);
        async { writing.await? }
    }

    /// Waits for the requests that release the cut, then for the file writers. Each wait times out after
    /// `CLEANUP_TIMEOUT`. The first wait can give up because nodes release the cut after 60 s anyway. The second needs
    /// a timeout because the storage can hang.
    async fn wait(&self) {
        self.releases.close();
        self.writers.close();
        if tokio::time::timeout(CLEANUP_TIMEOUT, self.releases.wait()).await.is_err() {
            note("cannot notify the nodes that the backup has ended; they release its snapshots within 60 s");
        }
        if tokio::time::timeout(CLEANUP_TIMEOUT, self.writers.wait()).await.is_err() {
            note("the storage is not responding; a backup file is still being written");
        }
    }
}

/// Makes a cut, and copies its keyspaces to `directory`. Returns the manifest, which is not written yet.
async fn copy_new_cut(
    context: &Context,
    client: &Client,
    args: &BackupCreateArgs,
    directory: &Directory,
    start: BackupStart<'_>,
    background: &BackgroundTasks,
) -> Result<(Manifest, CutGuard), BackupError> {
    let mut cut_guard = CutGuard::new(client, background);
    let retention = if args.follow { CutRetention::StateAndHistory } else { CutRetention::State };
    let cut = &cut_guard.begin(&selected_names(client, args).await?, retention).await?;
    let moment_ms = moment_of(cut);
    let sequence = (start.sequence)();
    let all_keyspaces = args.keyspace.is_empty();
    let metadata = read_metadata(client, all_keyspaces).await?;

    // Copy one keyspace after another. A dropped keyspace is an error only if the command has named it.
    let copier = CutCopier::new(cut, directory, background, args.rate, page_deadline(context));
    let mut keyspaces = Vec::new();
    let mut older = Vec::new();
    for keyspace in &cut.keyspaces {
        let what = format!("keyspace '{}' was dropped before it was saved", keyspace.name);
        match copier.save_keyspace(client, keyspace, args.follow).await? {
            SavedKeyspace::Groups(groups) => keyspaces.push(keyspace_entry(keyspace, groups)),
            SavedKeyspace::Unavailable(why) => {
                note(format!("warning: the backup continues without keyspace '{}': {why}", keyspace.name));
                keyspaces.push(keyspace_entry(keyspace, Vec::new()));
                older.push(OlderKeyspace { id: keyspace.id.0, name: keyspace.name.clone(), moment: None });
            }
            SavedKeyspace::Dropped if all_keyspaces => {
                note(format!("warning: {what}; the backup continues without it"))
            }
            SavedKeyspace::Dropped => return Err(dropped_error(&what)),
        }
    }
    copier.finish();
    if keyspaces.is_empty() {
        return Err(dropped_error("all keyspaces were dropped before they were saved"));
    }

    let continuous = ContinuousEntry {
        token: BASE64_STANDARD.encode(cut.token()),
        every_ms: args.every.as_millis() as u64,
        selection: args.keyspace.iter().cloned().collect(),
    };
    let manifest = Manifest {
        format: FORMAT,
        fulcrum: env!("CARGO_PKG_VERSION").to_owned(),
        cluster_id: cut.cluster_id.clone(),
        map_version: cut.map_version.0,
        cut: cut.name(),
        begun_at_ms: start.wall_ms,
        moment_ms,
        sequence,
        continuous: args.follow.then_some(continuous),
        ended_at_ms: SystemClock.now().wall_ms,
        all_keyspaces,
        metadata,
        keyspaces,
        older,
    };
    Ok((manifest, cut_guard))
}

/// Returns the names of `--keyspace`. For a continuous backup, a dropped keyspace must not prevent saving the others.
async fn selected_names(client: &Client, args: &BackupCreateArgs) -> Result<Vec<String>, CliError> {
    let mut names = args.keyspace.clone();
    if args.follow && names.len() > 1 {
        let listed = client.admin().list_keyspaces().await.or_fail("cannot list the keyspaces")?;
        names.retain(|name| listed.iter().any(|keyspace| keyspace.name == *name && !keyspace.dropping));
    }
    // An empty list would select all keyspaces.
    Ok(if names.is_empty() { args.keyspace.clone() } else { names })
}

/// Only a backup of all keyspaces contains the tokens and the placement settings.
async fn read_metadata(client: &Client, all_keyspaces: bool) -> Result<v1::BackupMetadata, BackupError> {
    let metadata = client.admin().backup_metadata().await;
    let metadata = metadata.map_err(|error| BackupError::classify("cannot read the tokens and settings", &error))?;
    Ok(if all_keyspaces { metadata } else { v1::BackupMetadata { instance: metadata.instance, ..Default::default() } })
}

/// Returns the time of a cut that has just been made.
fn moment_of(cut: &Cut) -> u64 {
    moment_at(SystemClock.now().wall_ms, cut.router_time_ms, cut.groups.iter().map(|group| group.time_ms).collect())
}

/// Only a wall clock proves that a write began after the cut. The groups' time can lag slightly, and stays ahead for
/// weeks after a clock was ahead. It therefore only decides between two wall clocks that disagree.
fn moment_at(own_ms: u64, router_ms: u64, mut groups_ms: Vec<u64>) -> u64 {
    const DIFFERENCE_MAX_MS: u64 = 10_000;
    groups_ms.sort_unstable();
    let agrees_with_groups =
        |ms: u64| groups_ms.get(groups_ms.len() / 2).is_some_and(|at| at.abs_diff(ms) <= DIFFERENCE_MAX_MS);
    let is_outvoted =
        own_ms.abs_diff(router_ms) > DIFFERENCE_MAX_MS && agrees_with_groups(router_ms) && !agrees_with_groups(own_ms);
    if is_outvoted { router_ms + 1 } else { own_ms + 1 }
}

/// Whether a cut has omitted an ordered keyspace, because one of its groups was unavailable.
fn is_omitted(cut: &Cut, keyspace: &KeyspaceInfo) -> bool {
    keyspace.options.mode.is_ordered() && cut.groups.iter().all(|group| group.keyspace != keyspace.id)
}

/// Describes a saved keyspace for the manifest.
fn keyspace_entry(keyspace: &KeyspaceInfo, groups: Vec<GroupEntry>) -> KeyspaceEntry {
    let receipt = match keyspace.options.mode {
        Mode::Async => ASYNC_RECEIPT,
        Mode::Leaderless => LEADERLESS_RECEIPT,
        Mode::Sync | Mode::Raft | Mode::Paxos => STRICT_RECEIPT,
    };
    KeyspaceEntry {
        name: keyspace.name.clone(),
        id: keyspace.id.0,
        receipt: receipt.to_owned(),
        settings: (&keyspace.options).into(),
        keys: groups.iter().map(|group| group.keys).sum(),
        bytes: groups.iter().map(|group| group.bytes).sum(),
        groups,
    }
}

fn dropped_error(why: &str) -> BackupError {
    let failure = CliError::new(Exit::Failed, "UNKNOWN_KEYSPACE", "cannot complete the backup", why);
    failure.remedy("see `fulcrum keyspace list`").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_single_wrong_clock_changes_the_time_of_a_moment() {
        for wrong_ms in [0, 9_000_000] {
            assert_eq!(moment_at(wrong_ms, 50_300, vec![50_000, wrong_ms, 50_000]), 50_301);
            assert_eq!(moment_at(50_400, wrong_ms, vec![50_000, wrong_ms, 50_000]), 50_401);
            assert_eq!(moment_at(50_400, 50_300, vec![wrong_ms]), 50_401);
            assert_eq!(moment_at(50_400, wrong_ms, Vec::new()), 50_401);
        }
    }
}

//! `fulcrum backup create --follow`: keeps a series of chains current, until a signal arrives.
//!
//! The continuous backup has no state outside the series. It continues the newest chain, and begins a new one when that
//! is due, damaged or has a gap. The old chain goes on until the new one has caught up, so a full backup costs no
//! moments.

use super::changes::IncrementError;
use super::increments::ChainWriter;
use super::{BackupStart, WrittenBackup, selected_names, write_backup};
use crate::args::BackupCreateArgs;
use crate::backup::chain::{OpenedChain, open_all};
use crate::backup::check::ProblemKind;
use crate::backup::manifest::{FORMAT, KeyspaceEntry, Moment, OlderKeyspace};
use crate::backup::series::{SeriesClock, highest_sequence};
use crate::backup::storage::Directory;
use crate::backup::times::{name_at, show_time};
use crate::backup::{Manifest, Problem, writer};
use crate::commands::backup::{DAMAGED, blocking, conclude, rejection};
use crate::context::{CommandResult, Context, note};
use crate::exit::{CliError, Exit};
use crate::render::{bytes, number_of, span};
use crate::stop_signals::StopSignals;
use backon::{BackoffBuilder, ExponentialBuilder, Retryable};
use fulcrum_client::Client;
use fulcrum_os::clock::{Clock, SystemClock};
use fulcrum_types::KeyspaceId;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};
use tokio_util::task::TaskTracker;

/// The pause after a failure doubles from 1 s: up to `--every` for increments, and up to 30 s for everything else.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSES: ExponentialBuilder =
    ExponentialBuilder::new().with_min_delay(PAUSE_MIN).with_max_delay(Duration::from_secs(30)).without_max_times();
/// The continuous backup warns of a history below these limits.
const SHORT_HISTORY: Duration = Duration::from_secs(3_600);
const SHORT_HISTORY_BYTES: u64 = 1_000_000_000;

pub(super) async fn run(context: &Context, args: &BackupCreateArgs, series: Directory) -> CommandResult {
    let mut signals = StopSignals::listen()?;
    let continuous = ContinuousBackup {
        context,
        args,
        series,
        clock: SeriesClock::start(),
        full_backups: TaskTracker::new(),
        has_succeeded: Cell::new(false),
        unfollowed: Cell::default(),
        warnings: RefCell::default(),
    };

    // An unfinished full backup gets the signal too, and removes its files.
    let stopped = async {
        signals.received().await;
        continuous.full_backups.close();
        continuous.full_backups.wait().await;
    };
    tokio::select! {
        ended = continuous.follow_series() => ended,
        () = stopped => Ok(Exit::Ok),
    }
}

fn warn_of_retry(failure: &CliError, pause: Duration) {
    if failure.exit != Exit::Interrupted {
        let failure = CliError { remedy: None, ..failure.clone() };
        note(format!("warning: {failure}; trying again in {}", span(pause)));
    }
}

struct ContinuousBackup<'a> {
    context: &'a Context,
    args: &'a BackupCreateArgs,
    series: Directory,
    clock: SeriesClock,
    full_backups: TaskTracker,
    has_succeeded: Cell<bool>,
    /// A full backup that has got no increment. The next one replaces it, so that repeated gaps fill no storage.
    unfollowed: Cell<Option<Directory>>,
    /// Those that have been printed.
    warnings: RefCell<BTreeSet<String>>,
}

impl ContinuousBackup<'_> {
    /// Returns only for a mistake in the arguments.
    async fn follow_series(&self) -> CommandResult {
        let client = &self.persist(|| self.context.client()).await?;
        let mut old = None;
        let mut newest = 0;
        loop {
            let continue_old = async {
                self.follow_until(client, old, self.args.every, Duration::MAX).await?;
                std::future::pending().await
            };
            let new = tokio::select! {
                new = self.persist(|| self.next_chain(client, newest)) => new?,
                failed = continue_old => return failed,
            };

            let manifest = new.manifest.clone();
            newest = manifest.sequence;
            let following = self.follow_until(client, Some(new), self.args.every, self.args.full_every);
            old = tokio::join!(following, self.prune(&manifest)).0?;
        }
    }

    /// Repeats an attempt until it succeeds.
    async fn persist<T, F: Future<Output = Result<T, CliError>>>(
        &self,
        attempt: impl Fn() -> F,
    ) -> Result<T, CliError> {
        attempt.retry(PAUSES).when(|failure| self.may_pass(failure)).notify(warn_of_retry).await
    }

    /// Returns false if no attempt has succeeded yet, and only the user can remove the cause.
    fn may_pass(&self, failure: &CliError) -> bool {
        let is_mistake = match failure.code.as_str() {
            "USAGE" | "UNAUTHENTICATED" | "PERMISSION_DENIED" | "UNKNOWN_KEYSPACE" => true,
            "FILE" => failure.remedy.is_some(),
            _ => false,
        };
        !is_mistake || self.has_succeeded.get()
    }

    /// Continues a chain that began after a sequence, or begins one. Two commands thus share their full backups.
    async fn next_chain(&self, client: &Client, after: u64) -> Result<ChainWriter, CliError> {
        let newest = self.open_newest(after).await?;
        match self.follow_until(client, newest, Duration::ZERO, Duration::ZERO).await? {
            Some(chain) => Ok(chain),
            None => self.begin_chain(client).await,
        }
    }

    async fn open_newest(&self, after: u64) -> Result<Option<ChainWriter>, CliError> {
        let series = self.series.clone();
        let names = self.args.keyspace.iter().cloned().collect();
        let opened = async {
            let chains = blocking(move || open_all(&series)).await?;
            self.clock.observe(highest_sequence(&chains)?);
            blocking(move || newest_chain(chains, &names, after)).await
        };
        match opened.await {
            Ok(chain) => Ok(chain),
            Err(problem) if problem.kind == ProblemKind::Unreadable => {
                Err(CliError { remedy: None, ..rejection(&self.series, &[problem]) })
            }
            Err(Problem { file, reason, .. }) => {
                note(format!("warning: cannot continue the newest backup: {file}: {reason}"));
                Ok(None)
            }
        }
    }

    /// Makes a full backup and its first increment.
    async fn begin_chain(&self, client: &Client) -> Result<ChainWriter, CliError> {
        let args = self.args;
        let began = SystemClock.now();
        let directory = self.series.child(&name_at(began.wall_ms));
        let mut signals = StopSignals::listen()?;
        let start = BackupStart { wall_ms: began.wall_ms, sequence: &|| self.clock.next() };
        let writing = write_backup(self.context, args, Some(self.series.clone()), &directory, start, &mut signals);
        let WrittenBackup { manifest, cut_guard, .. } = self.full_backups.track_future(writing).await?;
        self.has_succeeded.set(true);

        note(format!("{directory} is complete, with {}", number_of(manifest.keys(), "key")));
        if args.verify {
            match conclude::verify(client, &directory, began.mono).await {
                Err(failure) if failure.code == DAMAGED => return Err(failure),
                Err(failure) => note(format!("warning: {failure}")),
                Ok(()) => {}
            }
        }
        if let Some(replaced) = self.unfollowed.take() {
            drop(blocking(move || writer::remove(&replaced)).await);
        }

        let chain = ChainWriter::new(directory.clone(), manifest, &[], cut_guard);
        self.follow_until(client, chain, Duration::ZERO, Duration::ZERO).await?.ok_or_else(|| {
            self.unfollowed.set(Some(directory));
            let why = "the cluster has not kept the changes since its start";
            CliError::new(Exit::Failed, "COMPACTED", "cannot follow the new backup", why)
        })
    }

    /// Adds increments after `delay`, until the chain covers `length`. Returns `None` after a gap.
    async fn follow_until(
        &self,
        client: &Client,
        chain: Option<ChainWriter>,
        delay: Duration,
        length: Duration,
    ) -> Result<Option<ChainWriter>, CliError> {
        let Some(mut chain) = chain else { return Ok(None) };
        let mut due = Instant::now() + delay;
        let backoff = PAUSES.with_max_delay(self.args.every.max(PAUSE_MIN));
        let mut pauses = backoff.build();

        loop {
            sleep_until(due).await;
            let began = Instant::now();
            match self.append(client, &mut chain, began).await {
                Ok(()) if length_of(&chain) >= length => return Ok(Some(chain)),
                Ok(()) => {
                    due = began + self.args.every;
                    pauses = backoff.build();
                }
                Err(IncrementError::Temporary(failure)) if !self.may_pass(&failure) => return Err(failure),
                Err(IncrementError::Temporary(failure)) => {
                    let pause = pauses.next().expect("the pauses have no limit");
                    warn_of_retry(&failure, pause);
                    due = Instant::now() + pause;
                }
                Err(IncrementError::Gap(reason)) => {
                    let end = show_time(chain.last_moment().time_ms);
                    note(format!("warning: {} ends at {end}: {reason}; changing to a new chain", chain.directory));
                    return Ok(None);
                }
            }
        }
    }

    async fn append(&self, client: &Client, chain: &mut ChainWriter, began: Instant) -> Result<(), IncrementError> {
        let names = selected_names(client, self.args).await.map_err(IncrementError::Temporary)?;
        chain.append(client, &names, self.args.verify, &self.clock).await?;
        self.has_succeeded.set(true);
        chain.check(&self.clock).await?;

        let warnings = chain.keyspaces().iter().flat_map(|keyspace| [keyspace.caveat(), short_history(keyspace)]);
        warnings.flatten().for_each(|warning| self.warn_once(warning));
        for name in self.args.keyspace.iter().filter(|name| !names.contains(name)) {
            self.warn_once(format!("keyspace '{name}' does not exist; the backup continues without it"));
        }
        if self.context.global.verbose > 0 {
            note(format!("stored the moment {}", show_time(chain.last_moment().time_ms)));
        }

        let age = began.elapsed();
        let age_of =
            |data: Moment| age + Duration::from_millis(chain.last_moment().time_ms.saturating_sub(data.time_ms));
        let with_age = |keyspace: &OlderKeyspace| (KeyspaceId(keyspace.id), keyspace.moment.map(age_of));
        let older = Vec::from_iter(chain.older().iter().map(with_age));
        if names.is_empty()
            && let Err(error) = client.admin().record_restorable_moment(age, &older).await
        {
            note(format!("warning: the newest moment is stored, but no router exports its time: {error}"));
        }
        Ok(())
    }

    async fn prune(&self, newest: &Manifest) {
        if let Err(failure) = conclude::prune(self.args, &self.series, newest).await {
            note(format!("warning: {failure}"));
        }
    }

    fn warn_once(&self, warning: String) {
        if self.warnings.borrow_mut().insert(warning.clone()) {
            note(format!("warning: {warning}"));
        }
    }
}

/// The time that a chain covers. Its sequences omit the time without a continuous backup, and its times can be wrong.
/// The longer one counts, because an early full backup is harmless.
fn length_of(chain: &ChainWriter) -> Duration {
    let first = Moment::of(&chain.manifest);
    let last = chain.last_moment();
    Duration::from_millis(last.sequence.saturating_sub(first.sequence).max(last.time_ms.saturating_sub(first.time_ms)))
}

/// Opens the newest chain of these keyspaces, if it began after a sequence and all its files exist. It blocks.
fn newest_chain(
    opened: Vec<OpenedChain>,
    names: &BTreeSet<String>,
    after: u64,
) -> Result<Option<ChainWriter>, Problem> {
    let is_usable = |manifest: &Manifest| {
        manifest.format == FORMAT
            && manifest.sequence > after
            && manifest.continuous.as_ref().is_some_and(|continuous| continuous.selection == *names)
    };
    // A restore does not pass a last backup that it cannot open, so an older chain must not continue.
    if let Some((_, Err(problem))) = opened.last()
        && !matches!(problem.kind, ProblemKind::Absent | ProblemKind::Unfinished)
    {
        return Err(problem.clone());
    }

    let usable =
        opened.into_iter().filter_map(|(_, chain)| chain.ok()).filter(|chain| is_usable(&chain.backup.manifest));
    let Some(chain) = usable.max_by_key(|chain| chain.first()) else { return Ok(None) };
    let last = chain.last_moment();

    // Another continuous backup may have replaced an idle increment since the listing.
    let path = chain.path(last).or_else(|_| chain.path(chain.last_change(last)))?;
    if let Some(problem) = chain.first_problem_of_listing(last) {
        return Err(problem);
    }

    note(format!("continuing {} after {}", chain.backup.directory, show_time(last.time_ms)));
    Ok(ChainWriter::new(chain.backup.directory, chain.backup.manifest, &path, None))
}

/// Says how long the continuous backup may be absent, if that is short.
fn short_history(keyspace: &KeyspaceEntry) -> Option<String> {
    let settings = &keyspace.settings;
    let age = settings.history_ms.map(Duration::from_millis);
    let size = settings.history_bytes.into_iter().chain(settings.max_bytes).min();
    let limit = match (age, size) {
        _ if keyspace.is_leaderless() => return None,
        (_, Some(size)) if size < SHORT_HISTORY_BYTES => bytes(size),
        (Some(age), _) if age < SHORT_HISTORY => span(age),
        (None, _) if settings.history_bytes.is_none() => "36 MiB per group".to_owned(),
        _ => return None,
    };

    let name = &keyspace.name;
    Some(format!(
        "keyspace '{name}' keeps at most {limit} of changes if the continuous backup stops for over 1 minute; \
         more cause a gap; see its options history, history_bytes and max_bytes"
    ))
}

//! Runs the command of `fulcrum try`, each time against a new cluster.

use super::events::last_events;
use super::output::{Capture, Output};
use crate::args::TryArgs;
use crate::child::{Child, hangups};
use crate::commands::apply::file::{self, Declaration};
use crate::context::{Context, note};
use crate::exit::{CliError, OrFail};
use crate::render::span;
use crate::stop_signals::StopSignals;
use fulcrum_client::KeyspaceSpec;
use fulcrum_lab::trial::{EventKind, Keyspaces, Trial, TrialOptions, TrialReport};
use std::fs::File;
use std::io;
use std::process::{Command, Stdio};
use std::time::Duration;
use tokio::signal::unix::Signal;
use tokio::time::{Instant, sleep};

/// The cluster has neither encryption nor tokens, and the credentials of another cluster must not reach it.
const CLEARED: [&str; 6] = ["TOKEN", "TOKEN_FILE", "TLS_CA", "TLS_CERT", "TLS_KEY", "TLS_SERVER_NAME"];
/// The time between SIGTERM and SIGKILL for the processes that a run leaves.
const GRACE: Duration = Duration::from_secs(2);
/// A later run counts as failed after this time plus ten times that of the longest run. A program can wait forever for
/// a value that it has missed.
const PATIENCE: Duration = Duration::from_secs(120);
/// The exit code of such a run, as with the program `timeout`.
const TIMED_OUT: u8 = 124;

/// The result of one run.
pub(super) struct Run {
    pub code: u8,
    pub report: TrialReport,
    number: u64,
    /// `None` if the user has seen the output.
    capture: Option<Capture>,
}

impl Run {
    pub fn has_passed(&self) -> bool {
        self.code == 0
    }

    pub fn keep_output(self) -> Result<Output, CliError> {
        Output::keep(self.number, self.capture)
    }
}

pub(super) struct Runner<'a> {
    context: &'a Context,
    pub args: &'a TryArgs,
    /// The options of the first run.
    pub options: TrialOptions,
    /// Number of runs so far.
    pub runs: u64,
    longest: Duration,
    declarations: Vec<Declaration>,
    signals: StopSignals,
    hangups: Option<Signal>,
}

impl<'a> Runner<'a> {
    pub fn new(context: &'a Context, args: &'a TryArgs) -> Result<Self, CliError> {
        let declarations = args.apply.as_deref().map(file::read).transpose()?.unwrap_or_default();
        let options = TrialOptions {
            nodes: args.nodes,
            seed: args.seed.unwrap_or_else(|| fastrand::u64(..1_000_000)),
            kinds: EventKind::DEFAULT.iter().chain(&args.with).copied().collect(),
            keyspaces: Keyspaces::ALL,
            default_levels: Vec::new(),
        };
        let signals = StopSignals::listen()?;
        let longest = Duration::ZERO;
        Ok(Self { context, args, options, runs: 0, longest, declarations, signals, hangups: hangups()? })
    }

    /// Runs the command with all events, and shows its output.
    pub async fn first(&mut self) -> Result<Run, CliError> {
        self.run(self.options.clone()).await
    }

    /// Runs the command without events. Returns `None` if no run is left.
    pub async fn calm(&mut self) -> Result<Option<Run>, CliError> {
        self.again("on a calm cluster", |options| options.kinds.clear()).await
    }

    /// Runs the command with changed options. Returns `None` if no run is left.
    pub async fn again(&mut self, how: &str, change: impl FnOnce(&mut TrialOptions)) -> Result<Option<Run>, CliError> {
        if self.runs >= self.args.runs {
            return Ok(None);
        }
        let mut options = self.options.clone();
        change(&mut options);
        let began = Instant::now();
        let run = self.run(options).await?;
        if run.has_passed() && !run.report.is_reached {
            let why = format!("run {} passed, but it neither read nor wrote a key", self.runs);
            return Err(CliError::usage("cannot repeat the command", why).remedy("turn off caches of test results"));
        }
        let verb = if run.has_passed() { "passed" } else { "failed" };
        note(format!("  run {}, {how}: {verb} in {}", self.runs, span(began.elapsed())));
        Ok(Some(run))
    }

    async fn run(&mut self, options: TrialOptions) -> Result<Run, CliError> {
        self.runs += 1;
        let is_shown = self.runs == 1 || self.context.global.verbose > 0;
        let capture = if is_shown { None } else { Some(Capture::new()?) };
        let streams = capture.as_ref().map(Capture::streams).transpose()?;

        let trial = Trial::start(options).await.map_err(|error| CliError::start("cannot start the cluster", &error))?;
        let code = self.supervise(&trial, streams).await;
        let report = trial.finish().await;
        // A program can wait forever because of an event, and the first run has no time limit.
        if code.is_err() && self.runs == 1 && !report.events.is_empty() && !self.context.json() {
            note(format!("\n{}", last_events(&report.events)));
        }
        Ok(Run { code: code?, report, number: self.runs, capture })
    }

    /// Creates the keyspaces, runs the command, and ends all processes that it has started.
    async fn supervise(&mut self, trial: &Trial, streams: Option<[File; 2]>) -> Result<u8, CliError> {
        for Declaration { name, spec, .. } in &self.declarations {
            // The file may be that of a production cluster, and this one has no zones.
            let spec = KeyspaceSpec { zones: None, primary_zone: None, ..spec.clone() };
            let created = trial.direct_client().admin().ensure_keyspace(name, spec).await;
            created.or_fail(format!("cannot create keyspace '{name}'"))?;
        }

        let began = Instant::now();
        let mut child = Child::start(&self.args.command, |command| self.prepare(command, trial, streams))?;
        let code = tokio::select! {
            // Ctrl-C reaches the command too. Its end must not count as a failure.
            biased;
            () = self.signals.received() => None,
            Some(()) = async { self.hangups.as_mut()?.recv().await } => None,
            code = child.exit_code() => Some(code),
            () = sleep(PATIENCE + 10 * self.longest), if self.runs > 1 => Some(TIMED_OUT),
        };
        if code != Some(TIMED_OUT) {
            self.longest = self.longest.max(began.elapsed());
        }
        child.end_all(sleep(GRACE)).await;
        let why = "the command and its children were ended, and the cluster was deleted";
        code.ok_or_else(|| CliError::interrupted(format!("stopped by a signal (--seed {})", self.options.seed), why))
    }

    fn prepare<'c>(&self, command: &'c mut Command, trial: &Trial, streams: Option<[File; 2]>) -> &'c mut Command {
        for name in CLEARED {
            command.env_remove(format!("FULCRUM_{name}"));
        }
        // The packages' helpers for tests start a cluster of their own unless they find `FULCRUM_TRY`.
        command.envs(["FULCRUM_ROUTER", "FULCRUM_TRY"].map(|name| (name, trial.address().to_string())));
        command.env("FULCRUM_TRY_SETUP", trial.setup_address().to_string());

        if self.runs > 1 {
            command.stdin(Stdio::null());
        }
        if let Some([stdout, stderr]) = streams {
            command.stdout(stdout).stderr(stderr);
        } else if self.context.json() {
            command.stdout(io::stderr());
        }
        command
    }
}

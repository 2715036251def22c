//! Runs the test programs of the workspace.
//!
//! `cargo test` runs one program after the other, with one thread per core. Tests with clusters mostly wait for timers,
//! so they run here with more threads. Tests that only compute run beside them, at the lowest priority.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Mutex};
use std::thread::Scope;
use std::time::Duration;

use anyhow::Result;
use serde::Deserialize;

use crate::process;
use crate::report::measured;

/// The crates whose tests have no time limits, by folder.
const COMPUTING: [&str; 5] =
    ["common/types", "common/cluster", "shard-node/replication", "coordinator/two-phase", "tests/sim"];
/// The crate with the tests in [`ALONE`].
const END_TO_END: &str = "tests/end-to-end";
/// Tests that compare latencies. Another cluster would distort them.
const ALONE: &str = "processes::hostile";
const THREADS_PER_CORE: usize = 2;
/// Number of computing programs that run at a time. A single one leaves cores idle while its longest test runs.
const BACKGROUND_PROGRAMS: usize = 2;

/// A line of `cargo test --no-run --message-format json` that describes a program.
#[derive(Deserialize)]
struct Artifact {
    executable: PathBuf,
    manifest_path: PathBuf,
    profile: Profile,
}

#[derive(Deserialize)]
struct Profile {
    test: bool,
}

/// A command, and its name in the report.
pub(crate) type Job = (String, Command);

/// The exit code and output of a job in the background, and its duration.
pub(crate) type Outcome = (Result<(u8, String)>, Duration);

/// The commands that run all tests except doctests.
#[derive(Default)]
pub(crate) struct Suite {
    /// Tests that use real time.
    pub(crate) timed: Vec<Job>,
    /// Tests that only compute.
    pub(crate) computing: Vec<Job>,
}

impl Suite {
    /// Reads the messages of a build in the workspace `root`.
    pub(crate) fn of(messages: &str, root: &Path) -> Self {
        let artifacts = messages.lines().filter_map(|line| serde_json::from_str::<Artifact>(line).ok());
        let mut programs: Vec<Artifact> = artifacts.filter(|artifact| artifact.profile.test).collect();
        programs.sort_by_key(|program| (program.manifest_path.clone(), program.executable.clone()));
        let threads = THREADS_PER_CORE * std::thread::available_parallelism().map_or(2, usize::from);
        let mut suite = Self::default();
        for Artifact { executable, manifest_path, .. } in &programs {
            let folder = manifest_path.parent().unwrap_or(root);
            let file = executable.file_name().unwrap_or_default().to_string_lossy();
            let program = file.split('-').next().unwrap_or_default();
            let name = format!("{} ({program})", folder.strip_prefix(root).unwrap_or(folder).display());
            let job = |name: &str, mut command: Command, flags: &[&str]| {
                command.args(flags).current_dir(folder).env("CARGO_MANIFEST_DIR", folder);
                (name.to_owned(), command)
            };
            if COMPUTING.iter().any(|computing| folder.ends_with(computing)) {
                suite.computing.push(job(&name, in_idle_time(executable), &[]));
                continue;
            }
            let flags = ["--skip", ALONE, "--test-threads", &threads.to_string()];
            suite.timed.push(job(&name, Command::new(executable), &flags));
            if folder.ends_with(END_TO_END) {
                suite.timed.push(job(ALONE, Command::new(executable), &[ALONE]));
            }
        }
        suite
    }
}

/// Starts jobs in their order, [`BACKGROUND_PROGRAMS`] at a time. Returns the name of each, and a receiver for its end.
pub(crate) fn start_in_background<'scope>(
    scope: &'scope Scope<'scope, '_>,
    jobs: Vec<Job>,
) -> Vec<(String, Receiver<Outcome>)> {
    let mut queue = Vec::new();
    let mut outcomes = Vec::new();
    for (name, command) in jobs {
        let (finished, outcome) = channel();
        queue.push((command, finished));
        outcomes.push((name, outcome));
    }

    let queue = Arc::new(Mutex::new(queue.into_iter()));
    for _ in 0..BACKGROUND_PROGRAMS {
        let queue = queue.clone();
        let next_job = move || queue.lock().ok()?.next();
        scope.spawn(move || {
            while let Some((command, finished)) = next_job() {
                // The receiver is gone after an interruption.
                if finished.send(measured(|| process::run_silently(command))).is_err() {
                    return;
                }
            }
        });
    }
    outcomes
}

/// Returns a command that runs a program at the lowest priority, so that it does not delay tests with time limits.
pub(crate) fn in_idle_time(program: &Path) -> Command {
    let mut command = Command::new("nice");
    command.args(["-n", "19"]).arg(program);
    command
}

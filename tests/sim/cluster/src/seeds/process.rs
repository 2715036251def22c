//! Runs each seed in a process of its own.
//!
//! Simulations in one process share global state. For example, tokio numbers all tasks with one counter, and drops the
//! tasks of a crashed host in an order that depends on their numbers. A search could then find what no replay shows.

use super::{Outcome, simulate};
use fulcrum_lab::checked_load::judge::Check;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::{env, fs};

/// The variable in which the child process gets its [`Job`].
const JOB: &str = "SIMULATED_CLUSTER_JOB";
/// The test that calls [`serve_parent`].
const ENTRY: &str = "seeds::long_search_of_seeds";

#[derive(Serialize, Deserialize)]
struct Job {
    seed: u64,
    /// The name of a planted bug.
    bug: Option<String>,
    outcome_file: PathBuf,
}

/// Runs a seed. A panic counts as a failed check, so that a search continues.
pub(super) fn run(seed: u64, bug: Option<&str>) -> Outcome {
    let folder = tempfile::tempdir().unwrap();
    let job = Job { seed, bug: bug.map(str::to_owned), outcome_file: folder.path().join("outcome.json") };

    let mut command = Command::new(env::current_exe().unwrap());
    command.args(["--ignored", "--nocapture", "--exact", ENTRY]).env(JOB, serde_json::to_string(&job).unwrap());
    if env::var_os("LOG").is_some() {
        command.stdout(Stdio::inherit());
    }
    let output = command.output().unwrap();
    if output.status.success() {
        return serde_json::from_slice(&fs::read(job.outcome_file).unwrap()).unwrap();
    }

    let mut check = Check::new("nothing panics", 1, "runs");
    check.add_violation(format!("{}: {}", output.status, String::from_utf8_lossy(&output.stderr)));
    Outcome { checks: vec![check], ..Outcome::default() }
}

/// Runs the job of this process. Returns false if it has none.
pub(super) fn serve_parent() -> bool {
    let Ok(job) = env::var(JOB) else { return false };
    let job: Job = serde_json::from_str(&job).unwrap();
    let outcome = fulcrum_sim_hosts::run(job.seed, async || {
        #[cfg(planted)]
        let _active = job.bug.as_deref().map(fulcrum_types::planted::activate);
        simulate(job.seed).await
    });
    fs::write(job.outcome_file, serde_json::to_vec(&outcome).unwrap()).unwrap();
    true
}

//! Builds test programs, and selects their tests.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use serde::Deserialize;

use super::jobs::{Job, Jobs};
use crate::process;
use crate::workspace::root;

/// The crates whose tests have no limits on real time, by folder.
const COMPUTING: [&str; 9] = [
    "common/types",
    "common/advice",
    "common/cluster",
    "shard-node/replication",
    "shard-node/node",
    "coordinator/two-phase",
    "lab/checker",
    "tests/fuzz",
    "tests/sim",
];
/// The crate with the tests in [`ALONE`].
const END_TO_END: &str = "tests/end-to-end";
/// Tests that compare latencies. Another cluster would distort them.
const ALONE: &str = "processes::hostile";
/// Tests with clusters often wait, so they run with more threads than cores.
const THREADS_PER_CORE: usize = 2;

/// A line of `cargo --message-format json` that describes the output of the compiler.
#[derive(Deserialize)]
struct Artifact {
    executable: Option<PathBuf>,
    manifest_path: PathBuf,
    target: Target,
    profile: Profile,
    /// Whether cargo has reused it.
    fresh: bool,
}

#[derive(Deserialize)]
struct Target {
    name: String,
}

#[derive(Deserialize)]
struct Profile {
    test: bool,
}

/// A program that contains tests.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TestProgram {
    /// The folder of its crate, relative to the workspace.
    folder: PathBuf,
    /// The name of its cargo target.
    target: String,
    executable: PathBuf,
}

/// Builds the programs of a `cargo test` command in the folder `workspace`, without running them.
pub(super) fn build(command: &mut Command, workspace: &Path) -> Result<Vec<TestProgram>> {
    let mut programs = Vec::new();
    for Artifact { executable, manifest_path, target, profile, .. } in artifacts(command)? {
        if !profile.test {
            continue;
        }
        let Some(executable) = executable else { continue };
        let folder = manifest_path.parent().unwrap_or(workspace);
        let folder = folder.strip_prefix(workspace).unwrap_or(folder);
        programs.push(TestProgram { folder: folder.to_owned(), target: target.name, executable });
    }
    programs.sort();
    Ok(programs)
}

/// Builds the programs of a `cargo test` command. Returns the targets that cargo could not reuse.
pub(super) fn compiled_by(command: &mut Command) -> Result<Vec<String>> {
    let compiled = artifacts(command.arg("--quiet"))?.into_iter().filter(|artifact| !artifact.fresh);
    Ok(compiled.map(|artifact| artifact.target.name).collect())
}

fn artifacts(command: &mut Command) -> Result<Vec<Artifact>> {
    let output = process::output_of(command.args(["--no-run", "--message-format", "json-render-diagnostics"]))?;
    let messages = String::from_utf8_lossy(&output);
    Ok(messages.lines().filter_map(|line| serde_json::from_str(line).ok()).collect())
}

impl TestProgram {
    /// Adds the jobs that run the tests of this program.
    pub(super) fn add_jobs(&self, includes_ignored: bool, jobs: &mut Jobs) {
        let mut flags = vec!["--skip", ALONE];
        flags.extend(includes_ignored.then_some("--include-ignored"));
        self.add(format!("{} ({})", self.folder.display(), self.target), &flags, jobs);

        if self.folder == Path::new(END_TO_END) {
            self.add(ALONE.to_owned(), &[ALONE], jobs);
        }
    }

    fn add(&self, name: String, flags: &[&str], jobs: &mut Jobs) {
        let folder = root().join(&self.folder);
        let mut command = Command::new(&self.executable);
        command.args(flags).current_dir(&folder).env("CARGO_MANIFEST_DIR", &folder);
        if COMPUTING.iter().any(|computing| self.folder == Path::new(computing)) {
            return jobs.computing.push(Job { name, command });
        }

        let threads = THREADS_PER_CORE * std::thread::available_parallelism().map_or(2, usize::from);
        command.args(["--test-threads", &threads.to_string()]);
        jobs.timed.push(Job { name, command });
    }
}

//! Records the started processes, and checks whether they still run.
//!
//! The ledger is saved directly after each start, so that `down` also stops the processes of an interrupted `up`.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use fulcrum_test_support::cluster::Role;
use fulcrum_test_support::process::{Identity, Process, last_lines};
use fulcrum_test_support::wait::until;
use serde::{Deserialize, Serialize};

use super::plan::{Member, Plan};

const FILE: &str = "processes.json";
/// Time limit for a process to become ready. It is long enough for a busy machine.
const READY_WITHIN: Duration = Duration::from_secs(90);

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Ledger {
    #[serde(skip)]
    pub(crate) folder: PathBuf,
    pub(crate) plan: Plan,
    pub(crate) started: Vec<Started>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Started {
    pub(crate) name: String,
    pub(crate) role: Role,
    pub(crate) process: Identity,
    pub(crate) address: String,
    /// The address of the metrics and the health checks.
    pub(crate) metrics: String,
}

impl Ledger {
    /// Reads the ledger of a folder. It is empty if the file does not exist.
    pub(crate) fn load(folder: &Path) -> Result<Self> {
        let file = folder.join(FILE);
        let mut ledger = match std::fs::read(&file) {
            Ok(bytes) => serde_json::from_slice(&bytes).with_context(|| {
                format!("cannot read {}; stop the cluster's processes by hand, then remove the file", file.display())
            })?,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ledger::default(),
            Err(error) => return Err(error).with_context(|| format!("cannot read {}", file.display())),
        };
        ledger.folder = folder.to_owned();
        Ok(ledger)
    }

    fn log(&self, name: &str) -> PathBuf {
        self.folder.join("logs").join(format!("{name}.log"))
    }

    pub(crate) fn any_running(&self) -> bool {
        self.started.iter().any(|one| one.process.is_running())
    }

    pub(crate) fn running(&self, name: &str) -> Option<&Started> {
        self.started.iter().find(|one| one.name == name && one.process.is_running())
    }

    /// Starts a process and records it.
    pub(crate) fn start(&mut self, member: &Member, mut command: Command) -> Result<()> {
        println!("starting {}", member.name);
        // Use a separate process group, so that Ctrl-C does not stop the cluster.
        command.process_group(0);
        let process = Process::start(command, &self.log(&member.name))?.detach();
        self.started.retain(|one| one.name != member.name);
        let (address, metrics) = (member.address(), member.metrics());
        self.started.push(Started { name: member.name.clone(), role: member.role, process, address, metrics });
        self.save()
    }

    /// Waits until a started process is ready. The error names its log.
    pub(crate) fn until_ready(&self, member: &Member) -> Result<()> {
        let (name, log) = (&member.name, self.log(&member.name));
        let mut ready = Ok(());
        until(READY_WITHIN, || {
            ready = member.role.ready(&member.metrics());
            ready.is_ok() || self.running(name).is_none()
        });
        if self.running(name).is_none() {
            bail!("{name} has ended; {}", last_lines(&log));
        }
        ready.or_else(|reason| bail!("{name} is not ready: {reason}; see {}", log.display()))
    }

    fn save(&self) -> Result<()> {
        let (file, draft) = (self.folder.join(FILE), self.folder.join(format!("{FILE}.new")));
        let text = serde_json::to_vec_pretty(self)?;
        std::fs::write(&draft, text)
            .and_then(|()| std::fs::rename(&draft, &file))
            .with_context(|| format!("cannot write {}", file.display()))
    }

    /// Removes all processes from the ledger.
    pub(crate) fn forget(&mut self) -> Result<()> {
        self.started.clear();
        self.save()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_ledger_is_empty_and_an_invalid_one_is_rejected() {
        let folder = tempfile::tempdir().unwrap();
        assert!(Ledger::load(folder.path()).unwrap().started.is_empty());
        std::fs::write(folder.path().join(FILE), "{").unwrap();
        assert!(Ledger::load(folder.path()).is_err());
    }
}

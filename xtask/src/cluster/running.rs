//! Runs a cluster for the duration of an xtask command.

use std::path::PathBuf;

use anyhow::{Context, Result};
use fulcrum_test_support::process::Signal;

use super::{Ledger, UpArgs, down, up};

/// A running cluster. Dropping this value stops it.
pub(crate) struct Cluster {
    folder: PathBuf,
    pub(crate) ledger: Ledger,
    pub(crate) programs: PathBuf,
    args: UpArgs,
}

impl Cluster {
    pub(crate) fn start(folder: PathBuf, args: UpArgs) -> Result<Self> {
        // An interrupted run may have left processes behind.
        down(&folder)?;
        let (ledger, programs) = up(&folder, &args)?;
        let args = UpArgs { programs: Some(programs.clone()), ..args };
        Ok(Self { folder, ledger, programs, args })
    }

    /// Kills a process with SIGKILL.
    pub(crate) fn kill(&self, name: &str) -> Result<()> {
        self.signal(name, Signal::KILL)
    }

    /// Sends a signal to a process.
    pub(crate) fn signal(&self, name: &str, signal: Signal) -> Result<()> {
        let started = self.ledger.running(name).with_context(|| format!("{name} is not running"))?;
        started.process.signal(signal);
        Ok(())
    }

    /// Restarts the killed processes.
    pub(crate) fn repair(&mut self) -> Result<()> {
        (self.ledger, _) = up(&self.folder, &self.args)?;
        Ok(())
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if let Err(error) = down(&self.folder) {
            eprintln!(
                "cannot stop the cluster: {error:#}; run `cargo xtask cluster --folder {} down`",
                self.folder.display()
            );
        }
    }
}

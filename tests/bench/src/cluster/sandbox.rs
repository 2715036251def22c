//! The temporary directory of a scenario. It also runs the servers of the peers.
//!
//! Dropping a [`Process`] stops its process. If `setpriv` of util-linux is installed, the kernel also stops the servers
//! when this process is killed with SIGKILL. The temporary directory then remains.

use anyhow::{Context, Error, Result};
use fulcrum_test_support::process::{Process, search_path, wrapped};
use std::cell::Cell;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use tempfile::TempDir;
use tokio::time::{Instant, sleep, timeout_at};

/// Lowest port for servers. They use ports below the ephemeral range, so that an outgoing connection cannot take a
/// server's port before the server starts or restarts.
const FIRST_PORT: u16 = 10_000;
/// Offset from a Redis server's client port to its cluster bus port.
const BUS_OFFSET: u16 = 10_000;
const RETRY_FOR: Duration = Duration::from_secs(120);
const RETRY_EVERY: Duration = Duration::from_millis(20);

/// Finds a program by its path, or by its name in the directories of `PATH`.
pub(super) fn find_program(name: &Path) -> Option<PathBuf> {
    let mut candidates = vec![name.to_owned()];
    candidates.extend(search_path().iter().map(|directory| directory.join(name)));
    let found = candidates.into_iter().find(|path| path.is_file())?;
    std::path::absolute(found).ok()
}

/// The working directory and the ports of all servers. Dropping it removes the directory.
pub(super) struct Sandbox {
    directory: TempDir,
    next_port: Cell<u16>,
    has_setpriv: bool,
}

impl Sandbox {
    /// Creates the directory in `TMPDIR`.
    pub(super) fn new() -> Result<Self> {
        let directory = TempDir::with_prefix("fulcrum-bench-").context("cannot create a temporary directory")?;
        let probe = Command::new("setpriv").args(["--pdeathsig", "KILL", "true"]).output();
        Ok(Self {
            directory,
            // The first port depends on the process id, so that concurrent runs use different ports.
            next_port: Cell::new(FIRST_PORT + (std::process::id() % 90) as u16 * 100),
            has_setpriv: probe.is_ok_and(|output| output.status.success()),
        })
    }

    /// The path of the directory.
    pub(super) fn path(&self) -> &Path {
        self.directory.path()
    }

    /// Returns a free port that no earlier call has returned.
    pub(super) fn port(&self) -> Result<u16> {
        let is_free = |port: u16| TcpListener::bind(("127.0.0.1", port)).is_ok();
        let mut ports = self.next_port.get()..FIRST_PORT + BUS_OFFSET;
        let port = ports.find(|port| is_free(*port) && is_free(*port + BUS_OFFSET));
        let port = port.context("cannot find a free port on 127.0.0.1")?;
        self.next_port.set(port + 1);
        Ok(port)
    }

    /// Starts a server. Paths in the command are relative to the sandbox.
    pub(super) fn start(&self, name: &str, command: Command) -> Result<Process> {
        let mut command = wrapped(&self.wrapper(), command);
        command.current_dir(self.path());
        Process::start(command, &self.path().join(format!("{name}.log")))
    }

    /// The command prefix through which a process receives SIGKILL when this process ends.
    pub(super) fn wrapper(&self) -> Vec<String> {
        // `setpriv` replaces itself with the program, so the child's process id is that of the program.
        if self.has_setpriv { ["setpriv", "--pdeathsig", "KILL"].map(str::to_owned).into() } else { Vec::new() }
    }
}

/// Repeats `probe` every 20 ms until it succeeds. Fails after 120 s with the last error. `what` names the probed thing.
pub(super) async fn until_ready<T>(what: &str, mut probe: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let until = Instant::now() + RETRY_FOR;
    loop {
        let error = match timeout_at(until, Box::pin(probe())).await {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(error)) => error,
            Err(elapsed) => Error::new(elapsed),
        };
        sleep(RETRY_EVERY).await;
        if Instant::now() >= until {
            return Err(error.context(format!("{what} is not ready after {} s", RETRY_FOR.as_secs())));
        }
    }
}

//! The temporary directory of a scenario. It also runs the programs outside the cluster: the peers and `fulcrum`.
//!
//! Dropping a [`Process`] stops its process. If `setpriv` of util-linux is installed, the kernel also stops the servers
//! when this process is killed with SIGKILL. The temporary directory then remains.

use anyhow::{Context, Error, Result, ensure};
use fulcrum_test_support::process::{Process, Signal, search_path, wrapped};
use std::cell::Cell;
use std::fs::Permissions;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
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

/// An executable file, and how to run it.
pub(super) struct Program {
    pub(super) path: PathBuf,
    /// The signal that stops the program: SIGKILL or SIGQUIT.
    pub(super) stop: Signal,
    /// User id and group id of the process. `None` keeps those of this process.
    pub(super) user: Option<u32>,
}

impl Program {
    /// Finds a program by its path, or by its name in the directories of `PATH`.
    pub(super) fn find(name: &Path) -> Option<Self> {
        let mut candidates = vec![name.to_owned()];
        candidates.extend(search_path().iter().map(|directory| directory.join(name)));
        let found = candidates.into_iter().find(|path| path.is_file())?;
        Some(Self { path: std::path::absolute(found).ok()?, stop: Signal::KILL, user: None })
    }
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
        // PostgreSQL may run as another user.
        std::fs::set_permissions(directory.path(), Permissions::from_mode(0o755))?;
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

    /// Starts a server. Whitespace separates the arguments, and paths in them are relative to the sandbox.
    pub(super) fn start(&self, name: &str, program: &Program, arguments: &str) -> Result<Process> {
        let mut process = Process::start(self.command(program, arguments), &self.log(name))?;
        process.kill_signal = program.stop;
        Ok(process)
    }

    /// Starts a command. Paths in the command are relative to the sandbox.
    pub(super) fn launch(&self, name: &str, command: Command) -> Result<Process> {
        Process::start(self.confined(command, Signal::KILL), &self.log(name))
    }

    /// Runs a program to its end. Fails if the program fails.
    pub(super) fn run(&self, program: &Program, arguments: &str) -> Result<()> {
        let name = program.path.display();
        let output = self.command(program, arguments).output();
        let output = output.with_context(|| format!("cannot start {name}"))?;
        let reason = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{name} failed: {reason}");
        Ok(())
    }

    /// The command prefix through which a process receives the signal `stop` when this process ends.
    pub(super) fn wrapper(&self, stop: Signal) -> Vec<String> {
        // `setpriv` replaces itself with the program, so the child's process id is that of the program.
        let stop = if stop == Signal::QUIT { "QUIT" } else { "KILL" };
        if self.has_setpriv { ["setpriv", "--pdeathsig", stop].map(str::to_owned).into() } else { Vec::new() }
    }

    fn log(&self, name: &str) -> PathBuf {
        self.path().join(format!("{name}.log"))
    }

    fn command(&self, program: &Program, arguments: &str) -> Command {
        let mut command = self.confined(Command::new(&program.path), program.stop);
        command.args(arguments.split_whitespace());
        if let Some(user) = program.user {
            command.uid(user).gid(user);
        }
        command
    }

    /// Makes a command run in the sandbox, and receive the signal `stop` when this process ends.
    fn confined(&self, command: Command, stop: Signal) -> Command {
        let mut command = wrapped(&self.wrapper(stop), command);
        command.current_dir(self.path());
        command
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

/// Copies the logs out of a sandbox when it is dropped, which also happens after a signal.
pub(super) struct KeptLogs<'a> {
    pub(super) sandbox: &'a Sandbox,
    pub(super) to: &'a Path,
}

impl Drop for KeptLogs<'_> {
    fn drop(&mut self) {
        let folders = [self.sandbox.path().to_owned(), self.sandbox.path().join("logs")];
        let files = folders.iter().flat_map(std::fs::read_dir).flatten().flatten();
        for log in files.filter(|file| file.path().extension().is_some_and(|extension| extension == "log")) {
            if let Err(error) = std::fs::copy(log.path(), self.to.join(log.file_name())) {
                eprintln!("cannot keep {}: {error}", log.path().display());
            }
        }
    }
}

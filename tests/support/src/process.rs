//! Starts, signals and stops child processes.

use crate::wait::until;
use anyhow::{Context, Result};
use rustix::process::{Pid, kill_process};
use serde::{Deserialize, Serialize};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

pub use rustix::process::Signal;

const LOG_LINES_SHOWN: usize = 5;

/// A child process with a log file. Dropping this value kills the process.
pub struct Process {
    log: PathBuf,
    child: Child,
    /// False after the process has ended or was detached. Its id may then belong to another process.
    is_owned: bool,
}

impl Process {
    /// Starts a command. Its standard error is appended to `log`. Its standard output replaces the file of the same
    /// name with the extension `out`.
    ///
    /// # Errors
    /// A file cannot be opened, or the program cannot be started.
    pub fn start(mut command: Command, log: &Path) -> Result<Self> {
        let child = spawn(&mut command, log)?;
        Ok(Self { log: log.to_owned(), child, is_owned: true })
    }

    /// The process id.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Sends a signal, unless the process is known to have ended.
    pub fn signal(&self, signal: Signal) {
        if self.is_owned {
            // A child that is not reaped yet accepts every signal.
            let _ = kill_process(Pid::from_child(&self.child), signal);
        }
    }

    /// The exit status, or `None` while the process runs.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        let status = self.child.try_wait().ok().flatten();
        self.is_owned &= status.is_none();
        status
    }

    /// Ends the process without an orderly shutdown, and waits for its end. If the process has failed unnoticed, prints
    /// the end of its log.
    pub fn kill(&mut self) {
        if !self.is_owned {
            return;
        }
        match self.exit_status() {
            None => {
                self.signal(Signal::KILL);
                let _ = self.child.wait();
                self.is_owned = false;
            }
            Some(status) if status.success() => {}
            Some(status) => eprintln!("a process has ended ({status}); {}", last_lines(&self.log)),
        }
    }

    /// The standard error of all starts.
    pub fn log(&self) -> String {
        read(&self.log)
    }

    /// Waits for the first line of the standard output, in which a service announces its addresses.
    pub fn announcement(&self, within: Duration) -> Option<String> {
        until(within, || read(output_file(&self.log)).split_once('\n').map(|(line, _)| line.to_owned()))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

fn spawn(command: &mut Command, log: &Path) -> Result<Child> {
    let files = File::options().create(true).append(true).open(log).and_then(|errors| {
        let output = File::create(output_file(log))?;
        Ok((output, errors))
    });
    let (output, errors) = files.with_context(|| format!("cannot open {}", log.display()))?;
    let child = command.stdin(Stdio::null()).stdout(output).stderr(errors).spawn();
    child.with_context(|| format!("cannot start {}", command.get_program().display()))
}

fn output_file(log: &Path) -> PathBuf {
    log.with_extension("out")
}

fn read(file: impl AsRef<Path>) -> String {
    String::from_utf8_lossy(&fs::read(file).unwrap_or_default()).into_owned()
}

/// Names a log and quotes its last 5 lines, for an error message.
pub fn last_lines(log: &Path) -> String {
    let text = read(output_file(log)) + &read(log);
    let lines: Vec<&str> = text.lines().collect();
    let last = &lines[lines.len().saturating_sub(LOG_LINES_SHOWN)..];
    format!("the last lines of {}:\n{}", log.display(), last.join("\n"))
}

/// Puts a program that executes its arguments, such as `nsenter`, in front of a command. Keeps the arguments and the
/// added environment variables of the command.
pub fn wrapped(prefix: &[impl AsRef<OsStr>], command: Command) -> Command {
    let Some((program, arguments)) = prefix.split_first() else { return command };
    let mut outer = Command::new(program);
    outer.args(arguments).arg(command.get_program()).args(command.get_args());
    outer.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
    outer
}

/// The directories of `PATH`.
pub fn search_path() -> Vec<PathBuf> {
    std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()).collect()
}

/// Finds a program in the directories of `PATH`.
pub fn on_path(program: &str) -> Option<PathBuf> {
    search_path().into_iter().map(|folder| folder.join(program)).find(|program| program.is_file())
}

/// Returns the fields of `/proc/PID/stat` after the name. The first is the state. Returns none without such a process.
pub fn stat(pid: u32) -> Vec<String> {
    let text = read(format!("/proc/{pid}/stat"));
    // The name in parentheses may contain any character.
    let (_, fields) = text.rsplit_once(')').unwrap_or_default();
    fields.split_whitespace().map(str::to_owned).collect()
}

/// Identifies a process that may outlive its parent. The operating system reuses ids, so this includes the start time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The process id.
    pub pid: u32,
    /// The boot id of the machine and the clock ticks since that boot. `None` if the process had already ended.
    start_time: Option<(String, String)>,
}

impl Identity {
    /// Identifies the process that has this id now.
    pub fn of(pid: u32) -> Self {
        let fields = stat(pid);
        let ticks = fields.get(19).filter(|_| !matches!(fields[0].as_str(), "Z" | "X"));
        Self { pid, start_time: ticks.map(|ticks| (read("/proc/sys/kernel/random/boot_id"), ticks.clone())) }
    }

    /// Whether the process still runs. A zombie does not.
    pub fn is_running(&self) -> bool {
        self.start_time.is_some() && *self == Self::of(self.pid)
    }

    /// Sends a signal. Returns false if the process has ended.
    pub fn signal(&self, signal: Signal) -> bool {
        let pid = Pid::from_raw(self.pid.cast_signed()).filter(|_| self.is_running());
        pid.is_some_and(|pid| kill_process(pid, signal).is_ok())
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use crate::wait::TIMEOUT;

    #[test]
    fn a_signal_reaches_only_the_process_that_was_started() {
        let mut child = Command::new("sleep").arg("60").spawn().unwrap();
        let identity = Identity::of(child.id());
        let earlier = Identity { pid: child.id(), ..Identity::of(1) };
        assert!(identity.is_running() && !earlier.is_running() && !earlier.signal(Signal::KILL));
        assert!(child.try_wait().unwrap().is_none());
        assert!(identity.signal(Signal::TERM));
        until(TIMEOUT, || !identity.is_running()).expect("a zombie does not count as running");
        assert!(!identity.signal(Signal::TERM));
        child.wait().unwrap();
    }
}

//! The command of `fulcrum lock` or `fulcrum try`, with all processes that it starts.
//!
//! The command stays in this process group, so that it can read the terminal and Ctrl-Z stops it too. Its descendants
//! are therefore found by their parents. Only Linux lets this process adopt orphans. Elsewhere, an orphan survives.

use crate::exit::{CliError, Exit, OrFail};
use rustix::process::{Pid, Signal, WaitOptions, WaitStatus, getpid, kill_process, wait};
use std::ffi::OsString;
use std::fs;
use std::io::ErrorKind;
use std::process::Command;
use std::time::Duration;
use tokio::signal::unix::{self, SignalKind};

/// Interval of SIGKILL. A process can start another one between the search and the signal.
const KILL_EVERY: Duration = Duration::from_millis(20);
/// Processes of other users, such as those of `sudo`, can survive all attempts.
const KILL_ATTEMPTS: usize = 250;

// The exit codes that shells use. A killed command has the last one plus the number of the signal.
const NOT_EXECUTABLE: u8 = 126;
const NOT_FOUND: u8 = 127;
const KILLED_BY_SIGNAL: i32 = 128;

/// The bit of SIGHUP in the signal masks of `/proc`.
const HANGUP_BIT: u64 = 1;

/// Whether this process has children left.
#[derive(PartialEq, Eq)]
enum Children {
    Running,
    AllEnded,
}

/// A running command.
pub(crate) struct Child {
    pid: Pid,
    /// The exit code as a shell reports it, once the command has ended.
    code: Option<u8>,
    child_signals: unix::Signal,
}

impl Child {
    /// Starts a program with its arguments. `prepare` sets its environment and its streams.
    pub(crate) fn start(
        words: &[OsString],
        prepare: impl FnOnce(&mut Command) -> &mut Command,
    ) -> Result<Self, CliError> {
        let (program, arguments) = words.split_first().ok_or_else(|| CliError::usage("cannot run", "no command"))?;
        let child_signals = unix::signal(SignalKind::child()).or_fail("cannot handle signals")?;
        // Orphans then become children of this process, and remain its descendants. The command can run without that.
        #[cfg(target_os = "linux")]
        let _ = rustix::process::set_child_subreaper(Some(getpid()));

        let started = prepare(Command::new(program).args(arguments)).spawn().map_err(|error| {
            let exit = Exit::Command(if error.kind() == ErrorKind::NotFound { NOT_FOUND } else { NOT_EXECUTABLE });
            CliError::new(exit, "COMMAND", format!("cannot run {}", program.display()), error)
        })?;
        Ok(Self { pid: Pid::from_child(&started), code: None, child_signals })
    }

    /// Waits until the command has ended. It is safe to cancel.
    pub(crate) async fn exit_code(&mut self) -> u8 {
        loop {
            self.reap();
            if let Some(code) = self.code {
                return code;
            }
            self.child_signals.recv().await;
        }
    }

    /// Sends SIGTERM to the command and its descendants, and SIGKILL to those that outlast `kill_deadline`.
    pub(crate) async fn end_all(&mut self, kill_deadline: impl Future<Output = ()>) {
        self.signal_all(Signal::TERM);
        tokio::pin!(kill_deadline);
        while self.reap() == Children::Running {
            tokio::select! {
                _ = self.child_signals.recv() => {}
                () = &mut kill_deadline => break,
            }
        }

        for _ in 0..KILL_ATTEMPTS {
            if self.reap() == Children::AllEnded {
                return;
            }
            self.signal_all(Signal::KILL);
            tokio::time::sleep(KILL_EVERY).await;
        }
    }

    /// Collects the children that have ended. Records the exit code if the command is among them.
    fn reap(&mut self) -> Children {
        loop {
            match wait(WaitOptions::NOHANG) {
                Ok(Some((pid, status))) if pid == self.pid => self.code = Some(shell_exit_code(status)),
                Ok(Some(_)) => {}
                Ok(None) => return Children::Running,
                // `wait` fails if this process has no children.
                Err(_) => return Children::AllEnded,
            }
        }
    }

    fn signal_all(&self, signal: Signal) {
        let mut targets = descendants();
        if self.code.is_none() && !targets.contains(&self.pid) {
            targets.push(self.pid);
        }
        for pid in targets {
            // The process may have ended meanwhile.
            let _ = kill_process(pid, signal);
        }
    }
}

fn shell_exit_code(status: WaitStatus) -> u8 {
    let code = match (status.exit_status(), status.terminating_signal()) {
        (Some(code), _) => code,
        (None, Some(signal)) => KILLED_BY_SIGNAL + signal,
        (None, None) => return u8::MAX,
    };
    u8::try_from(code).unwrap_or(u8::MAX)
}

/// Returns the descendants of this process, parents first.
fn descendants() -> Vec<Pid> {
    let mut others = parents_from_proc().or_else(parents_from_ps).unwrap_or_default();
    let mut found = vec![getpid()];
    while let Some(index) = others.iter().position(|(_, parent)| found.contains(parent)) {
        let (child, _) = others.swap_remove(index);
        found.push(child);
    }
    found.split_off(1)
}

/// Returns each process with its parent.
fn parents_from_proc() -> Option<Vec<(Pid, Pid)>> {
    let with_parent = |entry: fs::DirEntry| {
        let name = entry.file_name().into_string().ok()?;
        Some((parse_pid(&name)?, parse_pid(&status_field(&name, "PPid:")?)?))
    };
    Some(fs::read_dir("/proc").ok()?.flatten().filter_map(with_parent).collect())
}

/// Like [`parents_from_proc`], for systems without `/proc`, such as macOS.
fn parents_from_ps() -> Option<Vec<(Pid, Pid)>> {
    let with_parent = |line: &str| {
        let (pid, parent) = line.trim().split_once(' ')?;
        Some((parse_pid(pid)?, parse_pid(parent)?))
    };
    let output = Command::new("ps").args(["-A", "-o", "pid=", "-o", "ppid="]).output().ok()?;
    Some(String::from_utf8_lossy(&output.stdout).lines().filter_map(with_parent).collect())
}

fn parse_pid(text: &str) -> Option<Pid> {
    Pid::from_raw(text.trim().parse().ok()?)
}

/// Listens for SIGHUP, unless this process was started with it ignored. Under `nohup`, the command must inherit that.
pub(crate) fn hangups() -> Result<Option<unix::Signal>, CliError> {
    let is_ignored = match status_field("self", "SigIgn:").and_then(|mask| u64::from_str_radix(&mask, 16).ok()) {
        Some(mask) => mask & HANGUP_BIT != 0,
        // A shell survives the signal only if it has inherited that the signal is ignored.
        None => Command::new("sh").args(["-c", "kill -HUP $$"]).status().is_ok_and(|status| status.success()),
    };
    if is_ignored {
        return Ok(None);
    }

    unix::signal(SignalKind::hangup()).map(Some).or_fail("cannot handle signals")
}

/// Returns a field of `/proc/PROCESS/status`.
fn status_field(process: &str, name: &str) -> Option<String> {
    // The name of a process need not be UTF-8.
    let status = fs::read(format!("/proc/{process}/status")).ok()?;
    String::from_utf8_lossy(&status).lines().find_map(|line| Some(line.strip_prefix(name)?.trim().to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_available_source_of_processes_lists_a_child_with_its_parent() {
        let mut child = Command::new("sleep").arg("60").spawn().unwrap();
        let sources: Vec<_> = [parents_from_proc(), parents_from_ps()].into_iter().flatten().collect();
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(!sources.is_empty());
        assert!(sources.iter().all(|parents| parents.contains(&(Pid::from_child(&child), getpid()))));
    }
}

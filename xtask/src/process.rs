//! Runs child processes and stops them together with this process.
//!
//! Each child leads its own process group, because killing only `cargo` would leave its test binaries running. The
//! first Ctrl-C, SIGTERM or SIGHUP sends SIGTERM to all groups, and a second signal kills them. When the leader of a
//! group ends after a signal, the rest of its group is killed. One lock guards both the start of a child and the
//! sending of signals, so that no child misses a signal. Children have no standard input.

use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;

use anyhow::{Context, Result, bail};
use rustix::process::{Pid, Signal, kill_process_group};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

struct SignalState {
    /// The process groups of the running children.
    groups: Vec<Pid>,
    signal: Option<i32>,
}

static STATE: Mutex<SignalState> = Mutex::new(SignalState { groups: Vec::new(), signal: None });

fn state() -> MutexGuard<'static, SignalState> {
    STATE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Installs the signal handlers.
pub(crate) fn forward_signals() -> Result<()> {
    let mut signals = Signals::new([SIGINT, SIGTERM, SIGHUP]).context("cannot install the signal handlers")?;
    thread::Builder::new()
        .name("signals".into())
        .spawn(move || signals.forever().for_each(on_signal))
        .context("cannot start the signal thread")?;
    Ok(())
}

fn on_signal(number: i32) {
    let mut state = state();
    let again = state.signal.replace(number).is_some();
    if state.groups.is_empty() {
        std::process::exit(i32::from(exit_code_of_signal(number)));
    }
    // Send SIGTERM instead of SIGINT, because processes that a shell starts in the background ignore SIGINT.
    let signal = if again { Signal::KILL } else { Signal::TERM };
    for group in &state.groups {
        // An error means that the group has already ended.
        let _ = kill_process_group(*group, signal);
    }
}

/// The exit code for the received signal, if there was one.
pub(crate) fn interrupted() -> Option<u8> {
    state().signal.map(exit_code_of_signal)
}

fn exit_code_of_signal(number: i32) -> u8 {
    128_u8.saturating_add(u8::try_from(number).unwrap_or(0))
}

/// Runs a command that must succeed.
pub(crate) fn succeeds(command: &mut Command) -> Result<()> {
    match run(command)? {
        0 => Ok(()),
        code => bail!("{} failed with exit code {code}", shown(command)),
    }
}

/// Runs a command and returns its exit code.
pub(crate) fn run(command: &mut Command) -> Result<u8> {
    let mut child = spawn(command)?;
    finish(&mut child)
}

/// Runs a command, and returns its exit code and output.
pub(crate) fn run_silently(mut command: Command) -> Result<(u8, String)> {
    let log = tempfile::NamedTempFile::new()?;
    let code = run(command.stdout(log.as_file().try_clone()?).stderr(log.as_file().try_clone()?))?;
    Ok((code, String::from_utf8_lossy(&std::fs::read(log.path())?).into_owned()))
}

/// Runs a command that must succeed, and returns its standard output.
pub(crate) fn output_of(command: &mut Command) -> Result<Vec<u8>> {
    let child = spawn(command.stdout(Stdio::piped()))?;
    let group = group_of(&child);
    let output = child.wait_with_output();
    leave_group(group);
    let output = output.with_context(|| format!("cannot read the output of {}", shown(command)))?;
    if !output.status.success() {
        bail!("{} failed with exit code {}", shown(command), exit_code(output.status));
    }
    Ok(output.stdout)
}

fn spawn(command: &mut Command) -> Result<Child> {
    let mut state = state();
    if state.signal.is_some() {
        bail!("interrupted");
    }
    let child = command
        .stdin(Stdio::null())
        .process_group(0)
        .spawn()
        .with_context(|| format!("cannot start {}", command.get_program().to_string_lossy()))?;
    state.groups.extend(group_of(&child));
    Ok(child)
}

fn finish(child: &mut Child) -> Result<u8> {
    let status = child.wait();
    leave_group(group_of(child));
    Ok(exit_code(status.context("cannot wait for a child")?))
}

/// Unregisters the process group of an exited child. If this process has received a signal, also kills the rest of the
/// group.
fn leave_group(group: Option<Pid>) {
    let mut state = state();
    state.groups.retain(|one| Some(*one) != group);
    if state.signal.is_some()
        && let Some(group) = group
    {
        let _ = kill_process_group(group, Signal::KILL);
    }
}

/// The process group that a child leads.
fn group_of(child: &Child) -> Option<Pid> {
    i32::try_from(child.id()).ok().and_then(Pid::from_raw)
}

/// A child that runs in the background. Dropping this value kills the child and its group.
pub(crate) struct Background {
    child: Child,
}

impl Background {
    /// Starts a command in the background.
    pub(crate) fn start(command: &mut Command) -> Result<Self> {
        spawn(command).map(|child| Self { child })
    }

    /// The exit code, or `None` while the child runs.
    pub(crate) fn ended(&mut self) -> Result<Option<u8>> {
        Ok(self.child.try_wait().context("cannot check whether a child process has exited")?.map(exit_code))
    }

    /// Waits until the child ends, and returns its exit code.
    pub(crate) fn wait(mut self) -> Result<u8> {
        self.child.wait().context("cannot wait for a child").map(exit_code)
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        let group = group_of(&self.child);
        if let (Ok(None), Some(group)) = (self.child.try_wait(), group) {
            let _ = kill_process_group(group, Signal::KILL);
            // Reap the killed child.
            let _ = self.child.wait();
        }
        leave_group(group);
    }
}

fn exit_code(status: ExitStatus) -> u8 {
    match (status.code(), status.signal()) {
        (Some(code), _) => u8::try_from(code).unwrap_or(1),
        (None, Some(signal)) => exit_code_of_signal(signal),
        (None, None) => 1,
    }
}

/// Formats a command like a line in a shell.
pub(crate) fn shown(command: &Command) -> String {
    let program = command.get_program().to_string_lossy();
    let program = program.rsplit('/').next().unwrap_or_default().to_owned();
    let arguments = command.get_args().map(|argument| argument.to_string_lossy().into_owned());
    std::iter::once(program).chain(arguments).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_a_command_without_its_folder() {
        assert_eq!(shown(Command::new("/opt/bin/cargo").args(["fmt", "--all"])), "cargo fmt --all");
    }

    #[test]
    fn a_background_child_ends_by_itself_or_when_dropped() {
        let mut quick = Background::start(Command::new("/bin/sh").args(["-c", "exit 3"])).unwrap();
        while quick.ended().unwrap().is_none() {
            thread::yield_now();
        }
        assert_eq!(quick.wait().unwrap(), 3);
        let slow = Background::start(Command::new("/bin/sleep").arg("60")).unwrap();
        let group = group_of(&slow.child).unwrap();
        assert!(state().groups.contains(&group));
        drop(slow);
        assert!(!state().groups.contains(&group));
        assert!(kill_process_group(group, Signal::KILL).is_err(), "the child still runs");
    }

    #[test]
    fn the_exit_code_after_a_signal_is_that_of_a_shell() {
        assert_eq!(exit_code(ExitStatus::from_raw(9)), 137);
        assert_eq!(exit_code(ExitStatus::from_raw(3 << 8)), 3);
    }
}

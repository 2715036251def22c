//! A process between `fulcrum lock` and its command. It ends the command and its descendants if `fulcrum lock` is
//! killed. It exists only on Linux, which can signal a process when its parent dies.

use crate::child::{Child, hangups};
use crate::context::CommandResult;
use crate::exit::{CliError, Exit, OrFail};
use crate::stop_signals::StopSignals;
use crate::timers::GUARD_GRACE;
use rustix::process::{Pid, getppid};
use std::ffi::OsString;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

/// Returns the words that run `command` under a guard.
pub(super) fn guarded(command: &[OsString]) -> Vec<OsString> {
    // This path stays valid if an upgrade replaces the program.
    const PROGRAM: &str = "/proc/self/exe";
    if cfg!(not(target_os = "linux")) || !std::path::Path::new(PROGRAM).exists() {
        return command.to_vec();
    }

    // `fulcrum lock` requires a keyspace and a key, which the guard ignores.
    let parent = std::process::id().to_string();
    let words = [PROGRAM, "lock", "--guard-for", &parent, "unused", "unused", "--"];
    words.into_iter().map(OsString::from).chain(command.iter().cloned()).collect()
}

/// Runs `command` until it ends or the process `parent` dies. Returns the command's exit code.
pub(super) async fn run(parent: i32, command: &[OsString]) -> CommandResult {
    // The parent handles these signals. They must not end the guard before the command.
    let _stop_signals = StopSignals::listen()?;
    let _hangups = hangups()?;

    let mut parent_died = signal(SignalKind::user_defined1()).or_fail("cannot handle signals")?;
    #[cfg(target_os = "linux")]
    let _ = rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::USR1));

    // The parent may have died before the signal was requested.
    let is_orphan = || getppid() != Pid::from_raw(parent);
    let killed = |why| CliError::interrupted("`fulcrum lock` was killed", why);
    if is_orphan() {
        return Err(killed("the command was not run"));
    }

    let mut child = Child::start(command, |command| command)?;
    while !is_orphan() {
        tokio::select! {
            code = child.exit_code() => return Ok(Exit::Command(code)),
            _ = parent_died.recv() => {}
        }
    }

    child.end_all(sleep(GUARD_GRACE)).await;
    Err(killed("the command and its children were ended"))
}

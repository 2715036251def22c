//! Resource usage of this process and of its children.

use anyhow::{Context, Result};
use rustix::time::{ClockId, clock_gettime};
use std::path::{Path, PathBuf};

/// The unit of CPU times in `/proc` (`USER_HZ`).
const TICKS_PER_SECOND: f64 = 100.0;

/// Returns the resident memory of a process in MiB.
pub(crate) fn resident_mib_of(pid: u32) -> Result<f64> {
    memory_mib_of(pid, "VmRSS")
}

/// Returns the most resident memory that a process has had, in MiB.
pub(crate) fn peak_mib_of(pid: u32) -> Result<f64> {
    memory_mib_of(pid, "VmHWM")
}

fn memory_mib_of(pid: u32, field: &str) -> Result<f64> {
    let path = format!("/proc/{pid}/status");
    let status = std::fs::read_to_string(&path).with_context(|| format!("cannot read {path}"))?;
    let line = status.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
    let kib = line.and_then(|rest| rest.trim().strip_suffix(" kB")?.trim().parse::<f64>().ok());
    Ok(kib.with_context(|| format!("{path} has no {field}"))? / 1024.0)
}

/// Returns the CPU time that all threads have used since the process started, in seconds.
pub(crate) fn cpu_seconds() -> f64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

/// Returns the same as [`cpu_seconds`] for another process, in steps of 10 ms. Returns `None` without `/proc`.
pub(crate) fn cpu_seconds_of(pid: u32) -> Option<f64> {
    // `utime` and `stime` are the 12th and 13th field after the name.
    let times = fulcrum_test_support::process::stat(pid);
    let ticks: Option<u64> = times.get(11..13)?.iter().map(|ticks| ticks.parse::<u64>().ok()).sum();
    Some(ticks? as f64 / TICKS_PER_SECOND)
}

/// Returns a counter of the file `io` in the folder of a process or a thread.
pub(crate) fn io_counter(folder: &Path, name: &str) -> Option<u64> {
    let counters = std::fs::read_to_string(folder.join("io")).ok()?;
    counters.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": ")?.parse().ok())
}

/// Returns the folders of a process's threads with this name.
pub(crate) fn threads_named(pid: u32, name: &str) -> impl Iterator<Item = PathBuf> {
    let has_name =
        move |thread: &PathBuf| std::fs::read_to_string(thread.join("comm")).is_ok_and(|it| it.trim() == name);
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    threads.map(|thread| thread.path()).filter(has_name)
}

//! Resource usage of this process and of its children.

use anyhow::{Context, Result};
use rustix::time::{ClockId, clock_gettime};

/// The unit of CPU times in `/proc` (`USER_HZ`).
const TICKS_PER_SECOND: f64 = 100.0;

/// Returns the resident memory of a process in MiB.
pub(crate) fn resident_mib_of(pid: u32) -> Result<f64> {
    let path = format!("/proc/{pid}/status");
    let status = std::fs::read_to_string(&path).with_context(|| format!("cannot read {path}"))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line.and_then(|rest| rest.trim().strip_suffix(" kB")?.trim().parse::<f64>().ok());
    Ok(kib.with_context(|| format!("{path} has no VmRSS"))? / 1024.0)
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

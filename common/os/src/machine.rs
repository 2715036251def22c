//! Identifies the machine on which this process runs.

use std::process::Command;
use std::{fs, io};

/// Returns the host name.
///
/// # Errors
/// The operating system does not report it.
pub fn host_name() -> io::Result<String> {
    kernel_value("/proc/sys/kernel/hostname", "kern.hostname")
}

/// Returns a random id that changes with each boot.
///
/// # Errors
/// The operating system does not report it.
pub fn boot_id() -> io::Result<String> {
    kernel_value("/proc/sys/kernel/random/boot_id", "kern.bootsessionuuid")
}

fn kernel_value(linux_path: &str, macos_name: &str) -> io::Result<String> {
    if cfg!(not(target_os = "macos")) {
        return Ok(fs::read_to_string(linux_path)?.trim().to_owned());
    }

    let output = Command::new("/usr/sbin/sysctl").args(["-n", macos_name]).output()?;
    if !output.status.success() {
        return Err(io::Error::other(format!("`sysctl {macos_name}` failed")));
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Formats the address on which this process listens. The host name replaces an address such as `0.0.0.0`.
#[must_use]
pub fn shown_address(address: std::net::SocketAddr) -> String {
    match host_name() {
        Ok(host) if address.ip().is_unspecified() => format!("{host}:{}", address.port()),
        _ => address.to_string(),
    }
}

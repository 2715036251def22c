//! Isolates the whole chaos tool in Linux namespaces, so that it cannot leave anything behind.
//!
//! As root, the tool re-executes itself as the first process of new PID, mount and network namespaces. When that
//! process ends for any reason, the kernel kills all other processes in the namespaces. Mounts, links and routes then
//! disappear too. The tool changes nothing in the machine's own network. Names and addresses cannot conflict with those
//! of the machine or of another run.
//!
//! Without root, or if the kernel does not allow these namespaces, the tool runs without isolation and uses loopback.

use anyhow::{Context, Result, bail};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

/// Environment variable that tells the re-executed process that it runs inside the namespaces.
const INSIDE: &str = "FULCRUM_CHAOS_ENCLOSED";
const WALLS: [&str; 6] = ["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"];

/// Whether this process runs inside the namespaces.
#[must_use]
pub fn is_inside() -> bool {
    std::env::var_os(INSIDE).is_some()
}

/// Returns why namespaces cannot be used here. Returns `None` if they can.
#[must_use]
pub fn refused() -> Option<String> {
    if !rustix::process::geteuid().is_root() {
        return Some("network namespaces need root".to_owned());
    }
    let tried =
        Command::new("unshare").args(WALLS).args(["ip", "link", "set", "lo", "up"]).stdin(Stdio::null()).output();
    match tried {
        Ok(output) if output.status.success() => None,
        Ok(output) => {
            Some(format!("cannot create network namespaces: {}", String::from_utf8_lossy(&output.stderr).trim()))
        }
        Err(error) => Some(format!("network namespaces need unshare (util-linux) and ip (iproute2): {error}")),
    }
}

/// Re-executes this program inside new namespaces, replacing this process. Returns only on failure.
///
/// # Errors
/// The command could not be started.
pub fn enter() -> Result<std::convert::Infallible> {
    let own = std::env::current_exe().context("cannot determine the path of this program")?;
    let failed = Command::new("unshare").args(WALLS).arg(own).args(std::env::args_os().skip(1)).env(INSIDE, "1").exec();
    Err(failed).context("cannot start unshare")
}

/// Sets up the new namespaces: enables loopback and IP forwarding, and mounts a tmpfs on `/run/netns` for named network
/// namespaces.
///
/// # Errors
/// The system does not allow a step.
pub async fn furnish() -> Result<()> {
    command("ip", &["link", "set", "lo", "up"]).await?;
    std::fs::write("/proc/sys/net/ipv4/ip_forward", "1").context("cannot enable IP forwarding")?;
    std::fs::create_dir_all("/run/netns").context("cannot create /run/netns")?;
    command("mount", &["-t", "tmpfs", "fulcrum-chaos", "/run/netns"]).await
}

/// Runs a command and fails if the command fails.
///
/// # Errors
/// The command could not be started or has failed.
pub async fn command(program: &str, arguments: &[&str]) -> Result<()> {
    let output = tokio::process::Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .output()
        .await
        .with_context(|| format!("cannot start {program}"))?;
    if !output.status.success() {
        let reason = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        bail!("{program} {} failed: {reason}", arguments.join(" "));
    }
    Ok(())
}

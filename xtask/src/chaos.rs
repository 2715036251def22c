//! `cargo xtask chaos`: builds all programs, prepares etcd, and runs `fulcrum-chaos`.
//!
//! With `--backend kind`, the cluster must already run.

use anyhow::Result;

use crate::etcd;
use crate::process;
use crate::workspace::{self, root};

const RELEASE: &str = "--release";
/// Flags that only print something and need no cluster.
const PRINT_ONLY: [&str; 3] = ["--list", "--help", "-h"];

/// `cargo xtask chaos`
///
/// # Errors
/// A build failed, or etcd is missing.
pub(crate) fn run(flags: &[String]) -> Result<u8> {
    let release = flags.iter().any(|flag| flag == RELEASE);
    let programs = workspace::programs(release)?;
    let mut chaos = std::process::Command::new(programs.join("fulcrum-chaos"));
    chaos.current_dir(root()).args(flags.iter().filter(|flag| *flag != RELEASE));
    if !uses_pods(flags) && !flags.iter().any(|flag| PRINT_ONLY.contains(&flag.as_str())) {
        chaos.arg("--programs").arg(&programs).arg("--etcd").arg(etcd::required(root())?);
    }
    process::run(&mut chaos)
}

fn uses_pods(flags: &[String]) -> bool {
    flags.windows(2).any(|pair| pair == ["--backend", "kind"]) || flags.iter().any(|flag| flag == "--backend=kind")
}

#[cfg(test)]
mod tests {
    #[test]
    fn reads_the_backend_from_one_or_two_arguments() {
        let uses_pods = |line: &str| super::uses_pods(&line.split(' ').map(str::to_owned).collect::<Vec<_>>());
        assert!(uses_pods("--runs 1 --backend kind") && uses_pods("--backend=kind"));
        assert!(!uses_pods("--backend process") && !uses_pods("kind") && !uses_pods("--backend"));
    }
}

//! `cargo xtask bench`: builds the benchmarks and the services, prepares etcd, and runs `fulcrum-bench`.

use std::process::Command;

use anyhow::Result;

use crate::workspace::{cargo, root, target};
use crate::{etcd, process};

/// `cargo xtask bench`
///
/// # Errors
/// A program cannot be started, or the selected scenario needs etcd and etcd is missing.
pub(crate) fn run(flags: &[String]) -> Result<u8> {
    // Build all programs in one command, so that the dependencies compile only once. Separate builds could select
    // different features.
    let mut build = cargo(&["build", "--locked", "--release", "--workspace"]);
    for program in ["fulcrum-bench", "fulcrum-shard-node", "fulcrum-router"] {
        build.args(["--bin", program]);
    }
    let built = process::run(&mut build)?;
    if built != 0 {
        return Ok(built);
    }
    let mut bench = Command::new(target().join("release/fulcrum-bench"));
    if needs_etcd(flags) {
        bench.env(etcd::VARIABLE, etcd::required(root())?);
    }
    process::run(bench.args(flags))
}

/// Whether this command must provide etcd: the flags select a scenario with real processes and do not include `--etcd`.
fn needs_etcd(flags: &[String]) -> bool {
    let words: Vec<&str> = flags.iter().flat_map(|flag| flag.split('=')).collect();
    let with_processes = ["cluster", "scale", "copy", "leaderless", "repair", "flood"];
    let named = with_processes.iter().any(|name| words.contains(name));
    (named || !words.contains(&"--only")) && !words.iter().any(|word| ["--etcd", "--help", "-h"].contains(word))
}

#[cfg(test)]
mod tests {
    use super::needs_etcd;

    #[test]
    fn only_scenarios_with_real_processes_need_etcd() {
        let needs = |line: &str| needs_etcd(&line.split_whitespace().map(str::to_owned).collect::<Vec<_>>());
        assert!(needs("") && needs("--short") && needs("--only=cluster") && needs("--only scale"));
        assert!(!needs("--only in-process") && !needs("--help") && !needs("--etcd /opt/etcd"));
    }
}

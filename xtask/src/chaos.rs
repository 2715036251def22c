//! `cargo xtask chaos`: builds all programs, prepares etcd and Porcupine, and runs `fulcrum-chaos`.
//!
//! For the backends `kubernetes` and `kind`, `tests/k8s/test.sh` first creates the cluster and installs the chart.

use std::path::PathBuf;
use std::process::Command;

use anyhow::Result;
use fulcrum_test_support::skip;

use crate::workspace::{self, root};
use crate::{etcd, go, k8s, process};

pub(crate) const PORCUPINE: &str = "tests/chaos/porcupine";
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
    let mut chaos = Command::new(programs.join("fulcrum-chaos"));
    let prints_only = flags.iter().any(|flag| PRINT_ONLY.contains(&flag.as_str()));
    if !prints_only && value_of("--on-machine", flags).is_none() {
        if let Some(backend @ ("kubernetes" | "kind")) = value_of("--backend", flags) {
            chaos = k8s::test_script(&programs)?;
            chaos.args(["--chaos", backend]);
        } else {
            chaos.arg("--programs").arg(&programs).arg("--etcd").arg(etcd::required(root())?);
        }
    }
    if !prints_only
        && value_of("--porcupine", flags).is_none()
        && let Some(program) = build_porcupine()?
    {
        chaos.arg("--porcupine").arg(program);
    }
    process::run(chaos.current_dir(root()).args(flags.iter().filter(|flag| *flag != RELEASE)))
}

/// Returns the path of the program, unless Go is missing.
fn build_porcupine() -> Result<Option<PathBuf>> {
    if let Some(reason) = go::missing(&[PORCUPINE]) {
        skip::check("go", &format!("Porcupine: {reason}"))?;
        return Ok(None);
    }
    let program = root().join("target/porcupine");
    process::succeeds(Command::new("go").args(["build", "-o"]).arg(&program).current_dir(root().join(PORCUPINE)))?;
    Ok(Some(program))
}

fn value_of<'a>(name: &str, flags: &'a [String]) -> Option<&'a str> {
    let separate = flags.windows(2).find(|pair| pair[0] == name).map(|pair| pair[1].as_str());
    separate.or_else(|| flags.iter().find_map(|flag| flag.strip_prefix(name)?.strip_prefix('=')))
}

#[cfg(test)]
mod tests {
    #[test]
    fn reads_a_value_from_one_or_two_arguments() {
        let cases =
            [("--runs 1 --backend kind", Some("kind")), ("--backend=kind", Some("kind")), ("kind --backend", None)];
        for (line, value) in cases {
            let flags: Vec<String> = line.split(' ').map(str::to_owned).collect();
            assert_eq!(super::value_of("--backend", &flags), value, "{line}");
        }
    }
}

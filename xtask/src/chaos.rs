//! `cargo xtask chaos`: builds all programs, prepares etcd, and runs `fulcrum-chaos`.
//!
//! With `--backend docker`, the services and etcd run from images. The command builds the image of etcd if it is
//! missing. With `--backend kind`, the cluster must already run.

use anyhow::Result;

use crate::compose;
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
    let (in_containers, in_pods) = (selects(flags, "docker"), selects(flags, "kind"));
    let programs = workspace::programs(release)?;
    let mut chaos = std::process::Command::new(programs.join("fulcrum-chaos"));
    chaos.current_dir(root()).args(flags.iter().filter(|flag| *flag != RELEASE));
    match flags.iter().any(|flag| PRINT_ONLY.contains(&flag.as_str())) {
        true => {}
        false if in_pods => {}
        false if in_containers => compose::ensure_images()?,
        false => {
            chaos.arg("--programs").arg(&programs).arg("--etcd").arg(etcd::required(root())?);
        }
    }
    process::run(&mut chaos)
}

fn selects(flags: &[String], backend: &str) -> bool {
    let pairs = flags.windows(2).any(|pair| pair[0] == "--backend" && pair[1] == backend);
    pairs || flags.iter().any(|flag| *flag == format!("--backend={backend}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_the_backend_from_one_or_two_arguments() {
        let owned = |flags: &[&str]| flags.iter().map(|flag| (*flag).to_owned()).collect::<Vec<_>>();
        let docker = |flags: &[&str]| selects(&owned(flags), "docker");
        assert!(selects(&owned(&["--backend", "kind"]), "kind") && !docker(&["--backend", "kind"]));
        assert!(docker(&["--runs", "1", "--backend", "docker"]) && docker(&["--backend=docker"]));
        assert!(!docker(&["--backend", "process"]) && !docker(&["docker"]) && !docker(&["--backend"]));
    }
}

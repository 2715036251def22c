//! Finds or downloads etcd for tests and clusters.
//!
//! If the system has no etcd, `debian_fetch` unpacks Debian's package into `target/etcd`, where the tests look for
//! etcd. If the download fails in CI, the command fails. If it fails outside CI, the command prints a notice and skips
//! the tests that need etcd.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};

use crate::debian_fetch::{self, Package, Tools};
use crate::process::on_path;

/// The environment variable that holds the path of etcd, or [`WITHOUT`].
pub(crate) const VARIABLE: &str = "FULCRUM_ETCD";
/// The value of `FULCRUM_ETCD` that skips the tests that need etcd.
pub(crate) const WITHOUT: &str = "none";

const PACKAGE: Package = Package { name: "etcd-server", program: "usr/bin/etcd" };

/// Whether tests can use etcd.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Etcd {
    /// etcd is available at a location that the tests search.
    There,
    /// The tests that need etcd are skipped, for this reason.
    LeftOut(String),
}

/// Looks for etcd, and downloads it if it is missing.
///
/// # Errors
/// etcd is not available, and this is a CI run.
pub(crate) fn ensure(root: &Path) -> Result<Etcd> {
    let named = std::env::var_os(VARIABLE);
    if named.as_deref().is_some_and(|named| named == WITHOUT) {
        return Ok(Etcd::LeftOut(format!("{VARIABLE}={WITHOUT}")));
    }
    let folder = root.join("target/etcd");
    let fetched = program(&folder);
    if named.is_some() || fetched.is_file() || on_path("etcd").is_some() {
        return Ok(Etcd::There);
    }
    eprintln!(
        "etcd is missing: downloading Debian's package {} into {} with apt-get, without installing it",
        PACKAGE.name,
        folder.display()
    );
    judge(debian_fetch::fetch(&folder, PACKAGE, &Tools::default()), std::env::var_os("CI").is_some())
}

/// Finds etcd, searching the same places as the tests do.
fn find(root: &Path) -> Option<PathBuf> {
    if let Some(named) = std::env::var_os(VARIABLE) {
        return Some(PathBuf::from(named));
    }
    on_path("etcd").or_else(|| Some(program(&root.join("target/etcd"))).filter(|fetched| fetched.is_file()))
}

/// The path of etcd, for commands that cannot run without it.
///
/// # Errors
/// etcd is missing and could not be downloaded.
pub(crate) fn required(root: &Path) -> Result<PathBuf> {
    if let Etcd::LeftOut(reason) = ensure(root)? {
        bail!("a cluster needs etcd, which is not available ({reason}): install it, or set {VARIABLE} to its path");
    }
    find(root).context("etcd disappeared after it was found")
}

fn program(folder: &Path) -> PathBuf {
    folder.join(PACKAGE.program)
}

fn judge(fetched: Result<()>, is_ci: bool) -> Result<Etcd> {
    match fetched {
        Ok(()) => Ok(Etcd::There),
        Err(error) if is_ci => Err(error.context(format!(
            "etcd is missing, and CI requires the etcd tests: install it, or set {VARIABLE} to its path"
        ))),
        Err(error) => Ok(Etcd::LeftOut(format!("{error:#}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_etcd_ci_fails_and_other_runs_skip_its_tests() {
        let missing = || Err(anyhow::anyhow!("exit code 100"));
        let error = judge(missing(), true).unwrap_err();
        assert!(format!("{error:#}").contains("exit code 100"), "{error:#}");
        assert!(matches!(judge(missing(), false), Ok(Etcd::LeftOut(why)) if why.contains("exit code 100")));
        assert_eq!(judge(Ok(()), true).unwrap(), Etcd::There);
    }
}

//! Finds or downloads etcd for tests and clusters.
//!
//! If the system has no etcd, `debian_fetch` unpacks Debian's packages into `target/etcd`, where the tests look for
//! etcd. If the download fails in CI, the command fails. If it fails outside CI, `cargo xtask clients` skips
//! the tests that need etcd.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
pub(crate) use fulcrum_test_support::etcd::VARIABLE;
use fulcrum_test_support::etcd::find;

use crate::debian_fetch::{self, Package, Tools};

/// The tests of the guides need `etcdctl` beside `etcd`. It comes first, because an existing `etcd` ends the downloads.
const PACKAGES: [Package; 2] = [
    Package { name: "etcd-client", program: "usr/bin/etcdctl" },
    Package { name: "etcd-server", program: "usr/bin/etcd" },
];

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
    if find().is_some() {
        return Ok(Etcd::There);
    }
    let folder = root.join("target/etcd");
    eprintln!("etcd is missing: unpacking Debian's packages into {}, without installing them", folder.display());
    let fetched = PACKAGES.into_iter().try_for_each(|package| debian_fetch::fetch(&folder, package, &Tools::default()));
    judge(fetched, std::env::var_os("CI").is_some())
}

/// The path of etcd, for commands that cannot run without it.
///
/// # Errors
/// etcd is missing and could not be downloaded.
pub(crate) fn required(root: &Path) -> Result<PathBuf> {
    if let Etcd::LeftOut(reason) = ensure(root)? {
        bail!("a cluster needs etcd, which is not available ({reason}): install it, or set {VARIABLE} to its path");
    }
    find().context("etcd disappeared after it was found")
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

//! Finds or downloads kubectl, which contains kustomize.
//!
//! The kustomize overlays need kubectl 1.21 or newer, but some Debian releases have an older version. If kubectl is too
//! old, the command prints a notice and skips the comparison of `k8s/` with the Helm chart. In CI, the command fails
//! instead.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Result, bail};
use fulcrum_test_support::process::on_path;

use crate::debian_fetch::{self, Package, Tools};
use crate::process;

const VARIABLE: &str = "FULCRUM_KUBECTL";
const PACKAGE: Package = Package { name: "kubernetes-client", program: "usr/bin/kubectl" };

/// The first minor version whose kustomize supports `patches`.
const OLDEST: u32 = 21;

/// Whether kubectl can be used.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Kubectl {
    /// The path of kubectl.
    There(PathBuf),
    /// The reason why kubectl cannot be used. The comparison of `k8s/` with the Helm chart is skipped.
    LeftOut(String),
}

/// Looks for kubectl, and downloads it if it is missing.
///
/// # Errors
/// kubectl is missing or too old, and this is a CI run.
pub(crate) fn ensure(folder: &Path) -> Result<Kubectl> {
    let found = find(folder).and_then(|program| match minor(&version_of(&program)?) {
        Some(minor) if minor >= OLDEST => Ok(program),
        Some(minor) => bail!(
            "{} has version 1.{minor}, but 1.{OLDEST} is required: set {VARIABLE} to the path of a newer one",
            program.display()
        ),
        None => bail!("{} does not print its version", program.display()),
    });
    judge(found, std::env::var_os("CI").is_some())
}

fn find(folder: &Path) -> Result<PathBuf> {
    let folder = folder.join("kubectl");
    let fetched = folder.join(PACKAGE.program);
    let named = std::env::var_os(VARIABLE).map(PathBuf::from);
    let there =
        named.or_else(|| on_path("kubectl")).or_else(|| Some(fetched.clone()).filter(|fetched| fetched.is_file()));
    if let Some(program) = there {
        return Ok(program);
    }
    println!(
        "kubectl is missing: downloading Debian's package {} into {} with apt-get, without installing it",
        PACKAGE.name,
        folder.display()
    );
    debian_fetch::fetch(&folder, PACKAGE, &Tools::default())?;
    Ok(fetched)
}

fn version_of(program: &Path) -> Result<String> {
    let mut version = Command::new(program);
    version.args(["version", "--client", "--output=json"]).stderr(Stdio::null());
    Ok(String::from_utf8_lossy(&process::output_of(&mut version)?).into_owned())
}

/// The minor version in the output of `kubectl version`. Some builds append a plus sign.
fn minor(said: &str) -> Option<u32> {
    let said: serde_json::Value = serde_json::from_str(said).ok()?;
    let minor = said.get("clientVersion")?.get("minor")?.as_str()?;
    minor.trim_end_matches('+').parse().ok()
}

fn judge(found: Result<PathBuf>, is_ci: bool) -> Result<Kubectl> {
    match found {
        Ok(program) => Ok(Kubectl::There(program)),
        Err(error) if is_ci => Err(error.context("CI needs kubectl to compare k8s/ with the chart")),
        Err(error) => Ok(Kubectl::LeftOut(format!("{error:#}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_the_minor_version() {
        let said = |minor: &str| format!("{{\"clientVersion\":{{\"major\":\"1\",\"minor\":\"{minor}\"}}}}");
        assert_eq!(minor(&said("32")), Some(32));
        assert_eq!(minor(&said("20+")), Some(20));
        assert_eq!(minor("Client Version: v1.32.4"), None);
    }

    #[test]
    fn without_kubectl_ci_fails_and_other_runs_skip_the_comparison() {
        let missing = || Err(anyhow::anyhow!("too old"));
        assert!(format!("{:#}", judge(missing(), true).unwrap_err()).contains("too old"));
        assert_eq!(judge(missing(), false).unwrap(), Kubectl::LeftOut("too old".to_owned()));
    }
}

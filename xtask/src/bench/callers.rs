//! Installs the callers of the scenario `packages` into `target/bench`, with this checkout's packages and the clients
//! of the peers.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};

use crate::process::succeeds;
use crate::python::{self, Python};
use crate::workspace::{root, target};
use crate::{go, npm};

const SOURCE: &str = "tests/bench/packages";

/// Installs one language into a folder. Returns a message if this machine lacks its tools.
type Installer = fn(&Path) -> Result<Option<String>>;

const CALLERS: [(&str, Installer); 3] = [("caller.py", for_python), ("caller.mjs", for_node), ("caller", for_go)];

/// Installs the caller of each language that this machine has.
pub(super) fn install() -> Result<()> {
    let folder = target().join("bench");
    for (file, installer) in CALLERS {
        // The scenario runs each caller that it finds, and an old one would measure an old package.
        remove(&folder.join(file))?;
        if let Some(reason) = installer(&folder)? {
            eprintln!("skipped {file}: {reason}");
        }
    }
    Ok(())
}

fn for_python(folder: &Path) -> Result<Option<String>> {
    let python = match python::ensure(folder, &root().join(SOURCE).join("requirements.txt"))? {
        Python::There(program) => program,
        Python::Missing(reason) => return Ok(Some(reason)),
    };
    let mut pip = Command::new(python);
    pip.args(["-m", "pip", "install", "--quiet", "--disable-pip-version-check"]);
    succeeds(pip.arg(root().join("clients/python")))?;
    copy("caller.py", folder).map(|()| None)
}

fn for_node(folder: &Path) -> Result<Option<String>> {
    let package = root().join("clients/typescript");
    for (pinned, into) in [(root().join(SOURCE), folder), (package.clone(), &package)] {
        if let Some(reason) = npm::ensure(&pinned, into)? {
            return Ok(Some(reason));
        }
    }
    succeeds(Command::new("node").arg(package.join("scripts/build.js")))?;
    let link = folder.join("node_modules/fulcrum-client");
    remove(&link)?;
    std::os::unix::fs::symlink(&package, &link).with_context(|| format!("cannot create {}", link.display()))?;
    copy("caller.mjs", folder).map(|()| None)
}

fn for_go(folder: &Path) -> Result<Option<String>> {
    if let Some(reason) = go::missing(&[SOURCE]) {
        return Ok(Some(reason));
    }
    let mut build = Command::new("go");
    build.args(["build", "-buildvcs=false", "-o"]).arg(folder.join("caller"));
    succeeds(build.current_dir(root().join(SOURCE))).map(|()| None)
}

fn copy(name: &str, folder: &Path) -> Result<()> {
    let copied = std::fs::copy(root().join(SOURCE).join(name), folder.join(name));
    copied.map(drop).with_context(|| format!("cannot copy {name} into {}", folder.display()))
}

fn remove(file: &Path) -> Result<()> {
    if !file.exists() && !file.is_symlink() {
        return Ok(());
    }
    std::fs::remove_file(file).with_context(|| format!("cannot remove {}", file.display()))
}

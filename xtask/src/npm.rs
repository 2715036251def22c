//! Installs pinned packages for Node.js, and finds the tests that use them.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};
use fulcrum_test_support::process::on_path;

use crate::process::{self, succeeds};

const NODE_NEEDED: &str = "install Node.js 26 or newer and npm, then run this command again";

/// Installs the packages of the lock file in `pinned` into `folder`, unless they are installed. Returns an error message
/// if Node or npm cannot be used.
pub(crate) fn ensure(pinned: &Path, folder: &Path) -> Result<Option<String>> {
    let (Some(node), Some(npm)) = (on_path("node"), on_path("npm")) else {
        return Ok(Some(format!("`node` or `npm` is not on the path; {NODE_NEEDED}")));
    };
    let new_enough = "process.exit(parseInt(process.versions.node, 10) < 26 ? 1 : 0)";
    if process::run(Command::new(&node).args(["-e", new_enough]))? != 0 {
        return Ok(Some(format!("{} is too old; {NODE_NEEDED}", node.display())));
    }
    let (lock, installed) = (pinned.join("package-lock.json"), folder.join("node_modules/installed.json"));
    let wanted = std::fs::read_to_string(&lock).with_context(|| format!("cannot read {}", lock.display()))?;
    if std::fs::read_to_string(&installed).is_ok_and(|there| there == wanted) {
        return Ok(None);
    }
    println!("npm installs into {}", folder.join("node_modules").display());
    std::fs::create_dir_all(folder).with_context(|| format!("cannot create {}", folder.display()))?;
    if folder != pinned {
        for name in ["package.json", "package-lock.json"] {
            std::fs::copy(pinned.join(name), folder.join(name)).with_context(|| format!("cannot copy {name}"))?;
        }
    }
    let mut install = Command::new(npm);
    // Skip the packages' install scripts, because the packages work without them.
    install.args(["ci", "--ignore-scripts", "--no-audit", "--no-fund", "--loglevel=error"]);
    if let Err(error) = succeeds(install.current_dir(folder)) {
        let reason = format!(
            "npm cannot install the packages in {} ({error:#}): check the connection to its registry",
            lock.display()
        );
        return Ok(Some(reason));
    }
    std::fs::write(&installed, wanted).with_context(|| format!("cannot write {}", installed.display()))?;
    Ok(None)
}

/// The files `*.test.js` of a folder, sorted by name.
pub(crate) fn test_files(tests: &Path) -> Result<Vec<PathBuf>> {
    let entries = std::fs::read_dir(tests).with_context(|| format!("cannot list {}", tests.display()))?;
    let mut files: Vec<PathBuf> = entries.filter_map(|entry| Some(entry.ok()?.path())).collect();
    files.retain(|path| path.to_string_lossy().ends_with(".test.js"));
    files.sort();
    if files.is_empty() {
        bail!("{} contains no tests", tests.display());
    }
    Ok(files)
}

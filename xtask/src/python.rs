//! Creates a Python environment below `target` with the packages of a requirements file.
//!
//! The chart checks, the trace collectors and the Python package each have their own environment.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use fulcrum_test_support::process::on_path;

use crate::process::{self, succeeds};

/// Whether Python can be used.
#[derive(Debug)]
pub(crate) enum Python {
    /// The interpreter of the environment.
    There(PathBuf),
    /// Python cannot be used, for this reason.
    Missing(String),
}

const NEEDED: &str = "install python3, version 3.15 or newer, with its venv module, then run this command again";

/// Like [`ensure`]. If Python cannot be used, prints the reason and returns `None`.
///
/// # Errors
/// The folder cannot be read or written.
pub(crate) fn ensure_or_say(folder: &Path, requirements: &Path) -> Result<Option<PathBuf>> {
    Ok(match ensure(folder, requirements)? {
        Python::There(program) => Some(program),
        Python::Missing(reason) => {
            eprintln!("error: {reason}");
            None
        }
    })
}

/// Creates the environment, unless it exists with the same requirements.
///
/// # Errors
/// The folder cannot be read or written.
pub(crate) fn ensure(folder: &Path, requirements: &Path) -> Result<Python> {
    let Some(system) = on_path("python3") else {
        return Ok(Python::Missing(format!("python3 is not on the path; {NEEDED}")));
    };
    let wanted =
        std::fs::read_to_string(requirements).with_context(|| format!("cannot read {}", requirements.display()))?;
    let venv = folder.join("venv");
    let (program, installed) = (venv.join("bin/python"), venv.join("installed.txt"));
    if program.exists() && std::fs::read_to_string(&installed).is_ok_and(|there| there == wanted) {
        return Ok(Python::There(program));
    }
    let new_enough = "import sys, venv; sys.exit(sys.version_info < (3, 15))";
    if process::run(Command::new(&system).args(["-c", new_enough]))? != 0 {
        return Ok(Python::Missing(format!("{} is too old or has no venv module; {NEEDED}", system.display())));
    }
    println!("pip installs into {}:", venv.display());
    wanted.lines().filter(|line| !line.starts_with('#')).for_each(|line| println!("  {line}"));
    std::fs::create_dir_all(folder).with_context(|| format!("cannot create {}", folder.display()))?;
    if process::run(Command::new(&system).args(["-m", "venv", "--clear"]).arg(&venv))? != 0 {
        return Ok(Python::Missing(format!("{} cannot create an environment; {NEEDED}", system.display())));
    }
    let mut pip = Command::new(&program);
    pip.args(["-m", "pip", "install", "--quiet", "--no-compile", "--disable-pip-version-check", "-r"]);
    if let Err(error) = succeeds(pip.arg(requirements)) {
        return Ok(Python::Missing(format!(
            "pip cannot install the packages in {} ({error:#}): check the connection to its registry",
            requirements.display()
        )));
    }
    std::fs::write(&installed, wanted).with_context(|| format!("cannot write {}", installed.display()))?;
    Ok(Python::There(program))
}

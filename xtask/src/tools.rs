//! Finds or downloads the prebuilt programs that check the repository and build its site.
//!
//! A program on the `PATH` takes precedence. Otherwise micromamba downloads it from conda-forge into `target/tools`.
//! Compiling these programs would take longer than all checks together.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};
use fulcrum_test_support::process::on_path;

use crate::process;
use crate::workspace::{root, target};

/// A program whose package in conda-forge has the same name.
pub(crate) struct Tool {
    name: &'static str,
    /// The version to download. The workflows in `.github` install the same one.
    version: &'static str,
}

pub(crate) const CARGO_DENY: Tool = Tool { name: "cargo-deny", version: "0.19" };
pub(crate) const LYCHEE: Tool = Tool { name: "lychee", version: "0.23" };
pub(crate) const MDBOOK: Tool = Tool { name: "mdbook", version: "0.5" };

impl Tool {
    /// Returns a command that runs the program in the root of the workspace.
    ///
    /// # Errors
    /// The program is missing, and could not be downloaded.
    pub(crate) fn command(&self) -> Result<Command> {
        let Tool { name, version } = self;
        let program = self.find_or_download().with_context(|| {
            format!("{name} is missing, so this step has not run; put {name} {version} or micromamba on the PATH")
        })?;

        let mut command = Command::new(program);
        command.current_dir(root());
        Ok(command)
    }

    fn find_or_download(&self) -> Result<PathBuf> {
        let Tool { name, version } = self;
        if let Some(program) = on_path(name) {
            return Ok(program);
        }

        let prefix = target().join(format!("tools/{name}-{version}"));
        let program = prefix.join("bin").join(name);
        if program.exists() {
            return Ok(program);
        }

        let mut download = Command::new(on_path("micromamba").context("cannot download it without micromamba")?);
        eprintln!("downloading {name} {version} into {}", prefix.display());
        download.args(["create", "--yes", "--quiet", "--channel", "conda-forge", "--prefix"]);
        process::succeeds(download.arg(&prefix).arg(format!("{name}={version}")))?;
        Ok(program)
    }
}

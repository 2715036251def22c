//! Finds or installs the programs that run tests, check the repository and build its site.
//!
//! A program on the `PATH` takes precedence. Otherwise micromamba downloads it from conda-forge into `target/tools`.
//! Without micromamba, Cargo compiles a Rust program, which takes several minutes.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use fulcrum_test_support::cargo::remove_package_variables;
use fulcrum_test_support::process::on_path;

use crate::process;
use crate::workspace::{cargo, root, target};

/// A program whose package in conda-forge has the same name.
pub(crate) struct Tool {
    name: &'static str,
    /// The version to install.
    version: &'static str,
    /// Whether the crate with this name is the same program.
    is_crate: bool,
}

pub(crate) const CARGO_DENY: Tool = Tool { name: "cargo-deny", version: "0.19", is_crate: true };
pub(crate) const NEXTEST: Tool = Tool { name: "cargo-nextest", version: "0.9.132", is_crate: true };
pub(crate) const LYCHEE: Tool = Tool { name: "lychee", version: "0.23", is_crate: true };
pub(crate) const MDBOOK: Tool = Tool { name: "mdbook", version: "0.5", is_crate: true };
pub(crate) const MDBOOK_MERMAID: Tool = Tool { name: "mdbook-mermaid", version: "0.17.0", is_crate: true };
pub(crate) const SHELLCHECK: Tool = Tool { name: "shellcheck", version: "0.11.0", is_crate: false };

impl Tool {
    /// Returns a command that runs the program in the root of the workspace.
    ///
    /// # Errors
    /// The program is missing, and could not be installed.
    pub(crate) fn command(&self) -> Result<Command> {
        let Tool { name, version, .. } = self;
        let program = self.find_or_install().with_context(|| {
            format!("{name} is missing, so this step has not run; put {name} {version} or micromamba on the PATH")
        })?;

        let mut command = Command::new(program);
        command.current_dir(root());
        remove_package_variables(&mut command);
        Ok(command)
    }

    fn find_or_install(&self) -> Result<PathBuf> {
        let Tool { name, version, is_crate } = self;
        if let Some(program) = on_path(name) {
            return Ok(program);
        }

        let prefix = target().join(format!("tools/{name}-{version}"));
        let program = prefix.join("bin").join(name);
        if program.exists() {
            return Ok(program);
        }

        eprintln!("installing {name} {version} into {}", prefix.display());
        if let Some(micromamba) = on_path("micromamba") {
            let mut download = Command::new(micromamba);
            download.args(["create", "--yes", "--quiet", "--channel", "conda-forge", "--prefix"]);
            process::succeeds(download.arg(&prefix).arg(format!("{name}={version}")))?;
        } else {
            ensure!(is_crate, "Cargo cannot compile {name}");
            let mut install = cargo(&["install", "--locked", "--debug", &format!("{name}@={version}"), "--root"]);
            process::succeeds(install.arg(&prefix).env("CARGO_PROFILE_DEV_DEBUG", "false"))?;
        }
        Ok(program)
    }
}

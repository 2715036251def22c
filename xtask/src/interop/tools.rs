//! Installs the packages for Python and Node into `target/interop`, in the versions that `tests/interop` pins.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use crate::deploy::python::{self, Python};
use crate::npm;
use crate::workspace::root;

/// A tool that a part of the interop tests needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tool {
    Python,
    Node,
}

pub(super) struct Tools {
    /// The interpreter of the Python environment. Empty if no selected part of the interop tests needs Python.
    python: PathBuf,
    /// The folder that contains `node_modules`.
    pub(super) node_folder: PathBuf,
}

impl Tools {
    /// Installs the wanted tools. The inner error names a tool that is missing on this machine.
    ///
    /// # Errors
    /// A folder cannot be read or written.
    pub(super) fn ensure(folder: &Path, wanted: impl Fn(Tool) -> bool) -> Result<Result<Self, String>> {
        let mut tools = Self { python: PathBuf::new(), node_folder: folder.join("node") };
        if wanted(Tool::Python) {
            match python::ensure(folder, &root().join("tests/interop/python/requirements.txt"))? {
                Python::There(program) => tools.python = program,
                Python::Missing(reason) => return Ok(Err(reason)),
            }
        }
        if wanted(Tool::Node)
            && let Some(missing) = npm::ensure(&root().join("tests/interop/node"), &tools.node_folder)?
        {
            return Ok(Err(missing));
        }
        Ok(Ok(tools))
    }

    /// A command for the Python interpreter with the installed packages.
    pub(super) fn python(&self) -> Command {
        let mut command = Command::new(&self.python);
        command.env("PYTHONDONTWRITEBYTECODE", "1");
        command
    }

    pub(super) fn pytest(&self, tests: &Path, arguments: &[&str]) -> Command {
        let mut command = self.python();
        command.current_dir(tests).args(["-m", "pytest"]).args(arguments);
        command
    }

    /// A command for a shell with the installed `python` and `buf` on its path.
    pub(super) fn shell(&self) -> Command {
        let own = [self.python.parent().map(Path::to_owned), Some(self.bin())];
        let path = std::env::var_os("PATH").unwrap_or_default();
        let all = own.into_iter().flatten().chain(std::env::split_paths(&path));
        let mut command = Command::new("sh");
        command.env("PYTHONDONTWRITEBYTECODE", "1");
        if let Ok(path) = std::env::join_paths(all) {
            command.env("PATH", path);
        }
        command
    }

    /// A command that runs the tests of a folder with Node's test runner. It writes the results to `results`.
    pub(super) fn node_tests(&self, tests: &Path, results: &Path) -> Result<Command> {
        let files = npm::test_files(tests)?;
        let reporter = root().join("tests/interop/node/reporter.js");
        let mut command = Command::new("node");
        command
            .args(["--test", "--test-concurrency=1", "--test-reporter=spec", "--test-reporter-destination=stdout"])
            .arg(format!("--test-reporter={}", reporter.display()))
            .arg(format!("--test-reporter-destination={}", results.display()))
            .args(files)
            .env("NODE_PATH", self.node_folder.join("node_modules"))
            .env("FULCRUM_BUF", self.buf_program());
        Ok(command)
    }

    pub(super) fn buf(&self) -> Command {
        Command::new(self.buf_program())
    }

    fn buf_program(&self) -> PathBuf {
        self.bin().join("buf")
    }

    fn bin(&self) -> PathBuf {
        self.node_folder.join("node_modules/.bin")
    }
}

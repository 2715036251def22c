//! The workspace: its root folder, its programs, and the output of `cargo metadata`.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use anyhow::{Context, Result, bail};
use serde::Deserialize;

use crate::process;

/// The version of Fulcrum.
pub(crate) const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The folder of the root manifest.
pub(crate) fn root() -> &'static Path {
    static ROOT: OnceLock<PathBuf> = OnceLock::new();
    ROOT.get_or_init(|| {
        let here = Path::new(env!("CARGO_MANIFEST_DIR"));
        here.parent().unwrap_or(here).to_owned()
    })
}

/// Returns the paths of all entries of a folder, sorted.
pub(crate) fn entries_of(folder: &Path) -> Result<Vec<PathBuf>> {
    let entries = std::fs::read_dir(folder).with_context(|| format!("cannot list {}", folder.display()))?;
    let mut paths: Vec<PathBuf> = entries.filter_map(|entry| Some(entry.ok()?.path())).collect();
    paths.sort();
    Ok(paths)
}

/// Removes a folder if it exists.
pub(crate) fn remove_folder(folder: &Path) -> Result<()> {
    match std::fs::remove_dir_all(folder) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("cannot remove {}", folder.display()))
        }
        _ => Ok(()),
    }
}

/// Returns a command that runs Cargo in the root of the workspace.
pub(crate) fn cargo(arguments: &[&str]) -> Command {
    let mut command = fulcrum_test_support::cargo::command();
    command.current_dir(root()).args(arguments);
    command
}

/// Returns a command for the whole workspace that checks its crates with clippy, and fails on a warning.
///
/// This does for any subcommand what `cargo clippy` does for `cargo check`. `cargo doc` can then reuse those checks.
pub(crate) fn with_clippy(arguments: &[&str]) -> Command {
    let mut command = cargo(arguments);
    command.args(["--workspace", "--all-features", "--locked"]);
    command.env("RUSTC_WORKSPACE_WRAPPER", "clippy-driver").env("CLIPPY_ARGS", "-Dwarnings");
    command
}

/// Packages that are always built together. Cargo derives dependency features from the set of packages in a build, so a
/// different set would recompile most dependencies.
const BUILT_TOGETHER: [&str; 5] =
    ["fulcrum-shard-node", "fulcrum-router", "fulcrum-coordinator", "fulcrum-cli", "fulcrum-chaos"];

/// Builds all programs and returns their folder.
pub(crate) fn programs(release: bool) -> Result<PathBuf> {
    let mut build = cargo(&["build", "--locked", "--bins"]);
    for package in BUILT_TOGETHER {
        build.args(["-p", package]);
    }
    if release {
        build.arg("--release");
    }
    match process::run(&mut build)? {
        0 => {}
        code => bail!("cannot build the programs: cargo failed with exit code {code}"),
    }
    Ok(target().join(if release { "release" } else { "debug" }))
}

/// The folder in which cargo builds.
pub(crate) fn target() -> PathBuf {
    root().join(std::env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into()))
}

/// The parts of `cargo metadata` that the tasks need.
#[derive(Deserialize)]
pub(crate) struct Metadata {
    pub(crate) packages: Vec<Package>,
    pub(crate) workspace_members: Vec<String>,
    pub(crate) resolve: Resolve,
}

#[derive(Clone, Deserialize)]
pub(crate) struct Package {
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) version: String,
    pub(crate) license: Option<String>,
    pub(crate) source: Option<String>,
    pub(crate) manifest_path: PathBuf,
}

#[derive(Deserialize)]
pub(crate) struct Resolve {
    pub(crate) nodes: Vec<Node>,
}

#[derive(Deserialize)]
pub(crate) struct Node {
    pub(crate) id: String,
    pub(crate) deps: Vec<Dependency>,
}

#[derive(Deserialize)]
pub(crate) struct Dependency {
    pub(crate) pkg: String,
    pub(crate) dep_kinds: Vec<DependencyKind>,
}

#[derive(Deserialize)]
pub(crate) struct DependencyKind {
    /// `None` for a normal dependency, otherwise `dev` or `build`.
    pub(crate) kind: Option<String>,
}

impl Metadata {
    pub(crate) fn load() -> Result<Metadata> {
        let output = process::output_of(&mut cargo(&["metadata", "--format-version", "1", "--locked"]))?;
        serde_json::from_slice(&output).context("cannot parse the output of cargo metadata")
    }

    pub(crate) fn members(&self) -> impl Iterator<Item = &Package> {
        self.packages.iter().filter(|package| self.workspace_members.contains(&package.id))
    }

    /// Ids of the direct dependencies of a package, without dev-dependencies and build dependencies.
    pub(crate) fn normal_dependencies(&self, id: &str) -> Vec<&str> {
        let node = self.resolve.nodes.iter().find(|node| node.id == id);
        let dependencies = node.into_iter().flat_map(|node| &node.deps);
        let normal = dependencies.filter(|dependency| dependency.dep_kinds.iter().any(|kind| kind.kind.is_none()));
        normal.map(|dependency| dependency.pkg.as_str()).collect()
    }
}

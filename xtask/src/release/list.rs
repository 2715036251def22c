//! The list of releases, and their sources and programs, which are built from their commits.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};
use serde::Deserialize;

use crate::image::PROGRAMS;
use crate::process::succeeds;
use crate::workspace::{VERSION, cargo, remove_folder, root, target};

/// The path of the list in the workspace.
pub(crate) const LIST: &str = "tests/releases/releases.toml";

/// An entry of the list.
#[derive(Debug, Deserialize)]
pub(crate) struct Released {
    /// The number of the release, such as `0.1.0`.
    pub(crate) version: String,
    pub(crate) commit: String,
    pub(crate) newest_cluster_version: u32,
}

#[derive(Deserialize)]
struct List {
    release: Vec<Released>,
}

impl Released {
    /// Returns all releases, oldest first.
    pub(crate) fn all() -> Result<Vec<Self>> {
        let text = fs::read_to_string(root().join(LIST)).with_context(|| format!("cannot read {LIST}"))?;
        let list: List = toml::from_str(&text).with_context(|| format!("cannot parse {LIST}"))?;
        Ok(list.release)
    }

    /// Returns the release from which users upgrade to the workspace's version.
    pub(crate) fn previous() -> Result<Self> {
        let previous = Self::all()?.into_iter().rfind(|release| release.version != VERSION);
        previous.with_context(|| format!("{LIST} has no release before {VERSION}"))
    }

    /// Returns a folder with the files of the release's commit. Only the first call needs Git.
    pub(crate) fn source(&self) -> Result<PathBuf> {
        Commit(&self.commit).source()
    }

    /// Returns a folder with the release's four programs. The first call compiles them, without optimisation.
    pub(crate) fn programs(&self) -> Result<PathBuf> {
        Commit(&self.commit).programs()
    }

    /// Returns the folder that contains both `source` and `programs`.
    pub(crate) fn built(&self) -> Result<PathBuf> {
        self.source()?;
        self.programs()?;
        Ok(Commit(&self.commit).cache())
    }
}

/// The full hash of a commit, which need not be in the list yet.
pub(super) struct Commit<'a>(pub(super) &'a str);

impl Commit<'_> {
    fn source(&self) -> Result<PathBuf> {
        let source = self.cache().join("source");
        if source.exists() {
            return Ok(source);
        }
        let partial = self.partial_folder()?;
        let archive = tempfile::NamedTempFile::new()?;
        let mut git = Command::new("git");
        git.current_dir(root()).args(["archive", self.0, "--output"]).arg(archive.path());
        succeeds(&mut git).with_context(|| {
            format!("cannot read the commit {}; in a shallow clone, run `git fetch --unshallow`", self.0)
        })?;
        succeeds(Command::new("tar").arg("-xf").arg(archive.path()).arg("-C").arg(&partial))?;
        fs::rename(&partial, &source).with_context(|| format!("cannot create {}", source.display()))?;
        Ok(source)
    }

    pub(super) fn programs(&self) -> Result<PathBuf> {
        let programs = self.cache().join("programs");
        if programs.exists() {
            return Ok(programs);
        }
        let build_folder = self.cache().join("build");
        let mut build = cargo(&["build", "--locked", "--target-dir"]);
        build.arg(&build_folder).current_dir(self.source()?);
        succeeds(build.args(PROGRAMS.map(|program| format!("--bin={program}"))))?;

        let partial = self.partial_folder()?;
        for program in PROGRAMS {
            fs::rename(build_folder.join("debug").join(program), partial.join(program))
                .with_context(|| format!("cannot move {program} to {}", partial.display()))?;
        }
        fs::rename(&partial, &programs).with_context(|| format!("cannot create {}", programs.display()))?;
        remove_folder(&build_folder)?;
        Ok(programs)
    }

    fn cache(&self) -> PathBuf {
        target().join("releases").join(self.0)
    }

    /// Creates an empty folder that the caller renames when it is complete, so that an interruption caches nothing.
    fn partial_folder(&self) -> Result<PathBuf> {
        let folder = self.cache().join("partial");
        remove_folder(&folder)?;
        fs::create_dir_all(&folder).with_context(|| format!("cannot create {}", folder.display()))?;
        Ok(folder)
    }
}

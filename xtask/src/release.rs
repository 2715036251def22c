//! `cargo xtask release`: checks a tag, builds the files of a release, and publishes them.
//!
//! The programs are compiled once, in the image. They then need only the C library of Debian 12, whatever the system
//! of the build is. The archive and the Debian package contain the same programs.

mod add;
pub(crate) mod list;
mod record;
mod workload;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use fulcrum_test_support::process::on_path;

use crate::image::{self, PROGRAMS, docker};
use crate::process::{output_of, succeeds};
use crate::workspace::{VERSION, entries_of, remove_folder, root};
use crate::{clients, packages, tasks};
use list::Released;

pub(crate) const HELP: &str = "\
Examples:
  cargo xtask release add                                   list HEAD as a release, and record its fixture
  cargo xtask release check v0.1.0                          compare a tag with all version numbers
  cargo xtask release build --repository ghcr.io/me/fulcrum    write all files to target/dist
  cargo xtask release build --programs target/release       the same without docker and the image
  cargo xtask release publish --repository ghcr.io/me/fulcrum  push the image, and draft a release

`add` and `build` need Python 3.15 and Node.js 26. `add` also needs etcd and GNU tar, and `build` docker, dpkg-deb
and helm. `publish` needs docker and gh, both logged in. internals/releasing.md describes the whole procedure.";

#[derive(Args)]
pub(crate) struct ReleaseArgs {
    #[command(subcommand)]
    command: ReleaseCommand,
    /// Name of the image, without a tag. The packaged chart uses it by default
    #[arg(long, global = true, default_value = "fulcrum", value_name = "NAME")]
    repository: String,
}

#[derive(Subcommand)]
enum ReleaseCommand {
    /// Check that a tag matches all version numbers and the first section of the changelog
    Check {
        /// The tag, for example v0.1.0
        tag: String,
    },
    /// Build the image, the archive, the Debian package, the chart, the wheel and the npm package
    Build {
        /// Package the programs in this folder, and build no image
        #[arg(long, value_name = "DIR")]
        programs: Option<PathBuf>,
    },
    /// Push the image of `build`, and create a draft release on GitHub with its files
    Publish,
    /// Build the previous release from its commit, and print the folder with its `source` and `programs`
    Previous,
    /// Add a release to tests/releases, with a fixture that its own programs write
    Add {
        /// The commit of the release. Its Cargo.toml has the version
        #[arg(default_value = "HEAD")]
        commit: String,
    },
}

/// `cargo xtask release ...`
pub(crate) fn run(args: &ReleaseArgs) -> Result<u8> {
    let (dist, repository) = (root().join("target/dist"), &args.repository);
    match &args.command {
        ReleaseCommand::Check { tag } => check(tag),
        ReleaseCommand::Build { programs } => build(&dist, repository, programs.as_deref()).map(|()| 0),
        ReleaseCommand::Publish => publish(&dist, repository).map(|()| 0),
        ReleaseCommand::Add { commit } => add::add(commit).map(|()| 0),
        ReleaseCommand::Previous => {
            println!("{}", Released::previous()?.built()?.display());
            Ok(0)
        }
    }
}

fn check(tag: &str) -> Result<u8> {
    ensure!(tag == format!("v{VERSION}"), "the tag is {tag}, but Cargo.toml has version {VERSION}; change one of them");
    notes()?;
    // `tidy` compares the version numbers in the other files with Cargo.toml.
    tasks::tidy()
}

fn notes() -> Result<String> {
    let changelog = fs::read_to_string(root().join("CHANGELOG.md")).context("cannot read CHANGELOG.md")?;
    let notes = first_section(&changelog, VERSION);
    notes.map(str::to_owned).with_context(|| format!("the first section of CHANGELOG.md must be `## {VERSION}`"))
}

/// Returns the text of the first section, if its heading is `version`.
fn first_section<'a>(changelog: &'a str, version: &str) -> Option<&'a str> {
    let (heading, text) = changelog.split("\n## ").nth(1)?.split_once('\n')?;
    (heading == version).then_some(text.trim())
}

fn build(dist: &Path, repository: &str, programs: Option<&Path>) -> Result<()> {
    for tool in ["dpkg-deb", "helm", "sha256sum"] {
        ensure!(on_path(tool).is_some(), "{tool} is missing: install it, then run this command again");
    }
    remove_folder(dist)?;
    fs::create_dir_all(dist).with_context(|| format!("cannot create {}", dist.display()))?;
    let scratch = tempfile::tempdir()?;
    let programs = match programs {
        Some(folder) => folder.to_owned(),
        None => compile_in_image(repository, scratch.path())?,
    };
    for program in PROGRAMS {
        let reported = String::from_utf8(output_of(Command::new(programs.join(program)).arg("--version"))?)?;
        let has_version = reported.split_whitespace().any(|word| word == VERSION);
        ensure!(has_version, "{program} reports `{}`, not version {VERSION}; build it again", reported.trim());
    }
    let chart = chart(repository, scratch.path())?;
    let mut checksums = Command::new("sha256sum");
    for file in packages::build(&programs)?.into_iter().chain(clients::packages()?).chain([chart]) {
        let name = file.file_name().context("a package has no name")?;
        fs::copy(&file, dist.join(name)).with_context(|| format!("cannot copy {}", file.display()))?;
        checksums.arg(name);
    }
    let checksums = String::from_utf8(output_of(checksums.current_dir(dist))?)?;
    print!("{}:\n{checksums}", dist.display());
    fs::write(dist.join("SHA256SUMS"), checksums).context("cannot write SHA256SUMS")
}

/// Builds the image, and returns a folder with copies of its programs.
fn compile_in_image(repository: &str, scratch: &Path) -> Result<PathBuf> {
    ensure!(image::build(repository, None)? == 0, "cannot build the image; see the output of docker above");
    let container = String::from_utf8(output_of(&mut docker(&["create", &format!("{repository}:{VERSION}")]))?)?;
    let (container, programs) = (container.trim(), scratch.join("programs"));
    let copied = succeeds(docker(&["cp", &format!("{container}:/usr/local/bin")]).arg(&programs));
    succeeds(&mut docker(&["rm", container]))?;
    copied.map(|()| programs)
}

/// Packages a copy of the chart whose default image is `repository`.
fn chart(repository: &str, scratch: &Path) -> Result<PathBuf> {
    const DEFAULT: &str = "\n  repository: fulcrum\n";
    let copy = scratch.join("fulcrum");
    succeeds(Command::new("cp").arg("-rL").arg(root().join("deploy/helm/fulcrum")).arg(&copy))?;
    let values = fs::read_to_string(copy.join("values.yaml")).context("cannot read the chart's values.yaml")?;
    ensure!(values.matches(DEFAULT).count() == 1, "the chart's values.yaml must have `{}` once", DEFAULT.trim());
    fs::write(copy.join("values.yaml"), values.replace(DEFAULT, &format!("\n  repository: {repository}\n")))?;
    succeeds(Command::new("helm").arg("package").arg(&copy).arg("--destination").arg(scratch))?;
    Ok(scratch.join(format!("fulcrum-{VERSION}.tgz")))
}

fn publish(dist: &Path, repository: &str) -> Result<()> {
    let intact = succeeds(Command::new("sha256sum").args(["--check", "SHA256SUMS"]).current_dir(dist));
    intact.context("the files are incomplete; nothing was published; run `cargo xtask release build`")?;
    let (image, tag) = (format!("{repository}:{VERSION}"), format!("v{VERSION}"));
    let notes = format!("{}\n\nImage: `{image}`", notes()?);
    succeeds(&mut docker(&["push", &image]))?;
    let mut draft = Command::new("gh");
    draft.current_dir(root()).args(["release", "create", &tag, "--draft", "--verify-tag", "--title", &tag]);
    succeeds(draft.arg("--notes").arg(notes).args(entries_of(dist)?))
        .context("the image is pushed, but the draft may be missing or incomplete; delete it and repeat the command")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_notes_are_the_first_section_and_must_have_the_version() {
        let changelog = "# Changelog\n\n## 0.2.0\n\nNew.\n\n### Limits\n\nFew.\n\n## 0.1.0\n\nOld.\n";
        assert_eq!(first_section(changelog, "0.2.0"), Some("New.\n\n### Limits\n\nFew."));
        assert_eq!(first_section(changelog, "0.1.0"), None);
        assert_eq!(first_section("# Changelog\n\n## Unreleased\n\nx\n\n## 0.1.0\n\ny", "0.1.0"), None);
    }

    #[test]
    fn a_tag_of_another_version_is_rejected() {
        for tag in ["v99.0.0", VERSION] {
            assert!(check(tag).unwrap_err().to_string().contains("but Cargo.toml has version"), "{tag}");
        }
    }
}

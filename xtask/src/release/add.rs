//! `cargo xtask release add`: records the fixture of a commit, and appends its release to the list.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use fulcrum_test_support::fixture::{self, Formats};
use fulcrum_test_support::process::search_path;

use super::list::{Commit, LIST, Released};
use super::record;
use crate::process::{output_of, succeeds};
use crate::workspace::{entries_of, remove_folder, root, target};

/// Every clone keeps each fixture forever.
const ARCHIVE_BYTES_MAX: u64 = 1_000_000;

pub(super) fn add(revision: &str) -> Result<()> {
    let commit = &git(&["rev-parse", "--verify", "--quiet", "--end-of-options", &format!("{revision}^{{commit}}")])
        .with_context(|| format!("`{revision}` is no commit of this repository; nothing was changed"))?;
    let version = &version_at(commit)?;
    let archive = fixture::archive(version);
    ensure!(
        !archive.exists(),
        "release {version} has a fixture, which never changes; nothing was changed; set a new version in Cargo.toml, \
         and commit it"
    );
    let listed = Released::all()?.into_iter().find(|listed| listed.version == *version);
    if let Some(listed) = &listed {
        ensure!(listed.commit == *commit, "release {version} is commit {}; nothing was changed", listed.commit);
    }

    let programs = Commit(commit).programs()?;
    record_adapters(version, commit, &programs)?;
    let scratch = target().join("releases/recording");
    remove_folder(&scratch)?;
    let unpacked = scratch.join("fixture");
    record::record(&programs, &unpacked, &scratch)
        .with_context(|| format!("cannot record the fixture; the release was not added; see {}", scratch.display()))?;
    let formats = Formats::of(&unpacked)?;
    ensure!(formats.version == *version, "the programs are of release {}; the release was not added", formats.version);
    let packed = scratch.join("fixture.tar.gz");
    pack(&unpacked, &packed)?;

    // The archive comes last, so that the command can be repeated after an interruption.
    if listed.is_none() {
        let mut list = File::options().append(true).open(root().join(LIST))?;
        list.write_all(entry(commit, &formats).as_bytes()).with_context(|| format!("cannot write {LIST}"))?;
    }
    fs::create_dir_all(archive.parent().context("the fixture has no folder")?)?;
    let bytes = fs::copy(&packed, &archive).with_context(|| format!("cannot write {}", archive.display()))?;
    println!("added release {version} with a fixture of {bytes} bytes; run `cargo test`, and commit tests/releases");
    remove_folder(&scratch)
}

fn git(arguments: &[&str]) -> Result<String> {
    let output = output_of(Command::new("git").current_dir(root()).args(arguments))?;
    Ok(String::from_utf8(output)?.trim().to_owned())
}

fn version_at(commit: &str) -> Result<String> {
    let manifest: toml::Table = toml::from_str(&git(&["show", &format!("{commit}:Cargo.toml")])?)?;
    let version = manifest.get("workspace").and_then(|workspace| workspace.get("package")?.get("version")?.as_str());
    Ok(version.context("Cargo.toml of the commit has no version")?.to_owned())
}

/// Freezes the records of the packages' adapters, unless the release has them.
fn record_adapters(version: &str, commit: &str, programs: &Path) -> Result<()> {
    let releases = root().join("tests/releases");
    if entries_of(&releases.join(version).join("adapters")).is_ok_and(|records| !records.is_empty()) {
        return Ok(());
    }
    let path = std::env::join_paths([programs.to_owned()].into_iter().chain(search_path()))?;
    succeeds(Command::new(releases.join("record_adapters.sh")).args([version, commit]).env("PATH", path))
        .context("cannot record the adapters, which need Python and Node.js; the release was not added")
}

/// Packs a folder without the names of its owner, and without the files that only reserve disk space.
fn pack(folder: &Path, archive: &Path) -> Result<()> {
    let mut tar = Command::new("tar");
    tar.args([
        "--sort=name",
        "--owner=0",
        "--group=0",
        "--numeric-owner",
        "--exclude=ballast",
        "--exclude=spare-inodes",
    ]);
    succeeds(tar.arg("-czf").arg(archive).arg("-C").arg(folder).arg("."))?;
    let bytes = fs::metadata(archive)?.len();
    ensure!(bytes < ARCHIVE_BYTES_MAX, "the fixture has {bytes} bytes; the release was not added; write fewer values");
    Ok(())
}

fn entry(commit: &str, formats: &Formats) -> String {
    let Formats { version, oldest_cluster_version, newest_cluster_version, data_directory, metadata, backup } = formats;
    format!(
        "\n[[release]]\nversion = \"{version}\"\ncommit = \"{commit}\"\n\
         oldest_cluster_version = {oldest_cluster_version}\nnewest_cluster_version = {newest_cluster_version}\n\
         data_directory = {data_directory}\nmetadata = {metadata}\nbackup = {backup}\n"
    )
}

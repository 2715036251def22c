//! Compares the workspace with every release: its [`formats`], its protocol buffers, and the [`names`] that users see.

mod formats;
mod names;

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, bail};

use crate::release::list::Released;
use crate::workspace::{root, target};
use crate::{clients, npm, process, tasks, tidy};

const PROTOS: &str = "common/proto";

/// The contents of text files, by path.
type Files = BTreeMap<String, String>;

/// `cargo xtask compatibility`
pub(crate) fn check() -> Result<u8> {
    let current = read(root(), tidy::listed(root())?)?;
    let mut findings = Vec::new();
    for release in Released::all()? {
        let source = release.source()?;
        let paths = git(&["ls-tree", "-r", "-z", "--name-only", &release.commit])?;
        let released = read(&source, paths.split_terminator('\0').map(str::to_owned))?;

        let added = golden_files_added_after(&release.commit)?;
        let mut found = formats::changes(&released, &added, &current, release.newest_cluster_version)?;
        found.extend(names::removed_silently(&released, &current, &release.version)?);
        found.extend(incompatible_protos(&source)?);
        findings.extend(found.iter().map(|finding| format!("since {}: {finding}", release.version)));
    }
    Ok(tasks::print_findings(&findings))
}

fn read(folder: &Path, paths: impl IntoIterator<Item = String>) -> Result<Files> {
    let mut files = Files::new();
    for path in paths {
        if [".json", ".md", ".rs", ".txt"].iter().any(|ending| path.ends_with(ending)) {
            let text = std::fs::read_to_string(folder.join(&path)).with_context(|| format!("cannot read {path}"))?;
            files.insert(path, text);
        }
    }
    Ok(files)
}

/// Returns the first committed text of each golden file that is newer than a release.
///
/// Such a file can describe a format that the release already had. The release's commit cannot protect those lines.
fn golden_files_added_after(commit: &str) -> Result<Files> {
    let range = format!("{commit}..HEAD");
    let log = git(&["log", "--diff-filter=A", "--no-renames", "--name-only", "--format=%x00%H", &range])?;
    let mut files = Files::new();
    for entry in log.split('\0') {
        let Some((commit, paths)) = entry.split_once('\n') else { continue };
        for path in paths.lines().filter(|path| formats::may_have_sections(path)) {
            // The log ends with the oldest commit, which therefore wins.
            files.insert(path.to_owned(), git(&["show", &format!("{commit}:{path}")])?);
        }
    }
    Ok(files)
}

fn git(arguments: &[&str]) -> Result<String> {
    let output = process::output_of(Command::new("git").current_dir(root()).args(arguments))?;
    String::from_utf8(output).context("cannot parse the output of git")
}

/// Returns the changes that break the rules of `common/proto/buf.yaml`.
fn incompatible_protos(released: &Path) -> Result<Vec<String>> {
    // `cargo xtask clients` has its own copy, because `.ci/run` runs both commands at the same time.
    let folder = target().join("tools/buf");
    if let Some(missing) = npm::ensure(&root().join(clients::INTEROP), &folder)? {
        bail!(missing);
    }
    let mut buf = Command::new(folder.join("node_modules/.bin/buf"));
    buf.current_dir(root()).args(["breaking", PROTOS, "--against"]).arg(released.join(PROTOS));
    match process::run_silently(buf)? {
        (0, _) => Ok(Vec::new()),
        (code, output) if output.trim().is_empty() => bail!("buf failed with exit code {code}"),
        (_, output) => Ok(output.lines().map(str::to_owned).collect()),
    }
}

#[cfg(test)]
fn files(texts: &[(&str, &str)]) -> Files {
    texts.iter().map(|(path, text)| ((*path).to_owned(), (*text).to_owned())).collect()
}

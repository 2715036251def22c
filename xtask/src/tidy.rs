//! Checks the repository's text files against rules that the compiler does not enforce.
//!
//! Each rule is a function from a [`Tree`] of files to findings. `cargo xtask verify` runs them.

mod manifests;
mod rules;
mod safety;

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};

use crate::generate::GENERATED;
use crate::process;

/// The files of the repository, except those that git ignores and the generated Rust code.
pub(crate) struct Tree {
    /// The contents of all files that are valid UTF-8, by path.
    texts: BTreeMap<String, String>,
}

/// A violation of a rule.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Finding {
    path: String,
    line: usize,
    message: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}: {}", self.path, self.line, self.message)
    }
}

pub(crate) fn check(tree: &Tree) -> Vec<String> {
    let rules = [
        rules::module_docs,
        rules::file_length,
        rules::leftovers,
        rules::debug_in_logs,
        rules::long_searches,
        rules::version_numbers,
        rules::crates_in_architecture,
        rules::paths_in_architecture,
        manifests::inheritance,
        manifests::pure_lints,
        safety::argument,
    ];
    rules.iter().flat_map(|rule| rule(tree)).map(|finding| finding.to_string()).collect()
}

impl Tree {
    pub(crate) fn load(root: &Path) -> Result<Tree> {
        let mut files = Vec::new();
        for path in listed(root)?.into_iter().filter(|path| !path.starts_with(GENERATED)) {
            let bytes = std::fs::read(root.join(&path)).with_context(|| format!("cannot read {path}"))?;
            files.push((path, String::from_utf8(bytes).ok()));
        }
        Ok(Tree::new(files))
    }

    fn new(files: impl IntoIterator<Item = (String, Option<String>)>) -> Tree {
        Tree { texts: files.into_iter().filter_map(|(path, text)| Some((path, text?))).collect() }
    }

    fn texts_ending_in(&self, ending: &str) -> impl Iterator<Item = (&str, &str)> {
        let texts = self.texts.iter().map(|(path, text)| (path.as_str(), text.as_str()));
        texts.filter(move |(path, _)| path.ends_with(ending))
    }
}

/// Lists the files. Without git, for example in an unpacked archive, these are all files outside hidden folders and
/// the folders of builds.
pub(crate) fn listed(root: &Path) -> Result<Vec<String>> {
    let mut git = Command::new("git");
    git.current_dir(root).args(["ls-files", "-z", "--cached", "--others", "--exclude-standard"]);
    let mut files = Vec::new();
    if let Ok(output) = process::output_of(git.stderr(std::process::Stdio::null())) {
        let output = String::from_utf8(output).context("cannot parse the file names of the repository")?;
        files.extend(output.split_terminator('\0').map(str::to_owned));
    } else {
        walk(root, "", &mut files)?;
    }

    // Git also lists links to folders, and deleted files whose deletion is not staged.
    files.retain(|path| root.join(path).is_file());
    Ok(files)
}

fn walk(root: &Path, folder: &str, files: &mut Vec<String>) -> Result<()> {
    let entries = std::fs::read_dir(root.join(folder)).with_context(|| format!("cannot list {folder}"))?;
    for entry in entries {
        let entry = entry.with_context(|| format!("cannot list {folder}"))?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let path = if folder.is_empty() { name.clone() } else { format!("{folder}/{name}") };
        let is_folder = entry.file_type().with_context(|| format!("cannot read the type of {path}"))?.is_dir();
        match is_folder {
            true if name.starts_with('.') && ![".ci", ".cargo", ".config", ".github"].contains(&name.as_str()) => {}
            true if folder.is_empty() && name.starts_with("target") => {}
            true if ["node_modules", "__pycache__", "dist"].contains(&name.as_str()) => {}
            true => walk(root, &path, files)?,
            false => files.push(path),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Tree {
        /// Builds an in-memory file tree for tests from pairs of path and content.
        pub(super) fn of(files: &[(&str, &str)]) -> Tree {
            Tree::new(files.iter().map(|(path, text)| ((*path).to_owned(), Some((*text).to_owned()))))
        }
    }

    #[test]
    fn lists_files_without_git() {
        let folder = tempfile::tempdir().unwrap();
        for path in ["src/lib.rs", "target/debug/x", ".git/HEAD", ".ci/run"] {
            let path = folder.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, "").unwrap();
        }
        let mut files = Vec::new();
        walk(folder.path(), "", &mut files).unwrap();
        files.sort();
        assert_eq!(files, [".ci/run", "src/lib.rs"]);
    }
}

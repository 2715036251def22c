//! Golden scripts: text files with the commands of one scenario each, and their expected output.
//!
//! A block consists of comments (`#`), commands, a line `---` and the expected output. An empty line ends the block.
//! `UPDATE_GOLDEN=1` rewrites the expected output. Review the diff before you commit it. Each core defines its own
//! commands by implementing [`Script`].

use std::fmt::Write as _;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};

/// Executes the commands of a script.
pub trait Script {
    /// Executes a command and returns the lines that it prints.
    ///
    /// # Errors
    /// The command is unknown, or refers to something that does not exist.
    fn run(&mut self, command: &str) -> Result<Vec<String>, String>;
}

/// The golden scripts of a folder.
#[derive(Debug)]
pub struct Scripts {
    /// The `.txt` files, sorted by name.
    pub paths: Vec<PathBuf>,
}

impl Scripts {
    /// Finds the scripts of a folder.
    ///
    /// # Panics
    /// The folder cannot be read.
    pub fn in_folder(folder: &str) -> Self {
        let files = std::fs::read_dir(folder).and_then(|files| files.map(|file| Ok(file?.path())).collect());
        let mut paths: Vec<PathBuf> = files.unwrap_or_else(|error| panic!("cannot list {folder}: {error}"));
        paths.retain(|p| p.extension().is_some_and(|e| e == "txt"));
        paths.sort();
        Self { paths }
    }

    /// Keeps only the script of this name, if one is given.
    #[must_use]
    pub fn only(mut self, wanted: Option<&str>) -> Self {
        self.paths.retain(|path| wanted.is_none_or(|wanted| wanted == name(path)));
        self
    }

    /// Runs all scripts and compares their output with the files.
    ///
    /// # Panics
    /// The output of a script differs, or there are no scripts.
    pub fn check<S: Script>(&self, script: impl Fn() -> S) {
        assert!(!self.paths.is_empty(), "the folder has no scripts");
        let update = std::env::var_os("UPDATE_GOLDEN").is_some();
        let mut wrong = Vec::new();
        for path in &self.paths {
            let expected = read(path);
            let actual = replay(&mut script(), &expected);
            if update {
                std::fs::write(path, &actual).expect("the script must be writable");
            }
            let first = expected.lines().zip(actual.lines()).find(|(e, a)| e != a);
            if actual.contains("error: ") || actual.contains("BROKEN") {
                wrong.push(format!("{}: the output contains an error", path.display()));
            } else if let (Some((e, a)), false) = (first, update) {
                wrong.push(format!("{}:\n  expected {e}\n  printed  {a}", path.display()));
            } else if expected != actual && !update {
                wrong.push(format!("{}: the output is longer or shorter than expected", path.display()));
            }
        }
        assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    }

    /// Returns the name of the first script that detects a planted bug: its output differs, or it panics.
    pub fn first_changed<S: Script>(&self, script: impl Fn() -> S) -> Option<&str> {
        let differs = |path: &&PathBuf| {
            let expected = read(path);
            !catch_unwind(AssertUnwindSafe(|| replay(&mut script(), &expected))).is_ok_and(|actual| actual == expected)
        };
        self.paths.iter().find(differs).map(|path| name(path))
    }
}

fn name(path: &Path) -> &str {
    path.file_stem().and_then(|name| name.to_str()).unwrap_or_default()
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).expect("the script must be readable")
}

/// Runs the commands of a script. Returns the script with their output.
pub fn replay(script: &mut impl Script, text: &str) -> String {
    let mut out = String::new();
    for block in text.split("\n\n").map(str::trim).filter(|b| !b.is_empty()) {
        let commands = block.split("\n---").next().unwrap_or_default();
        let _ = writeln!(out, "{commands}");
        let has_commands = commands.lines().any(|l| !l.starts_with('#'));
        if !has_commands {
            out.push('\n');
            continue;
        }
        let mut printed = Vec::new();
        for command in commands.lines().filter(|l| !l.starts_with('#') && !l.trim().is_empty()) {
            match script.run(command) {
                Ok(lines) => printed.extend(lines),
                Err(error) => printed.push(format!("error: {command}: {error}")),
            }
        }
        if printed.is_empty() {
            printed.push("ok".into());
        }
        let _ = writeln!(out, "---\n{}\n", printed.join("\n"));
    }
    out.trim_end().to_string() + "\n"
}

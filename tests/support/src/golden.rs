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

/// The golden test scripts of a protocol core: all `testscripts/*.txt` files of its crate.
#[derive(Debug)]
pub struct Stories {
    paths: Vec<PathBuf>,
}

impl Stories {
    /// Finds the scripts of a crate, sorted by name. `package` is its `env!("CARGO_MANIFEST_DIR")`.
    ///
    /// # Panics
    /// The folder cannot be read.
    #[must_use]
    pub fn of(package: &str) -> Self {
        let folder = Path::new(package).join("testscripts");
        let files = std::fs::read_dir(&folder).expect("the folder `testscripts` must be readable");
        let mut paths: Vec<_> = files.map(|f| f.expect("the folder `testscripts` must be readable").path()).collect();
        paths.retain(|p| p.extension().is_some_and(|e| e == "txt"));
        paths.sort();
        Self { paths }
    }

    /// Runs all scripts and compares their output with the files.
    ///
    /// # Panics
    /// The output of a script differs, or there are no scripts.
    pub fn hold<S: Script>(&self, script: impl Fn() -> S) {
        assert!(!self.paths.is_empty(), "the folder `testscripts` has no scripts");
        let update = std::env::var_os("UPDATE_GOLDEN").is_some();
        let mut wrong = Vec::new();
        for path in &self.paths {
            let expected = read(path);
            let actual = replay(script(), &expected);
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

    /// Runs all scripts against a core with a planted bug. Returns the names of the scripts that detect the bug: their
    /// output differs from the expected output, or they panic.
    pub fn changed_by<S: Script>(&self, script: impl Fn() -> S) -> Vec<&str> {
        let differs = |path: &&PathBuf| {
            let expected = read(path);
            catch_unwind(AssertUnwindSafe(|| replay(script(), &expected))).map_or(true, |actual| actual != expected)
        };
        let changed = self.paths.iter().filter(differs);
        changed.filter_map(|path| path.file_stem()?.to_str()).collect()
    }
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).expect("the script must be readable")
}

fn replay(mut script: impl Script, text: &str) -> String {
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

//! Applies the planted bugs to a copy of the workspace. `tests/mutants/README.md` describes their format.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};

use crate::tidy::listed;
use crate::workspace::{entries_of, root};

const FOLDER: &str = "tests/mutants";
/// The files of [`FOLDER`] that the copy compiles, and their paths in the copy.
const ADDED: [(&str, &str); 2] =
    [("switch.rs", "common/types/src/planted.rs"), ("program.rs", "tests/sim/nodes/src/bin/mutants.rs")];
/// The build folder of the copy, relative to it. No program with planted bugs may replace one of the workspace.
const BUILD_FOLDER: &str = "../planted-build";

/// A planted bug. The copy has a struct with the same fields, and compiles the `Debug` output of this one.
#[derive(Debug, Default)]
#[expect(dead_code, reason = "only the `Debug` output reads some fields")]
struct Bug {
    name: String,
    part: String,
    mode: Option<String>,
    with: Option<String>,
    seed: Option<u64>,
    script: Option<String>,
    test: Option<String>,
}

impl Bug {
    /// Whether this file is the bug's golden script, or holds its test. The nightly run selects unit tests by name.
    fn is_found_in(&self, path: &str, text: &str) -> bool {
        if let Some(script) = &self.script {
            return path.contains("/testscripts/") && path.ends_with(&format!("/{script}.txt"));
        }
        self.test.as_ref().is_some_and(|test| {
            let runs_nightly = test.contains("planted") || path.contains("/tests/integration/");
            runs_nightly && text.contains(&format!("fn {test}(")) && text.contains(&format!("{:?}", self.name))
        })
    }
}

/// A search in a source file, and the code that a bug adds there.
struct Edit {
    /// The file and line that define the edit.
    origin: String,
    /// The expression that tells whether the edit is active.
    active: String,
    keyword: String,
    search: String,
    code: String,
}

/// All planted bugs, and their edits by the path of the source file.
#[derive(Default)]
struct Mutants {
    bugs: Vec<Bug>,
    edits: BTreeMap<String, Vec<Edit>>,
}

impl Mutants {
    fn load() -> Result<Self> {
        let mut mutants = Self::default();
        for path in entries_of(&root().join(FOLDER))? {
            if let Some(part) = path.file_name().and_then(|name| name.to_str()?.strip_suffix(".txt")) {
                mutants.parse(part, &fs::read_to_string(&path)?)?;
            }
        }
        Ok(mutants)
    }

    fn parse(&mut self, part: &str, text: &str) -> Result<()> {
        let (mut folder, mut file, mut active) = ("", String::new(), None);
        for (index, line) in text.lines().enumerate() {
            let origin = format!("{FOLDER}/{part}.txt:{}", index + 1);
            let (keyword, text) = line.trim_start().split_once(' ').unwrap_or((line.trim(), ""));
            let is_new = self.bugs.iter().all(|bug| bug.name != text);
            match (keyword, self.bugs.last_mut()) {
                ("" | "#", _) => {}
                ("folder", _) => folder = text,
                ("in", _) => file = format!("{folder}/{text}"),
                ("bug", _) if is_new => {
                    active = Some(format!("fulcrum_types::planted::is_active({text:?})"));
                    self.bugs.push(Bug { name: text.into(), part: part.into(), ..Bug::default() });
                }
                ("mode", Some(bug)) => bug.mode = Some(text.into()),
                ("with", Some(bug)) => bug.with = Some(text.into()),
                ("seed", Some(bug)) => bug.seed = Some(text.parse().context(origin)?),
                ("script", Some(bug)) => bug.script = Some(text.into()),
                ("test", Some(bug)) => bug.test = Some(text.into()),
                ("-" | "before" | "after" | "insert", _) => {
                    let active = active.clone().with_context(|| format!("{origin}: a search without a bug"))?;
                    let edit =
                        Edit { origin, active, keyword: keyword.into(), search: text.into(), code: String::new() };
                    self.edits.entry(file.clone()).or_default().push(edit);
                }
                ("+", _) => {
                    let edit = self.edits.get_mut(&file).and_then(|edits| edits.last_mut());
                    edit.with_context(|| format!("{origin}: code without a search"))?.code += &format!(" {text}");
                }
                _ => bail!("{origin}: unknown keyword, or a second bug of this name"),
            }
        }
        Ok(())
    }

    /// Returns the source files that have bugs, by path. The error lists every search that does not match once.
    fn apply(&self) -> Result<BTreeMap<String, String>> {
        let (mut files, mut problems) = (BTreeMap::new(), Vec::new());
        for (path, edits) in &self.edits {
            let source = fs::read_to_string(root().join(path))
                .with_context(|| format!("{}: cannot read {path}", edits[0].origin))?;
            files.insert(path.clone(), edited(&source, edits, &mut problems));
        }
        ensure!(problems.is_empty(), "update these planted bugs:\n{}", problems.join("\n"));
        Ok(files)
    }
}

/// Applies edits to a source file. Edits only insert text without line breaks, so they can nest and keep line numbers.
fn edited(source: &str, edits: &[Edit], problems: &mut Vec<String>) -> String {
    // Each insertion has a position, an order among the insertions at that position, and a text.
    let mut insertions = Vec::new();
    for Edit { origin, active, keyword, search, code } in edits {
        let found = matches(source, search);
        let [Range { start, end }] = found[..] else {
            problems.push(format!("{origin}: `{search}` matches {} times", found.len()));
            continue;
        };
        match keyword.as_str() {
            "before" => insertions.push((start, 1, format!("if {active} {{{code} }} "))),
            "after" => insertions.push((end, 1, format!(" if {active} {{{code} }}"))),
            "insert" => insertions.push((end, 1, code.replace("ACTIVE", active))),
            // Of two expressions with the same start, the longer one opens first.
            _ => insertions.extend([
                (start, usize::MAX - end, format!("(if {active} {{{code} }} else {{ ")),
                (end, 0, " })".into()),
            ]),
        }
    }
    insertions.sort();
    let mut text = source.to_owned();
    insertions.iter().rev().for_each(|(at, _, inserted)| text.insert_str(*at, inserted));
    text
}

/// Returns the places of `search` in `source`. Ignores white space and commas, because rustfmt changes both.
fn matches(source: &str, search: &str) -> Vec<Range<usize>> {
    let significant = |text: &str| -> (Vec<usize>, Vec<u8>) {
        text.bytes().enumerate().filter(|(_, byte)| !byte.is_ascii_whitespace() && *byte != b',').unzip()
    };
    let ((positions, source), (_, search)) = (significant(source), significant(search));
    let found = source.windows(search.len().max(1)).enumerate().filter(|(_, window)| *window == search);
    found.map(|(at, window)| positions[at]..positions[at + window.len() - 1] + 1).collect()
}

/// Checks that every search matches exactly once, and that every named script and test exists.
pub(crate) fn check() -> Result<()> {
    let mut mutants = Mutants::load()?;
    mutants.apply()?;

    mutants.bugs.retain(|bug| bug.script.is_some() || bug.test.is_some());
    for path in listed(root())?.iter().filter(|path| path.ends_with(".rs") || path.ends_with(".txt")) {
        let text = fs::read_to_string(root().join(path))?;
        mutants.bugs.retain(|bug| !bug.is_found_in(path, &text));
    }
    let names = Vec::from_iter(mutants.bugs.iter().map(|bug| &bug.name));
    ensure!(names.is_empty(), "the script or test of these planted bugs is missing, or does not name them: {names:?}");
    Ok(())
}

/// The folder of the copy.
pub(crate) fn copy() -> PathBuf {
    root().join("target/planted")
}

/// The folder in which Cargo builds the copy.
pub(crate) fn build_folder() -> PathBuf {
    copy().join(BUILD_FOLDER)
}

/// Brings the copy up to date. Unchanged files keep their times, so cargo rebuilds little.
pub(crate) fn plant() -> Result<()> {
    let mutants = Mutants::load()?;
    let mut changed = mutants.apply()?;
    for (name, path) in ADDED {
        changed.insert(path.into(), fs::read_to_string(root().join(FOLDER).join(name))?);
    }
    let types = "common/types/src/lib.rs";
    changed.insert(
        types.into(),
        fs::read_to_string(root().join(types))? + "pub mod planted; extern crate self as fulcrum_types;\n",
    );
    changed.insert("common/types/src/planted_bugs.rs".into(), format!("{:#?}", mutants.bugs));
    // The copy inherits all other settings, because it lies inside the workspace.
    changed.insert(".cargo/config.toml".into(), format!("build.target-dir = {BUILD_FOLDER:?}\n"));
    // Planted expressions are always in parentheses.
    let lint = "[workspace.lints.rust.unused_parens]\nlevel = \"allow\"\n";
    changed.insert("Cargo.toml".into(), fs::read_to_string(root().join("Cargo.toml"))? + lint);

    let copy = copy();
    let mut paths = BTreeSet::from_iter(listed(root())?);
    paths.extend(changed.keys().cloned());
    for path in &paths {
        let (from, to) = (root().join(path), copy.join(path));
        update(&from, changed.get(path), &to).with_context(|| format!("cannot write {}", to.display()))?;
    }
    remove_others(&copy, &paths.iter().map(|path| copy.join(path)).collect())
}

/// Makes `to` a copy of `from`, or gives it the content `changed`. Enables the tests of planted bugs in it.
fn update(from: &Path, changed: Option<&String>, to: &Path) -> std::io::Result<()> {
    let mut content = changed.map_or_else(|| fs::read(from), |text| Ok(text.clone().into_bytes()))?;
    if to.extension().is_some_and(|extension| extension == "rs") {
        content = String::from_utf8_lossy(&content).replace("cfg(planted)", "cfg(true)").into_bytes();
    }
    if fs::read(to).is_ok_and(|old| old == content) {
        return Ok(());
    }
    to.parent().map_or(Ok(()), fs::create_dir_all)?;
    fs::write(to, content)?;
    fs::metadata(from).map_or(Ok(()), |original| fs::set_permissions(to, original.permissions()))
}

fn remove_others(folder: &Path, kept: &BTreeSet<PathBuf>) -> Result<()> {
    for path in entries_of(folder)? {
        if path.is_dir() {
            remove_others(&path, kept)?;
        } else if !kept.contains(&path) {
            fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))?;
        }
    }
    Ok(())
}

/// Lets a command of Cargo run in the copy.
pub(crate) fn in_copy(mut command: Command) -> Command {
    command.current_dir(copy()).env("CARGO_TARGET_DIR", build_folder());
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    fn planted(source: &str, definition: &str) -> (String, Vec<String>) {
        let (mut mutants, mut problems) = (Mutants::default(), Vec::new());
        mutants.parse("core", &format!("folder src\nbug B\nin a.rs\n{definition}")).unwrap();
        let text = edited(source, &mutants.edits["src/a.rs"], &mut problems);
        (text.replace("fulcrum_types::planted::is_active(\"B\")", "B"), problems)
    }

    #[test]
    fn edits_nest_and_keep_the_line_breaks() {
        let (text, _) = planted("f(a,\n  b,\n) && c;", "- f(a, b)\n+ x\n- f(a, b) && c\n+ y\nbefore f(\n+ z;");
        assert_eq!(text, "if B { z; } (if B { y } else { (if B { x } else { f(a,\n  b,\n) }) && c });");
    }

    #[test]
    fn the_test_of_a_bug_must_name_it_and_run_nightly() {
        let bug = |test: &str| Bug { name: "B".into(), test: Some(test.into()), ..Bug::default() };
        assert!(bug("planted").is_found_in("a/src/b.rs", r#"fn planted() { activate("B") }"#));
        assert!(!bug("planted").is_found_in("a/src/b.rs", r#"fn planted() { activate("C") }"#));
        assert!(!bug("other").is_found_in("a/src/b.rs", r#"fn other() { activate("B") }"#));
    }

    #[test]
    fn a_search_must_match_exactly_once() {
        let (_, problems) = planted("a + a", "- a\n- b");
        let expected = ["4: `a` matches 2 times", "5: `b` matches 0 times"];
        assert_eq!(problems, expected.map(|problem| format!("tests/mutants/core.txt:{problem}")));
    }
}

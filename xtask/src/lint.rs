//! `cargo xtask lint`: linters and type checkers for the languages other than Rust.
//!
//! A file of the first release stays outside these checks. Only `go vet` covers whole modules. `xtask/lint` pins the
//! tools, and has their rules. Those of ruff are in `ruff.toml`.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use fulcrum_test_support::skip;

use crate::release::list::Released;
use crate::report::Report;
use crate::tools::SHELLCHECK;
use crate::workspace::{root, target};
use crate::{go, npm, process, python, tidy};

/// Exit code if a tool is missing.
const MISSING: u8 = 3;
const PAGES: [&str; 2] = ["router/console/src/page", "lab/src/controls/page"];
/// `cargo xtask clients` checks the types of these folders, with the package and its dependencies.
const TYPED_BY_CLIENTS: [&str; 2] = ["clients/python/", "examples/python/"];

pub(crate) const HELP: &str = "\
Runs ESLint, shellcheck, ruff and `go vet`. Outside tests, tsc checks the pages' JavaScript, and mypy
checks Python. All but `go vet` omit the files that the first release had.

Needs Node.js (26 or newer) with npm, python3 (3.15 or newer), Go with a C compiler, and shellcheck
or micromamba.

Exit codes: 0 success, 1 a check failed, 3 a tool is missing or its packages cannot be installed.";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Check {
    Eslint,
    Tsc,
    Shellcheck,
    Ruff,
    Mypy,
}

/// `cargo xtask lint`
pub(crate) fn run() -> Result<u8> {
    let pinned = root().join("xtask/lint");
    let folder = target().join("lint");
    if let Some(missing) = npm::ensure(&pinned, &folder)? {
        eprintln!("error: {missing}");
        return Ok(MISSING);
    }
    let Some(python) = python::ensure_or_say(&folder, &pinned.join("requirements.txt"))? else {
        return Ok(MISSING);
    };
    let Ok(mut shellcheck) = SHELLCHECK.command().inspect_err(|error| eprintln!("error: {error:#}")) else {
        return Ok(MISSING);
    };

    let mut eslint = Command::new(folder.join("node_modules/.bin/eslint"));
    eslint.args(["--max-warnings=0", "--config"]).arg(pinned.join("eslint.config.cjs"));
    let mut tsc = Command::new("node");
    tsc.arg(pinned.join("check-types.cjs"));
    for command in [&mut eslint, &mut tsc] {
        command.env("NODE_PATH", folder.join("node_modules")).env("PAGES", PAGES.join(":"));
    }
    shellcheck.args(["--external-sources", "--source-path=SCRIPTDIR"]);
    let mut ruff = Command::new(&python);
    ruff.args(["-m", "ruff", "check", "--no-cache"]);

    let paths = tidy::listed(root())?;
    let first = Released::all()?.first().context("the list of releases is empty")?.source()?;
    let checks = checks_of_new_files(root(), &paths, &first)?;
    let files = |check| checks.iter().filter(|(_, own)| *own == check).map(|(path, _)| *path).collect::<Vec<_>>();

    let mut report = Report::new("lint");
    report.step("eslint", || run_on(eslint, &files(Check::Eslint)))?;
    report.step("tsc", || run_on(tsc, &files(Check::Tsc)))?;
    report.step("shellcheck", || run_on(shellcheck, &files(Check::Shellcheck)))?;
    report.step("ruff", || run_on(ruff, &files(Check::Ruff)))?;
    // One run of mypy would reject two scripts that have the same name.
    report.step("mypy", || worst(files(Check::Mypy).iter().map(|file| run_on(mypy(&python, &folder), &[file]))))?;
    report.step("go vet", || vet(&paths))?;
    Ok(report.finish())
}

/// Pairs each of the `paths` in the folder `current` with its checks, unless the folder `released` has it too.
fn checks_of_new_files<'a>(current: &Path, paths: &'a [String], released: &Path) -> Result<Vec<(&'a str, Check)>> {
    let mut checks = Vec::new();
    for path in paths.iter().filter(|path| !released.join(path).exists()) {
        let bytes = std::fs::read(current.join(path)).with_context(|| format!("cannot read {path}"))?;
        checks.extend(checks_of(path, &String::from_utf8_lossy(&bytes)).iter().map(|check| (path.as_str(), *check)));
    }
    Ok(checks)
}

fn checks_of(path: &str, text: &str) -> &'static [Check] {
    let shebang = text.strip_prefix("#!").and_then(|rest| rest.lines().next()).unwrap_or_default();
    let is_run_by = |programs: &[&str]| shebang.split(['/', ' ']).any(|word| programs.contains(&word));
    let ends_with = |endings: &[&str]| endings.iter().any(|ending| path.ends_with(ending));
    let is_in = |folders: &[&str]| folders.iter().any(|folder| path.starts_with(folder));
    let is_test = path.split('/').any(|name| name == "tests" || name.starts_with("test_"));

    if ends_with(&[".js", ".mjs", ".cjs", ".ts", ".mts", ".cts"]) {
        return if is_in(&PAGES) { &[Check::Eslint, Check::Tsc] } else { &[Check::Eslint] };
    }
    if ends_with(&[".py"]) || is_run_by(&["python3"]) {
        return if is_test || is_in(&TYPED_BY_CLIENTS) { &[Check::Ruff] } else { &[Check::Ruff, Check::Mypy] };
    }
    if ends_with(&[".sh"]) || is_run_by(&["sh", "bash"]) { &[Check::Shellcheck] } else { &[] }
}

/// Without a file, most tools would check the whole repository.
fn run_on(mut tool: Command, files: &[&str]) -> Result<u8> {
    if files.is_empty() {
        return Ok(0);
    }
    println!("{}", files.join("\n"));
    process::run(tool.current_dir(root()).args(files))
}

/// New files may import and call old ones, which have no annotations.
fn mypy(python: &Path, folder: &Path) -> Command {
    let mut mypy = Command::new(python);
    mypy.args(["-m", "mypy", "--strict", "--follow-imports=silent", "--allow-untyped-calls", "--cache-dir"]);
    mypy.arg(folder.join("mypy"));
    mypy
}

fn vet(paths: &[String]) -> Result<u8> {
    let modules: Vec<&str> = paths.iter().filter_map(|path| path.strip_suffix("/go.mod")).collect();
    if let Some(reason) = go::missing(&modules) {
        return skip::check("go", &reason).map(|()| 0);
    }
    worst(modules.iter().map(|module| process::run(&mut go::vet(module))))
}

/// Returns the highest exit code, so that one failure hides no other finding.
fn worst(mut codes: impl Iterator<Item = Result<u8>>) -> Result<u8> {
    codes.try_fold(0, |highest, code| Ok(highest.max(code?)))
}

#[cfg(test)]
mod tests {
    use super::Check::{Eslint, Mypy, Ruff, Shellcheck, Tsc};
    use super::*;

    #[test]
    fn the_language_and_the_folder_select_the_checks() {
        for (path, text, checks) in [
            ("lab/src/controls/page/lab/a.js", "", &[Eslint, Tsc][..]),
            ("clients/typescript/src/a.ts", "", &[Eslint]),
            ("deploy/check/a.py", "", &[Ruff, Mypy]),
            ("tests/k8s/a", "#!/usr/bin/env python3\n", &[Ruff]),
            ("deploy/packages/preinst", "#!/bin/sh -e\n", &[Shellcheck]),
            ("tests/k8s/a.sh", "", &[Shellcheck]),
            ("cli/src/a.rs", "#![allow(unused)]\n", &[]),
        ] {
            assert_eq!(checks_of(path, text), checks, "{path}");
        }
    }

    #[test]
    fn a_released_file_is_not_checked() {
        let [current, released] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        for (folder, name) in [(&released, "old.sh"), (&current, "old.sh"), (&current, "new.sh")] {
            std::fs::write(folder.path().join(name), "").unwrap();
        }
        let paths = ["old.sh", "new.sh"].map(String::from);
        assert_eq!(checks_of_new_files(current.path(), &paths, released.path()).unwrap(), [("new.sh", Shellcheck)]);
    }
}

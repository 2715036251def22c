//! Generates the reference of each client package for the site, with the usual tool of its language.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::thread;

use anyhow::{Context, Result};
use fulcrum_test_support::skip;

use crate::process::{output_of, succeeds};
use crate::python::{self, Python};
use crate::workspace::{root, with_clippy};
use crate::{clients, go, npm};

/// The page that links to the references.
const PAGE: &str = "docs/reference/packages.md";

/// Writes a reference into a folder. Returns a message instead if this machine lacks a tool.
type Generator = fn(&Path) -> Result<Option<String>>;

/// The language, the first page within its folder, and the generator.
const PACKAGES: [(&str, &str, Generator); 4] = [
    ("Python", "fulcrum.html", pdoc),
    ("TypeScript", "index.html", typedoc),
    ("Go", "index.html", go_doc),
    ("Rust", "fulcrum_client/index.html", rustdoc),
];

/// Adds the references to the sources of the book, and links them from [`PAGE`].
///
/// # Errors
/// A tool has failed. A missing tool only omits its reference, if [`skip::check`] allows that.
pub(super) fn add(sources: &Path) -> Result<()> {
    let folder_of = |language: &str| format!("api/{}", language.to_lowercase());
    let outcomes = thread::scope(|scope| {
        let running = PACKAGES.map(|(language, _, generate)| {
            let folder = sources.join(folder_of(language));
            scope.spawn(move || generate(&folder))
        });
        running.map(thread::ScopedJoinHandle::join)
    });

    let mut lines = vec![fs::read_to_string(sources.join(PAGE))?, "## On this site\n".to_owned()];
    for ((language, first_page, _), outcome) in PACKAGES.into_iter().zip(outcomes) {
        let outcome = outcome.ok().context("the thread of a generator panicked")?;
        if let Some(reason) = outcome.with_context(|| format!("cannot generate the reference for {language}"))? {
            skip::check("references", &format!("{language}: {reason}"))?;
            lines.push(format!("- {language}: missing, because this site was built without its tools"));
        } else {
            lines.push(format!("- [{language}](../../{}/{first_page})", folder_of(language)));
        }
    }
    Ok(fs::write(sources.join(PAGE), lines.join("\n"))?)
}

fn pdoc(folder: &Path) -> Result<Option<String>> {
    // `cargo xtask clients` uses the same environment.
    let package = root().join("clients/python");
    let python = match python::ensure(&root().join(clients::OUT), &package.join("requirements-dev.txt"))? {
        Python::There(program) => program,
        Python::Missing(reason) => return Ok(Some(reason)),
    };

    // pdoc imports the package, which needs its generated messages.
    let install = ["-m", "pip", "install", "--quiet", "--no-compile", "--disable-pip-version-check"];
    succeeds(Command::new(&python).args(install).arg(package))?;

    // pdoc warns about each inherited field of a `TypedDict`.
    let quiet = "-Wignore:Cannot determine where";
    let generate = [quiet, "-m", "pdoc", "--no-show-source", "fulcrum", "fulcrum.testing", "--output-directory"];
    succeeds(Command::new(&python).args(generate).arg(folder))?;
    Ok(None)
}

fn typedoc(folder: &Path) -> Result<Option<String>> {
    let package = root().join("clients/typescript");
    if let Some(reason) = npm::ensure(&package, &package)? {
        return Ok(Some(reason));
    }
    succeeds(Command::new("npm").args(["run", "--silent", "reference", "--"]).arg(folder).current_dir(package))?;
    Ok(None)
}

fn go_doc(folder: &Path) -> Result<Option<String>> {
    if let Some(reason) = go::missing(&["clients/go"]) {
        return Ok(Some(reason));
    }
    let text = output_of(Command::new("go").args(["doc", "-all"]).current_dir(root().join("clients/go")))?;
    let escaped = String::from_utf8_lossy(&text).replace('&', "&amp;").replace('<', "&lt;");

    let head = "<!doctype html>\n<meta charset=\"utf-8\">\n<title>Fulcrum for Go</title>";
    fs::create_dir_all(folder)?;
    fs::write(folder.join("index.html"), format!("{head}\n<pre>{escaped}</pre>\n"))?;
    Ok(None)
}

fn rustdoc(folder: &Path) -> Result<Option<String>> {
    let mut doc = with_clippy(&["doc", "--quiet", "--lib", "--no-deps"]);
    doc.env("RUSTDOC", root().join("xtask/src/site/rustdoc.sh")).env("FULCRUM_REFERENCE", folder);
    succeeds(&mut doc)?;
    Ok(None)
}

//! Lets the site draw the Mermaid diagrams of the documents. mdbook-mermaid contains the library.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use fulcrum_test_support::process::on_path;
use fulcrum_test_support::skip;

use crate::process::succeeds;
use crate::tools::MDBOOK_MERMAID;
use crate::workspace::root;

/// Adds the library to the book in `folder`, and checks the syntax of the diagrams in `files`.
///
/// # Errors
/// A diagram has a syntax error. Without Node, the check does not run, if [`skip::check`] allows that.
pub(super) fn add(folder: &Path, files: &[String], mdbook: &mut Command) -> Result<()> {
    // The installation keeps an existing script. Its own misses the changes of the theme in mdBook 0.5.
    fs::write(folder.join("mermaid-init.js"), include_str!("mermaid-init.js"))?;
    let mut preprocessor = MDBOOK_MERMAID.command()?;
    succeeds(preprocessor.arg("install").arg(folder).env("RUST_LOG", "warn"))?;
    mdbook.env("MDBOOK_PREPROCESSOR__MERMAID__COMMAND", format!("'{}'", preprocessor.get_program().display()));

    let Some(node) = on_path("node") else {
        return skip::check("diagrams", "`node` is not on the path");
    };
    let mut check = Command::new(node);
    check.current_dir(root()).arg("xtask/src/site/check-diagrams.mjs").arg(folder.join("mermaid.min.js"));
    succeeds(check.args(files.iter().filter(|path| path.ends_with(".md")))).context("cannot parse all diagrams")
}

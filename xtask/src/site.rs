//! `cargo xtask links` and `site`: checks the links of the documents with lychee, and builds their site with mdBook.
//!
//! The documents link to READMEs and source files outside `docs/`. The source of the book is therefore a copy of the
//! whole repository, so that each relative link works both in the repository and on the site.

mod diagrams;
mod references;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};

use crate::tools::{LYCHEE, MDBOOK};
use crate::workspace::{remove_folder, root, target};
use crate::{process, tidy};

/// The table of contents. Its links are relative to `docs/`.
const SUMMARY: &str = "docs/SUMMARY.md";

/// Checks the relative links of all Markdown files, with their anchors.
pub(crate) fn check_links() -> Result<u8> {
    let documents = existing_files()?.into_iter().filter(|path| path.ends_with(".md"));
    process::run(lychee()?.args(documents))
}

/// Builds the site in `target/site/book`, with the references of the packages, and checks its links.
pub(crate) fn build() -> Result<u8> {
    let mut mdbook = MDBOOK.command()?;
    let folder = target().join("site");
    let files = existing_files()?;
    copy_sources(&files, &folder).with_context(|| format!("cannot copy the repository to {}", folder.display()))?;
    diagrams::add(&folder, &files, &mut mdbook)?;
    references::add(&folder.join("src"))?;

    process::succeeds(mdbook.arg("build").arg(&folder))?;
    let book = folder.join("book");
    add_listings(&files, &book).context("cannot write the listings of the folders")?;
    println!("site: {}", book.join("index.html").display());

    // mdBook silently omits a document that the table of contents lacks.
    let mut pages = Vec::new();
    for document in files.iter().filter(|path| path.ends_with(".md") && *path != SUMMARY) {
        let page = book.join(document).with_extension("html");
        anyhow::ensure!(page.exists(), "the site lacks {document}: add it to {SUMMARY}");
        pages.push(page);
    }

    process::run(lychee()?.args(["--index-files", "index.html"]).args(pages))
}

/// Fills `folder` with the layout that mdBook expects.
fn copy_sources(files: &[String], folder: &Path) -> Result<()> {
    remove_folder(folder)?;
    let sources = folder.join("src");
    for path in files {
        let copy = sources.join(path);
        fs::create_dir_all(copy.parent().unwrap_or(&sources))?;
        fs::copy(root().join(path), copy)?;
    }

    // The table of contents moves up by one folder.
    let summary = fs::read_to_string(root().join(SUMMARY))?;
    fs::write(sources.join("SUMMARY.md"), summary.replace("](", "](docs/").replace("docs/../", ""))?;
    fs::copy(root().join("docs/book.toml"), folder.join("book.toml"))?;
    Ok(())
}

/// Lists each folder in an `index.html`. A link to a folder works in the repository, but a web server needs that file.
fn add_listings(files: &[String], book: &Path) -> Result<()> {
    let mut folders: BTreeMap<&Path, BTreeSet<String>> = BTreeMap::new();
    for path in files.iter().flat_map(|file| Path::new(file).ancestors()) {
        let (Some(folder), Some(name)) = (path.parent(), path.file_name()) else { continue };
        let slash = if book.join(path).is_dir() { "/" } else { "" };
        folders.entry(folder).or_default().insert(format!("{}{slash}", name.display()));
    }

    for (folder, names) in folders {
        let index = book.join(folder).join("index.html");
        if index.exists() {
            continue;
        }
        let title = folder.display();
        let mut page = format!("<!doctype html>\n<title>{title}</title>\n<h1>{title}</h1>\n");
        for name in names {
            let target = name.replace(".md", ".html").replace('/', "/index.html");
            page += &format!("<a href=\"{target}\">{name}</a><br>\n");
        }
        fs::create_dir_all(book.join(folder))?;
        fs::write(index, page)?;
    }
    Ok(())
}

/// The files of the repository, without the deleted ones that git still lists.
fn existing_files() -> Result<Vec<String>> {
    let mut files = tidy::listed(root())?;
    files.retain(|path| root().join(path).is_file());
    Ok(files)
}

fn lychee() -> Result<Command> {
    let mut command = LYCHEE.command()?;
    command.args(["--offline", "--include-fragments", "--no-progress"]);
    Ok(command)
}

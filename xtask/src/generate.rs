//! `cargo xtask generate`: compiles the protocol buffers. `cargo xtask verify` checks that the results are current.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

use crate::process;
use crate::workspace::{Metadata, cargo, entries_of, remove_folder, root};

/// The folder that holds the results, and nothing else.
pub(crate) const GENERATED: &str = "common/api/src/wire/generated";

/// Replaces the generated files. After a failure, the old ones remain.
pub(crate) fn write() -> Result<u8> {
    let files = generate()?;
    let folder = root().join(GENERATED);
    remove_folder(&folder)?;
    fs::create_dir(&folder).with_context(|| format!("cannot create {GENERATED}"))?;
    for (name, bytes) in files {
        fs::write(folder.join(name), bytes).with_context(|| format!("cannot write to {GENERATED}"))?;
    }
    Ok(0)
}

/// Fails if [`write()`] would change a file.
pub(crate) fn check() -> Result<u8> {
    let stored = read_files(&root().join(GENERATED))?;
    ensure!(stored == generate()?, "{GENERATED} does not match the protocol buffers; run `cargo xtask generate`");
    Ok(0)
}

/// Returns the contents of the generated files, by name.
fn generate() -> Result<BTreeMap<OsString, Vec<u8>>> {
    let out = tempfile::tempdir().context("cannot create a temporary folder")?;
    let mut generator = cargo(&["run", "--quiet", "--locked", "--package=fulcrum-generate", "--", "common/proto"]);
    process::succeeds(generator.arg(etcd_protos()?).arg(out.path()))?;
    read_files(out.path())
}

/// Returns the folder in which etcd-client ships the protocol buffers of etcd.
fn etcd_protos() -> Result<PathBuf> {
    let packages = Metadata::load()?.packages;
    let client = packages.iter().find(|package| package.name == "etcd-client");
    Ok(client.context("the workspace does not depend on etcd-client")?.manifest_path.with_file_name("proto"))
}

fn read_files(folder: &Path) -> Result<BTreeMap<OsString, Vec<u8>>> {
    let mut files = BTreeMap::new();
    for path in entries_of(folder)? {
        let bytes = fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
        files.insert(path.file_name().unwrap_or_default().to_owned(), bytes);
    }
    Ok(files)
}

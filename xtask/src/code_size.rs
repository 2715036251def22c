//! `cargo xtask code-size`: compares the compiled code of each crate with a record.
//!
//! The time of a build follows the amount of code that the compiler generates. Unlike the time, that amount does not
//! depend on the load of the machine. `internals/build.md` lists what makes it grow.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::Args;
use fulcrum_test_support::skip;
use serde::{Deserialize, Serialize};

use crate::process;
use crate::workspace::{cargo, root};

const RECORD: &str = "xtask/code-size.json";
const GROWTH_MAX_PERCENT: u64 = 10;

#[derive(Args)]
pub(crate) struct CodeSizeArgs {
    /// Record the sizes in xtask/code-size.json
    #[arg(long)]
    update: bool,
}

#[derive(Deserialize, Serialize)]
struct Sizes {
    /// Other processors and object formats give other sizes.
    platform: String,
    /// The size of each crate in the build of `cargo test`, by its folder.
    kilobytes: BTreeMap<String, u64>,
}

/// Cargo's message about a compiled target.
#[derive(Deserialize)]
struct Artifact {
    manifest_path: PathBuf,
    filenames: Vec<PathBuf>,
    executable: Option<PathBuf>,
}

pub(crate) fn run(args: &CodeSizeArgs) -> Result<u8> {
    if !args.update {
        return check();
    }
    let text = serde_json::to_string_pretty(&measure()?)?;
    fs::write(root().join(RECORD), text + "\n").with_context(|| format!("cannot write {RECORD}"))?;
    Ok(0)
}

/// Fails if a crate has grown by a tenth, or has no record.
pub(crate) fn check() -> Result<u8> {
    let text = fs::read_to_string(root().join(RECORD)).with_context(|| format!("cannot read {RECORD}"))?;
    let recorded: Sizes = serde_json::from_str(&text).with_context(|| format!("cannot parse {RECORD}"))?;
    if recorded.platform != platform() {
        skip::check("code-size", &format!("{RECORD} is valid only on {}", recorded.platform))?;
        return Ok(0);
    }

    let findings = compare(&recorded, &measure()?);
    if findings.is_empty() {
        return Ok(0);
    }
    findings.iter().for_each(|finding| println!("{finding}"));
    println!("reduce the code as internals/build.md describes, or run `cargo xtask code-size --update`");
    Ok(1)
}

fn compare(recorded: &Sizes, measured: &Sizes) -> Vec<String> {
    let mut findings = Vec::new();
    for (folder, now) in &measured.kilobytes {
        match recorded.kilobytes.get(folder) {
            None => findings.push(format!("{folder}: {now} kB of compiled code, and no record")),
            Some(before) if now * 100 >= before * (100 + GROWTH_MAX_PERCENT) => {
                findings.push(format!("{folder}: the compiled code has grown from {before} to {now} kB"));
            }
            Some(_) => {}
        }
    }
    findings
}

/// Measures the library of each crate. A crate without one has only tests, and counts with its test program.
fn measure() -> Result<Sizes> {
    let mut build = cargo(&["test", "--locked", "--no-run", "--message-format=json-render-diagnostics"]);
    // An incremental build has other codegen units, and thus other sizes.
    let messages = process::output_of(build.env_remove("CARGO_INCREMENTAL"))?;

    let mut libraries = BTreeMap::new();
    let mut programs = BTreeMap::new();
    for line in messages.split(|byte| *byte == b'\n') {
        // The other messages lack these fields.
        let Ok(artifact) = serde_json::from_slice::<Artifact>(line) else { continue };
        let Some(folder) = artifact.folder() else { continue };
        if let Some(bytes) = artifact.library_bytes()? {
            libraries.insert(folder, bytes.div_ceil(1000));
        } else if let Some(program) = &artifact.executable {
            programs.insert(folder, file_bytes(program)?.div_ceil(1000));
        }
    }

    let kilobytes = programs.into_iter().chain(libraries).collect();
    Ok(Sizes { platform: platform(), kilobytes })
}

impl Artifact {
    /// Returns the folder of the crate, if it is a member of the workspace.
    fn folder(&self) -> Option<String> {
        let folder = self.manifest_path.parent()?.strip_prefix(root()).ok()?;
        folder.to_str().map(str::to_owned)
    }

    /// Returns the size of the object code, if this is a library. Its archive also contains a copy of the metadata.
    fn library_bytes(&self) -> Result<Option<u64>> {
        let find =
            |extension: &str| self.filenames.iter().find(|file| file.extension().is_some_and(|is| is == extension));
        let Some((archive, metadata)) = find("rlib").zip(find("rmeta")) else { return Ok(None) };
        Ok(Some(file_bytes(archive)?.saturating_sub(file_bytes(metadata)?)))
    }
}

fn file_bytes(path: &Path) -> Result<u64> {
    Ok(fs::metadata(path).with_context(|| format!("cannot read {}", path.display()))?.len())
}

fn platform() -> String {
    format!("{}-{}", std::env::consts::ARCH, std::env::consts::OS)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sizes(crates: &[(&str, u64)]) -> Sizes {
        let kilobytes = crates.iter().map(|(folder, size)| ((*folder).to_owned(), *size)).collect();
        Sizes { platform: platform(), kilobytes }
    }

    #[test]
    fn growth_by_a_tenth_and_a_new_crate_need_a_record() {
        let recorded = sizes(&[("cli", 1000), ("lab", 1000), ("router", 1000)]);
        let measured = sizes(&[("cli", 1099), ("lab", 500), ("new", 1), ("router", 1100)]);
        assert_eq!(
            compare(&recorded, &measured),
            ["new: 1 kB of compiled code, and no record", "router: the compiled code has grown from 1000 to 1100 kB"]
        );
    }
}

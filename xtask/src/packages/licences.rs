//! The licence notices of the third-party code in the programs.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, Result};

use crate::workspace::{Metadata, Package, entries_of, root};

/// The crates of the workspace that contain the programs.
const PROGRAM_CRATES: [&str; 4] = ["fulcrum-cli", "fulcrum-shard-node", "fulcrum-router", "fulcrum-coordinator"];
/// Lowercase name prefixes of licence and notice files.
const FILE_NAMES: [&str; 5] = ["licen", "unlicen", "copying", "copyright", "notice"];

/// Returns a text that names each third-party crate with its version and licence, followed by the licence texts. Equal
/// texts appear once.
pub(super) fn notices(metadata: &Metadata) -> Result<String> {
    let mut list = String::from("Third-party code in the programs of Fulcrum. The licence texts follow the list.\n\n");
    let mut texts = Vec::new();
    for package in third_party(metadata) {
        let folder = package.manifest_path.parent().context("a manifest has no folder")?;
        let licence = package.license.as_deref().unwrap_or("see its text");
        let title = format!("{} {} ({licence})", package.name, package.version);
        list += &entry(&title, folder, &mut texts)?;
    }
    // `fulcrum demo` embeds data from the Unicode Character Database.
    let unicode = root().join("lab/data/unicode");
    list += &entry("Unicode Character Database 15.0.0 (Unicode-3.0)", &unicode, &mut texts)?;
    for (number, text) in (1..).zip(&texts) {
        list += &format!("\n======== Text {number} ========\n\n{text}\n");
    }
    Ok(list)
}

/// Returns the line for one component, and adds its licence texts to `texts`.
fn entry(title: &str, folder: &Path, texts: &mut Vec<String>) -> Result<String> {
    let mut numbers = Vec::new();
    for text in licence_texts(folder)? {
        let known = texts.iter().position(|known| *known == text);
        let index = known.unwrap_or(texts.len());
        if known.is_none() {
            texts.push(text);
        }
        numbers.push((index + 1).to_string());
    }
    Ok(if numbers.is_empty() {
        format!("{title}: its source contains no licence text\n")
    } else {
        format!("{title}: text {}\n", numbers.join(", "))
    })
}

fn licence_texts(folder: &Path) -> Result<Vec<String>> {
    let mut texts = Vec::new();
    for path in entries_of(folder)? {
        let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
        if path.is_file() && FILE_NAMES.iter().any(|beginning| name.starts_with(beginning)) {
            let text = std::fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
            let text = String::from_utf8_lossy(&text).replace("\r\n", "\n");
            texts.push(text.trim_end().to_owned());
        }
    }
    Ok(texts)
}

/// Returns the third-party crates in the programs, sorted by name. Excludes dev-dependencies and build dependencies.
fn third_party(metadata: &Metadata) -> Vec<&Package> {
    let programs = metadata.members().filter(|member| PROGRAM_CRATES.contains(&member.name.as_str()));
    let mut open: Vec<&str> = programs.map(|member| member.id.as_str()).collect();
    let mut found = BTreeSet::new();
    while let Some(id) = open.pop() {
        if found.insert(id) {
            open.extend(metadata.normal_dependencies(id));
        }
    }
    let packages = metadata.packages.iter();
    let mut third_party: Vec<&Package> =
        packages.filter(|package| package.source.is_some() && found.contains(package.id.as_str())).collect();
    third_party.sort_by(|a, b| (&a.name, &a.version).cmp(&(&b.name, &b.version)));
    third_party
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn each_crate_is_named_and_equal_texts_appear_once() {
        let folder = tempfile::tempdir().unwrap();
        let package = |name: &str, source: Option<&str>, text: &str| {
            let manifest = folder.path().join(name).join("Cargo.toml");
            std::fs::create_dir_all(folder.path().join(name)).unwrap();
            std::fs::write(folder.path().join(name).join("LICENSE-MIT"), text).unwrap();
            json!({
                "id": name, "name": name, "version": "1.2.3", "license": "MIT",
                "source": source, "manifest_path": manifest,
            })
        };
        let node = |id: &str, deps: &[(&str, Option<&str>)]| -> Value {
            let deps = deps.iter().map(|(id, kind)| json!({"pkg": id, "dep_kinds": [{"kind": kind}]}));
            json!({"id": id, "deps": deps.collect::<Vec<_>>()})
        };
        let registry = Some("registry");
        let metadata = json!({
            "packages": [
                package("fulcrum-cli", None, "TEXT-OURS"),
                package("tokio", registry, "TEXT-MIT\r\n"),
                package("bytes", registry, "TEXT-MIT"),
                package("tempfile", registry, "TEXT-TESTS"),
            ],
            "workspace_members": ["fulcrum-cli"],
            "resolve": {"nodes": [
                node("fulcrum-cli", &[("tokio", None), ("tempfile", Some("dev"))]),
                node("tokio", &[("bytes", None)]),
            ]},
        });
        let metadata: Metadata = serde_json::from_value(metadata).unwrap();
        let notices = notices(&metadata).unwrap();
        let listed = "\nbytes 1.2.3 (MIT): text 1\ntokio 1.2.3 (MIT): text 1\nUnicode";
        assert!(notices.contains(listed), "{notices}");
        assert_eq!(notices.matches("TEXT-").count(), 1, "{notices}");
    }
}

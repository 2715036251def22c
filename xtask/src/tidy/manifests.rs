//! Rules for the configuration files of the crates, which cargo-deny cannot express.

use toml::{Table, Value};

use super::{Finding, Tree};
use crate::dependencies::PURE_CRATES;

const INHERITED: [&str; 5] = ["version", "edition", "rust-version", "license", "publish"];
const DEPENDENCIES: [&str; 3] = ["dependencies", "dev-dependencies", "build-dependencies"];
/// The only crate with lints of its own. It replaces two functions of the C library, which needs unsafe code.
const SIMULATOR: &str = "fulcrum-sim-hosts";

/// Each crate inherits its versions and lints from the root manifest.
pub(super) fn inheritance(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (path, text) in tree.texts_ending_in("/Cargo.toml") {
        let messages = match toml::from_str::<Table>(text) {
            Ok(manifest) => not_inherited(&manifest),
            Err(error) => vec![format!("cannot parse the manifest: {error}")],
        };
        findings.extend(messages.into_iter().map(|message| Finding { path: path.to_owned(), line: 1, message }));
    }
    findings
}

/// All pure crates have the same `clippy.toml`, which forbids the clocks, threads and I/O of the standard library.
pub(super) fn pure_lints(tree: &Tree) -> Vec<Finding> {
    let paths = PURE_CRATES.map(|folder| format!("{folder}/clippy.toml"));
    let expected = tree.texts.get(&paths[0]);

    let mut findings = Vec::new();
    for path in paths {
        let lints = tree.texts.get(&path);
        if lints.is_none_or(String::is_empty) || lints != expected {
            findings.push(Finding { path, line: 1, message: "all pure crates need the same clippy.toml".into() });
        }
    }
    findings
}

fn not_inherited(manifest: &Table) -> Vec<String> {
    let mut found = Vec::new();
    let inherits = |value: Option<&Value>| {
        value.and_then(|value| value.get("workspace")).and_then(Value::as_bool).unwrap_or(false)
    };
    for key in INHERITED {
        if !inherits(manifest.get("package").and_then(|package| package.get(key))) {
            found.push(format!("package.{key} is not inherited from the workspace"));
        }
    }
    let name = manifest.get("package").and_then(|package| package.get("name")).and_then(Value::as_str);
    if !inherits(manifest.get("lints")) && name != Some(SIMULATOR) {
        found.push("lints are not inherited from the workspace".into());
    }
    let per_target = manifest.get("target").and_then(Value::as_table).into_iter().flatten();
    let sections = per_target.filter_map(|(_, section)| section.as_table()).chain([manifest]);
    for section in sections {
        let tables = DEPENDENCIES.iter().filter_map(|name| section.get(*name)?.as_table());
        for (name, value) in tables.flatten() {
            if !inherits(Some(value)) {
                found.push(format!("the version of {name} is not inherited from the workspace"));
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = "[package]\nname = \"a\"\nversion.workspace = true\nedition.workspace = true\n\
        rust-version.workspace = true\nlicense.workspace = true\npublish.workspace = true\n\
        [lints]\nworkspace = true\n[dependencies]\nbytes = { workspace = true, features = [\"serde\"] }\n";

    fn problems(manifest: &str) -> Vec<String> {
        not_inherited(&toml::from_str(manifest).unwrap())
    }

    #[test]
    fn accepts_a_manifest_that_inherits_everything() {
        assert_eq!(problems(GOOD), [""; 0]);
    }

    #[test]
    fn finds_values_that_are_not_inherited() {
        let planted = GOOD.replace("version.workspace = true\nedition", "version = \"0.1.0\"\nedition");
        assert_eq!(problems(&planted), ["package.version is not inherited from the workspace"]);
        assert_eq!(
            problems(&GOOD.replace("[lints]\nworkspace = true\n", "")),
            ["lints are not inherited from the workspace"]
        );
        for section in ["dev-dependencies", "build-dependencies", "target.'cfg(unix)'.dependencies"] {
            let planted = format!("{GOOD}[{section}]\nrand = \"0.9\"\n");
            assert_eq!(problems(&planted), ["the version of rand is not inherited from the workspace"], "{section}");
        }
    }

    #[test]
    fn finds_missing_and_different_lints() {
        let paths = PURE_CRATES.map(|folder| format!("{folder}/clippy.toml"));
        let tree = Tree::of(&[(&paths[0], "a"), (&paths[1], "a"), (&paths[2], "b")]);
        let found: Vec<String> = pure_lints(&tree).into_iter().map(|finding| finding.path).collect();
        assert_eq!(found, paths[2..]);
    }
}

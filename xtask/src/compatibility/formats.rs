//! Finds changes of released formats in the golden files.
//!
//! The tests compare the code with these files, but a change can edit both. A file may move with its crate.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use serde_json::Value;

use super::Files;

const SECTION: &str = "# cluster version ";
/// The encodings of tuple keys, which all client packages must produce.
const TUPLE_KEYS: &str = "clients/keys.json";

/// Whether a path can be a golden file of `tests/support/src/encodings.rs`.
pub(super) fn may_have_sections(path: &str) -> bool {
    path.contains("/tests/") && path.ends_with(".txt")
}

/// Compares the golden files with those of a release, and with those that later commits have `added`. The sections of
/// the cluster versions after `newest` may change.
pub(super) fn changes(released: &Files, added: &Files, current: &Files, newest: u32) -> Result<Vec<String>> {
    let mut frozen = released_lines(added, newest)?;
    frozen.extend(released_lines(released, newest)?);
    let lines = released_lines(current, newest)?;

    let mut findings = Vec::new();
    for (entry @ (version, line), path) in &frozen {
        if !lines.contains_key(entry) {
            findings.push(format!("{path}: cluster version {version} has lost `{line:.100}`; restore the line"));
        }
    }
    for (entry @ (version, line), path) in &lines {
        if !frozen.contains_key(entry) && (released.contains_key(*path) || added.contains_key(*path)) {
            findings.push(format!("{path}: cluster version {version} has gained `{line:.100}`; use a newer version"));
        }
    }

    let values = json_values(current)?;
    for (path, value) in json_values(released)? {
        if !values.iter().any(|(_, kept)| *kept == value) {
            let value = value.to_string();
            findings.push(format!("{path}: `{value:.100}` has changed; restore it, and add another value"));
        }
    }
    Ok(findings)
}

/// Returns the lines of the cluster versions up to `newest`, each with its version and the path of its file.
fn released_lines(files: &Files, newest: u32) -> Result<BTreeMap<(u32, &str), &str>> {
    let mut lines = BTreeMap::new();
    for (path, text) in files.iter().filter(|(path, _)| may_have_sections(path)) {
        for section in text.split(SECTION).skip(1) {
            let (version, body) = section.split_once('\n').unwrap_or((section, ""));
            let version: u32 = version.parse().with_context(|| format!("{path}: `{version}` is not a version"))?;
            if version <= newest {
                lines.extend(body.lines().map(|line| ((version, line), path.as_str())));
            }
        }
    }
    Ok(lines)
}

/// Returns the golden JSON values, each with the path of its file. They have no cluster version.
fn json_values(files: &Files) -> Result<Vec<(&str, Value)>> {
    let mut values = Vec::new();
    for (path, text) in files {
        let parse = || serde_json::from_str::<Value>(text).with_context(|| format!("cannot parse {path}"));
        if path.contains("/testdata/") && path.ends_with(".json") {
            values.push((path.as_str(), parse()?));
        } else if path == TUPLE_KEYS {
            let keys = parse()?;
            let keys = keys["ascending"].as_array().with_context(|| format!("{path} lacks the list `ascending`"))?;
            values.extend(keys.iter().map(|key| (path.as_str(), key.clone())));
        }
    }
    Ok(values)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compatibility::files;

    #[test]
    fn only_the_sections_of_unreleased_versions_may_change() {
        let golden = |text: &str| files(&[("a/tests/a.txt", &text.replace('#', SECTION))]);
        let (first, none) = (golden("#1\nA: 01\n#2\nB: 02\n"), Files::new());
        for (released, added) in [(&first, &none), (&none, &first)] {
            let findings = |current: &Files| changes(released, added, current, 1).unwrap().join("\n");
            assert_eq!(findings(&golden("#1\nA: 01\n#2\nB: 03\nC: 04\n")), "");
            assert_eq!(findings(&files(&[("b/tests/moved.txt", "# cluster version 1\nA: 01\n")])), "");
            for lost in [golden("#1\nA: 02\n"), golden("#1\n#2\nA: 01\n"), Files::new()] {
                assert!(findings(&lost).contains("cluster version 1 has lost `A: 01`"), "{lost:?}");
            }
            assert!(findings(&golden("#1\nA: 01\nB: 02\n")).contains("cluster version 1 has gained `B: 02`"));
        }
    }

    #[test]
    fn released_json_may_only_get_another_layout_or_more_keys() {
        let golden = |value, keys| files(&[("a/testdata/a.json", value), (TUPLE_KEYS, keys)]);
        let released = golden(r#"{"a":1}"#, r#"{"ascending":["k"]}"#);
        let findings = |value, keys| changes(&released, &Files::new(), &golden(value, keys), 1).unwrap().len();
        assert_eq!(findings(r#"{ "a": 1 }"#, r#"{"ascending":["j","k"]}"#), 0);
        assert_eq!(findings(r#"{"a":1,"b":2}"#, r#"{"ascending":["k"]}"#), 1);
        assert_eq!(findings(r#"{"a":1}"#, r#"{"ascending":["j"]}"#), 1);
    }
}

//! Finds released commands, flags, settings, metrics, error codes and values of the chart that have disappeared
//! without a mention in the changelog.
//!
//! The names come from files that other checks keep current, or from the source, so that no release must be built.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::Files;

/// A name that users write or read. One entry of the changelog must have both parts in code spans.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Name {
    /// The command of a flag, the section of a setting, or the parent of a value. It may be empty.
    owner: String,
    name: String,
}

type Names = BTreeSet<Name>;
type Reader = fn(&Files) -> Result<Names>;

const KINDS: [(&str, Reader); 6] = [
    ("command or flag", commands),
    ("server flag", server_flags),
    ("setting", settings),
    ("metric", metrics),
    ("error code", error_codes),
    ("chart value", chart_values),
];

/// Compares the names with those of the release with this version.
pub(super) fn removed_silently(released: &Files, current: &Files, version: &str) -> Result<Vec<String>> {
    let entries = entries_after(text(current, "CHANGELOG.md")?, version)?;
    let mut findings = Vec::new();
    for (kind, read) in KINDS {
        let (before, now) = (read(released)?, read(current)?);
        ensure!(!before.is_empty(), "cannot find any {kind} in release {version}; adapt {}", file!());
        let removed: Vec<&Name> = before.difference(&now).collect();
        for Name { owner, name } in &removed {
            let went_with_owner = removed.iter().any(|other| other.name == *owner);
            if went_with_owner || entries.iter().any(|entry| mentions(entry, owner) && mentions(entry, name)) {
                continue;
            }
            let shown = if owner.is_empty() { format!("`{name}`") } else { format!("`{name}` of `{owner}`") };
            findings.push(format!("the {kind} {shown} is gone; restore it, or name it in an entry of CHANGELOG.md"));
        }
    }
    Ok(findings)
}

/// Returns the code spans of each list item and paragraph above the section of a release.
fn entries_after(changelog: &str, version: &str) -> Result<Vec<String>> {
    let heading = format!("\n## {version}\n");
    let (newer, _) = changelog.split_once(&heading).with_context(|| format!("CHANGELOG.md lacks {version}"))?;
    let code_spans = |entry: &str| {
        let unwrapped = entry.split_whitespace().collect::<Vec<_>>().join(" ");
        unwrapped.split('`').skip(1).step_by(2).collect::<Vec<_>>().join("\n")
    };
    Ok(newer.split("\n\n").flat_map(|block| block.split("\n- ")).map(code_spans).collect())
}

/// Whether `name` is in the entry, and not only as part of a longer word.
fn mentions(entry: &str, name: &str) -> bool {
    let is_in_word = |letter: char| letter.is_alphanumeric() || "_-".contains(letter);
    let is_whole = |at: usize| !entry[..at].ends_with(is_in_word) && !entry[at + name.len()..].starts_with(is_in_word);
    name.is_empty() || entry.match_indices(name).any(|(at, _)| is_whole(at))
}

fn text<'a>(files: &'a Files, path: &str) -> Result<&'a str> {
    files.get(path).map(String::as_str).with_context(|| format!("cannot find {path}"))
}

fn named(owner: &str, name: &str) -> Name {
    Name { owner: owner.to_owned(), name: name.to_owned() }
}

/// Returns the first cell of each table row that starts with a code span.
fn first_cells(markdown: &str) -> impl Iterator<Item = &str> {
    markdown.lines().filter_map(|line| line.strip_prefix("| `")?.split('`').next())
}

/// Returns the title and the text of each section whose title is a code span.
fn sections(markdown: &str) -> impl Iterator<Item = (&str, &str)> {
    markdown.split("\n## `").skip(1).filter_map(|section| section.split_once('`'))
}

/// The commands of `fulcrum`, their flags, and the environment variables that replace flags.
fn commands(files: &Files) -> Result<Names> {
    let mut names = Names::new();
    for (title, body) in sections(text(files, "docs/reference/commands.md")?) {
        let command = title.strip_prefix("fulcrum ").unwrap_or_default();
        names.insert(named("", command));
        let words = first_cells(body).flat_map(|cell| cell.split([',', ' ', '.', '[', '=']));
        let variables = body.split("[env: ").skip(1).filter_map(|rest| rest.split(']').next());
        names.extend(words.filter(|word| word.starts_with('-')).chain(variables).map(|flag| named(command, flag)));
    }
    Ok(names)
}

/// No reference lists these flags. Each is a field that follows `#[arg(long`. Those of shared code have no owner.
fn server_flags(files: &Files) -> Result<Names> {
    let mut names = Names::new();
    for server in ["common", "service", "coordinator", "router", "shard-node"] {
        let is_shared = matches!(server, "common" | "service");
        let owner = if is_shared { String::new() } else { format!("fulcrum-{server}") };
        for after in product_code(files, server).flat_map(|code| code.split("#[arg(long").skip(1)) {
            let (options, field) = after.split_once(")]").context("an attribute `arg` does not end")?;
            let field = field.split(':').next().and_then(|declaration| declaration.split_whitespace().last());
            let renamed = options.strip_prefix(" = \"").and_then(|rest| rest.split('"').next());
            let flag = renamed.or(field).context("an attribute `arg` has no field")?;
            names.insert(named(&owner, &format!("--{}", flag.replace('_', "-"))));
        }
    }
    Ok(names)
}

fn settings(files: &Files) -> Result<Names> {
    let mut names = Names::new();
    for (section, body) in sections(text(files, "docs/reference/settings.md")?) {
        names.extend(first_cells(body).map(|key| named(section.trim_matches(['[', ']']), key)));
    }
    Ok(names)
}

fn metrics(files: &Files) -> Result<Names> {
    Ok(first_cells(text(files, "docs/reference/metrics.md")?).map(|metric| named("", metric)).collect())
}

/// Each code is a string in capitals. It is the result of a match arm, or follows an exit code of `fulcrum`.
#[allow(clippy::unnecessary_wraps, reason = "all readers have one type")]
fn error_codes(files: &Files) -> Result<Names> {
    let mut names = Names::new();
    for code in ["common/types", "clients/rust", "cli"].into_iter().flat_map(|folder| product_code(files, folder)) {
        for (before, string) in code.split('"').zip(code.split('"').skip(1)) {
            let previous = before.trim_end().rsplit([' ', '(']).next().unwrap_or_default();
            let is_capitals = string.len() > 1 && string.bytes().all(|byte| byte.is_ascii_uppercase() || byte == b'_');
            if is_capitals && (previous == "=>" || previous.starts_with("Exit::")) {
                names.insert(named("", string));
            }
        }
    }
    Ok(names)
}

/// Returns the Rust sources below a folder, without their tests.
fn product_code<'a>(files: &'a Files, folder: &str) -> impl Iterator<Item = &'a str> {
    let sources = files.iter().filter(move |(path, _)| std::path::Path::new(path).starts_with(folder));
    let product = sources.filter(|(path, _)| path.ends_with(".rs") && !path.contains("/tests"));
    product.filter_map(|(_, code)| code.split("\nmod tests {").next())
}

/// Helm rejects a value that the schema lacks, and `cargo xtask deploy check` compares the schema with `values.yaml`.
fn chart_values(files: &Files) -> Result<Names> {
    let schema: Value = serde_json::from_str(text(files, "deploy/helm/fulcrum/values.schema.json")?)?;
    let mut names = Names::new();
    let mut waiting = vec![(String::new(), &schema)];
    while let Some((parent, value)) = waiting.pop() {
        let definition = value["$ref"].as_str().and_then(|target| schema.pointer(target.trim_start_matches('#')));
        for (key, child) in definition.unwrap_or(value)["properties"].as_object().into_iter().flatten() {
            let path = if parent.is_empty() { key.clone() } else { format!("{parent}.{key}") };
            names.insert(named(&parent, &path));
            waiting.push((path, child));
        }
    }
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compatibility::files;

    const RELEASE: [(&str, &str); 7] = [
        ("docs/reference/commands.md", "\n## `fulcrum put`\n| `-t, --ttl <TIME>` | [env: TTL] |\n"),
        ("docs/reference/settings.md", "\n## `[router]`\n| `memory` | | |\n"),
        ("docs/reference/metrics.md", "| `fulcrum_up` | gauge |\n"),
        ("router/src/arguments.rs", "#[arg(long, value_name = \"N\")]\n pub data_dir: u8,"),
        ("common/types/src/error.rs", "A => \"FENCED\",\nmod tests {\n B => \"FENCED\""),
        ("cli/src/exit.rs", "new(Exit::Usage, \"USAGE\")"),
        (
            "deploy/helm/fulcrum/values.schema.json",
            r##"{"properties": {"tls": {"$ref": "#/shared"}}, "shared": {"properties": {"ca": {}}}}"##,
        ),
    ];

    #[test]
    fn a_removed_name_needs_an_entry_in_a_newer_section_of_the_changelog() {
        for (old, new, shown, entry) in [
            ("--ttl", "--ttl-ms", "`--ttl` of `put`", "`fulcrum put\n  --ttl` is gone"),
            ("-t,", "", "`-t` of `put`", "`put` lacks `-t`"),
            ("TTL", "AGE", "`TTL` of `put`", "`put` ignores `TTL`"),
            ("fulcrum put", "fulcrum set", "`put`", "`fulcrum put`"),
            ("memory", "size", "`memory` of `router`", "`router.memory`"),
            ("fulcrum_up", "fulcrum_alive", "`fulcrum_up`", "`fulcrum_up`"),
            ("(long", "(long = \"dir\"", "`--data-dir` of `fulcrum-router`", "`fulcrum-router --data-dir`"),
            ("A => \"FENCED", "A => \"STALE", "`FENCED`", "`FENCED`"),
            ("USAGE", "WRONG", "`USAGE`", "`USAGE`"),
            ("\"ca\"", "\"root\"", "`tls.ca` of `tls`", "`tls.ca`"),
            ("tls", "ssl", "`tls`", "`tls`"),
        ] {
            let findings = |newer: &str, older: &str| {
                let mut current = files(&RELEASE);
                current.values_mut().for_each(|text| *text = text.replace(old, new));
                current.insert("CHANGELOG.md".into(), format!("## 0.2.0\n\n- {newer}\n\n## 0.1.0\n\n- {older}\n"));
                removed_silently(&files(&RELEASE), &current, "0.1.0").unwrap()
            };
            let silent = findings("`--ttl` of `get`\n- `put-all` with `--ttl-ms`, and memory", entry);
            assert!(matches!(&silent[..], [one] if one.contains(&format!("{shown} is gone"))), "{old}: {silent:?}");
            assert_eq!(findings(entry, ""), [""; 0]);
        }
    }
}

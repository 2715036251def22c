//! Rules for all files. The table splits each forbidden word with `concat!`, so that this file passes its own rules.

use super::{Finding, Tree};
use crate::workspace::VERSION;

const MAX_LINES: usize = 700;
const MAP: &str = "ARCHITECTURE.md";

/// Markers of unfinished work.
const LEFTOVERS: [&str; 4] = [concat!("FIX", "ME"), concat!("TO", "DO"), concat!("XX", "X"), concat!("to", "do!")];

/// The files that repeat the version of the workspace, each with the text that precedes the number.
const VERSIONS: [(&str, &str); 10] = [
    ("package.json", "\n  \"version\": \""),
    ("clients/python/pyproject.toml", "\nversion = \""),
    ("clients/typescript/package.json", "\n  \"version\": \""),
    ("clients/typescript/package-lock.json", "\n  \"version\": \""),
    ("deploy/helm/fulcrum/Chart.yaml", "\nversion: "),
    ("deploy/helm/fulcrum/Chart.yaml", "\nappVersion: "),
    ("deploy/compose.yaml", ":-fulcrum:"),
    ("deploy/compose.tls.yaml", ":-fulcrum:"),
    ("k8s/base/shard-node.yaml", "image: fulcrum:"),
    ("k8s/overlays/production/router-scaling.yaml", "app.kubernetes.io/version: "),
];

/// Every Rust file must start with module docs.
pub(super) fn module_docs(tree: &Tree) -> Vec<Finding> {
    let opens_with_docs = |text: &str| {
        let mut lines = text.lines().skip_while(|line| line.trim().is_empty() || line.starts_with("#!"));
        lines.next().is_some_and(|line| line.starts_with("//!"))
    };
    let missing = tree.texts_ending_in(".rs").filter(|(_, text)| !opens_with_docs(text));
    missing
        .map(|(path, _)| finding(path, 1, "no module docs: start the file with `//!` and describe the module"))
        .collect()
}

/// Reports source files with more than `MAX_LINES` lines. Generated ones are exempt.
pub(super) fn file_length(tree: &Tree) -> Vec<Finding> {
    let sources = [".rs", ".py", ".ts", ".mts", ".go"].into_iter().flat_map(|ending| tree.texts_ending_in(ending));
    let written = sources.filter(|(path, _)| !path.contains("_pb") && !path.ends_with(".pb.go"));
    let lengths = written.map(|(path, text)| (path, text.lines().count()));
    let too_long = lengths.filter(|(_, lines)| *lines > MAX_LINES);
    too_long
        .map(|(path, lines)| {
            finding(path, lines, &format!("{lines} lines, the maximum is {MAX_LINES}: split the file"))
        })
        .collect()
}

/// No file may contain a marker of unfinished work.
pub(super) fn leftovers(tree: &Tree) -> Vec<Finding> {
    each_line(tree, |line| {
        let word = LEFTOVERS.iter().find(|word| contains_word(line, word))?;
        Some(format!("`{word}`: finish the work, or move it to the issue tracker"))
    })
}

/// Operators read the logs, so no log statement may print Rust's debug form.
pub(super) fn debug_in_logs(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (path, text) in tree.texts_ending_in(".rs").filter(|(path, _)| !path.starts_with("tests/")) {
        let macros = ["trace", "debug", "info", "warn", "error"].map(|level| format!("{level}!("));
        for (start, _) in macros.iter().flat_map(|name| text.match_indices(name.as_str())) {
            // The message is the last argument.
            let rest = &text[start..];
            let end = ["\")", "\"\n"].iter().filter_map(|end| rest.find(end)).min().unwrap_or(0);
            if ["(?", " ?", "?}"].iter().any(|debug| rest[..end].contains(debug)) {
                let line = 1 + text[..start].matches('\n').count();
                findings.push(finding(path, line, "debug form in a log line: use `%`, or a number with a unit"));
            }
        }
    }
    findings
}

/// The name of each long search, and of no other test, starts with `long_search`. Test runners select by name.
pub(super) fn long_searches(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (path, text) in tree.texts_ending_in(".rs") {
        let mut is_marked = false;
        for (index, line) in text.lines().map(str::trim).enumerate() {
            is_marked |= line == r#"#[ignore = "long search"]"#;
            let Some(name) = line.trim_start_matches("async ").strip_prefix("fn ") else { continue };
            if std::mem::take(&mut is_marked) != name.starts_with("long_search") {
                let advice = "a long search needs both the prefix `long_search` and `#[ignore = \"long search\"]`";
                findings.push(finding(path, index + 1, advice));
            }
        }
    }
    findings
}

/// The packages, the chart and the manifests must have the version of the workspace.
pub(super) fn version_numbers(tree: &Tree) -> Vec<Finding> {
    let check = |(path, before): (&str, &str)| {
        let text = tree.texts.get(path)?;
        let (head, rest) = text.split_once(before).unwrap_or_default();
        let found = rest.split(['"', '}', '\n']).next().unwrap_or_default();
        let line = 1 + head.matches('\n').count() + before.matches('\n').count();
        (found != VERSION).then(|| finding(path, line, &format!("version `{found}`: use {VERSION}, as in Cargo.toml")))
    };
    VERSIONS.into_iter().filter_map(check).collect()
}

/// ARCHITECTURE.md must name every crate.
pub(super) fn crates_in_architecture(tree: &Tree) -> Vec<Finding> {
    let Some(map) = tree.texts.get(MAP) else {
        return Vec::new();
    };
    let manifests = tree.texts.keys().filter_map(|path| path.strip_suffix("/Cargo.toml"));
    let named = |folder: &str| {
        let name = folder.rsplit('/').next().unwrap_or(folder);
        contains_word(map, &format!("{folder}/")) || contains_word(map, &format!("fulcrum-{name}"))
    };
    let missing = manifests.filter(|folder| !named(folder));
    missing.map(|folder| finding(MAP, 1, &format!("add the crate `{folder}/`"))).collect()
}

/// Each path in ARCHITECTURE.md must be a link to itself. The check of links then finds a path that does not start at
/// the root, or that no longer exists.
pub(super) fn paths_in_architecture(tree: &Tree) -> Vec<Finding> {
    let is_path = |word: &&str| {
        let has_ending =
            [".rs", ".md", ".toml", ".proto", ".py", ".ts", ".js", ".go"].iter().any(|end| word.ends_with(end));
        has_ending || (word.contains('/') && word.contains(char::is_lowercase))
    };

    let mut findings = Vec::new();
    let lines = tree.texts.get(MAP).into_iter().flat_map(|map| map.lines());
    for (index, line) in lines.enumerate() {
        let mut text = line.replace('`', "");
        for (target, _) in line.split("](").skip(1).filter_map(|rest| rest.split_once(')')) {
            text = text.replace(&format!("[{target}]({target})"), "").replace(&format!("]({target})"), "]");
        }
        let words = text.split([' ', ',', ':', ';', '(', ')', '[', ']']).map(|word| word.trim_end_matches('.'));
        for path in words.filter(is_path) {
            findings.push(finding(MAP, index + 1, &format!("`{path}`: write it from the root, as a link to itself")));
        }
    }
    findings
}

fn each_line(tree: &Tree, rule: impl Fn(&str) -> Option<String>) -> Vec<Finding> {
    let texts = tree.texts.iter().filter(|(path, _)| !path.ends_with(".lock") && !path.ends_with("-lock.json"));
    let lines = texts.flat_map(|(path, text)| text.lines().enumerate().map(move |(index, line)| (path, index, line)));
    lines.filter_map(|(path, index, line)| Some(finding(path, index + 1, &rule(line)?))).collect()
}

fn contains_word(line: &str, word: &str) -> bool {
    let is_part = |c: Option<char>| c.is_some_and(|c| c.is_alphanumeric() || c == '_' || c == '-');
    // If the word ends with a symbol, as `cli/` does, it needs no word boundary after it.
    let open_ended = !word.ends_with(char::is_alphanumeric);
    line.match_indices(word).any(|(at, _)| {
        let after = line[at + word.len()..].chars().next();
        !is_part(line[..at].chars().next_back()) && (open_ended || !is_part(after))
    })
}

fn finding(path: &str, line: usize, message: &str) -> Finding {
    Finding { path: path.to_owned(), line, message: message.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(findings: &[Finding]) -> Vec<(&str, usize)> {
        findings.iter().map(|finding| (finding.path.as_str(), finding.line)).collect()
    }

    #[test]
    fn finds_files_without_module_docs() {
        let tree = Tree::of(&[
            ("a.rs", "//! Promise.\nfn a() {}\n"),
            ("b.rs", "fn b() {}\n//! Late.\n"),
            ("c.rs", "#![forbid(unsafe_code)]\n\n//! Promise.\n"),
            ("d.rs", ""),
            ("e.md", "Prose."),
        ]);
        assert_eq!(lines(&module_docs(&tree)), [("b.rs", 1), ("d.rs", 1)]);
    }

    #[test]
    fn finds_the_debug_form_in_log_statements() {
        let arguments = [r#"%id, "a")?"#, r#"?id, "b")"#, r#"id = ?id, "c")"#, r#""{id:?}")"#];
        let text = arguments.map(|arguments| format!("{}!({arguments};\n", "warn")).concat();
        assert_eq!(lines(&debug_in_logs(&Tree::of(&[("a.rs", &text)]))), [("a.rs", 2), ("a.rs", 3), ("a.rs", 4)]);
    }

    #[test]
    fn finds_searches_without_their_prefix_or_their_reason() {
        let mark = r#"#[ignore = "long search"]"#;
        let text =
            format!("{mark}\nfn long_search_a() {{}}\nfn b() {{}}\n{mark}\nfn c() {{}}\nfn long_search_d() {{}}");
        assert_eq!(lines(&long_searches(&Tree::of(&[("a.rs", &text)]))), [("a.rs", 5), ("a.rs", 6)]);
    }

    #[test]
    fn finds_long_files() {
        let (fits, long) = ("//! x\n".repeat(MAX_LINES), "//! x\n".repeat(MAX_LINES + 1));
        let tree = Tree::of(&[("fits.rs", &fits), ("long.rs", &long), ("long.md", &long)]);
        assert_eq!(lines(&file_length(&tree)), [("long.rs", MAX_LINES + 1)]);
    }

    #[test]
    fn finds_markers_of_unfinished_work_but_no_longer_words() {
        for word in LEFTOVERS {
            let tree =
                Tree::of(&[("a.rs", &format!("fine\n// {word}: later\n")), ("b.rs", &format!("fn a{word}s() {{}}"))]);
            assert_eq!(lines(&leftovers(&tree)), [("a.rs", 2)], "{word}");
        }
    }

    #[test]
    fn finds_a_version_that_differs_or_is_missing() {
        let (chart, python) = ("deploy/helm/fulcrum/Chart.yaml", "clients/python/pyproject.toml");
        let text = format!("name: fulcrum\nversion: {VERSION}\nappVersion: {VERSION}1\n");
        assert_eq!(lines(&version_numbers(&Tree::of(&[(chart, &text), (python, "")]))), [(python, 2), (chart, 3)]);
        assert!(VERSIONS.iter().all(|(path, _)| crate::workspace::root().join(path).exists()));
    }

    #[test]
    fn finds_paths_in_the_architecture_that_are_no_links_to_themselves() {
        let valid = "[`cli/`](cli/) has [arguments](cli/src/args.rs) and no I/O. See [README.md](README.md).";
        let map =
            [valid, "`cli/src`", "in lib.rs.", "[`src/lib.rs`](cli/src/lib.rs)", "[`cli/`](cli/), `cli/`"].join("\n");
        let findings = paths_in_architecture(&Tree::of(&[(MAP, &map)]));
        assert_eq!(lines(&findings), [(MAP, 2), (MAP, 3), (MAP, 4), (MAP, 5)]);
    }

    #[test]
    fn finds_crates_that_the_architecture_lacks() {
        let crates = [("cli/Cargo.toml", ""), ("common/Cargo.toml", ""), ("Cargo.toml", "")];
        assert_eq!(crates_in_architecture(&Tree::of(&crates)), [], "no finding without ARCHITECTURE.md");
        let map = ("ARCHITECTURE.md", "`fulcrum-common` is shared; a public-cli/ is something else");
        let findings = crates_in_architecture(&Tree::of(&[crates[0], crates[1], crates[2], map]));
        assert_eq!(findings.len(), 1);
        assert!(findings[0].message.contains("`cli/`"), "{}", findings[0]);
    }
}

//! Checks that each step of the safety argument names a rule, a function and a test, and that these exist.
//!
//! `cargo xtask links` checks the anchors of the rules.

use super::{Finding, Tree};

const PAGE: &str = "internals/safety.md";
const MAX_WORDS: usize = 1_500;

/// Checks the length of the page, and each item of its numbered lists.
pub(super) fn argument(tree: &Tree) -> Vec<Finding> {
    let finding = |line, message| Finding { path: PAGE.to_owned(), line, message };
    let Some(page) = tree.texts.get(PAGE) else { return vec![finding(1, "the page is missing".to_owned())] };

    let mut findings = Vec::new();
    let words = page.split_whitespace().count();
    if words > MAX_WORDS {
        findings.push(finding(1, format!("{words} words, the maximum is {MAX_WORDS}: shorten the page")));
    }

    for (line, step) in steps(page) {
        for label in ["Rule", "Code", "Test"] {
            match citation(&step, label) {
                Some((name, target)) if exists(tree, label, name, target) => {}
                Some((name, target)) => findings.push(finding(line, format!("{label}: {target} has no `{name}`"))),
                None => findings.push(finding(line, format!("the step needs `{label}: [NAME](FILE)`"))),
            }
        }
    }
    findings
}

/// Returns the items of numbered lists, each with the number of its first line.
fn steps(page: &str) -> Vec<(usize, String)> {
    let mut steps: Vec<(usize, String)> = Vec::new();
    for (index, line) in page.lines().enumerate() {
        if line.split_once(". ").is_some_and(|(number, _)| number.parse::<u32>().is_ok()) {
            steps.push((index + 1, line.to_owned()));
        } else if let Some((_, step)) = steps.last_mut()
            && line.starts_with(' ')
        {
            step.push_str(line);
        }
    }
    steps
}

/// Returns the text and the target of the link that follows a label.
fn citation<'a>(step: &'a str, label: &str) -> Option<(&'a str, &'a str)> {
    let (_, link) = step.split_once(&format!("{label}: ["))?;
    let (name, rest) = link.split_once("](")?;
    let (target, _) = rest.split_once(')')?;
    Some((name.trim_matches('`'), target))
}

/// Whether the target of a link has a heading, function, test or golden script of this name.
fn exists(tree: &Tree, label: &str, name: &str, target: &str) -> bool {
    let file = target.split_once('#').map_or(target, |(file, _)| file);
    let path = file.strip_prefix("../").map_or_else(|| format!("internals/{file}"), str::to_owned);
    let Some(text) = tree.texts.get(&path) else { return false };

    let text = text.to_lowercase();
    let name = name.to_lowercase();
    match label {
        "Rule" => text.contains(&format!("# {name}\n")),
        "Code" => text.contains(&format!("fn {name}(")) || text.contains(&format!("fn {name}<")),
        _ if path.contains("/testscripts/") => path.ends_with(&format!("/{name}.txt")),
        _ => {
            let Some((before, _)) = text.split_once(&format!("fn {name}()")) else { return false };
            before.lines().rev().take(3).any(|line| line.trim_start().starts_with("#[") && line.contains("test"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: &str = "1. A claim.\n   Rule: [fencing](rules.md#fencing). Code: [`fence`](../a.rs).\n   \
                        Test: [`rejects`](../a.rs).\n";

    fn messages(page: &str) -> Vec<String> {
        let tree = Tree::of(&[
            (PAGE, page),
            ("internals/rules.md", "### Fencing\n"),
            ("a.rs", "fn fence() {}\n\n#[test]\nfn rejects() {}\n"),
            ("b/testscripts/old.txt", ""),
        ]);
        argument(&tree).into_iter().map(|finding| finding.message).collect()
    }

    #[test]
    fn accepts_tests_and_golden_scripts() {
        let script = STEP.replace("[`rejects`](../a.rs)", "[`old`](../b/testscripts/old.txt)");
        assert_eq!(messages(&format!("{STEP}{script}")), [""; 0]);
    }

    #[test]
    fn finds_names_that_do_not_exist() {
        assert_eq!(messages(&STEP.replace("[fencing]", "[lease]")), ["Rule: rules.md#fencing has no `lease`"]);
        assert_eq!(messages(&STEP.replace("`fence`", "`fen`")), ["Code: ../a.rs has no `fen`"]);
        assert_eq!(messages(&STEP.replace("`rejects`", "`fence`")), ["Test: ../a.rs has no `fence`"]);
        assert_eq!(messages(&STEP.replace("a.rs", "moved.rs")).len(), 2);
    }

    #[test]
    fn finds_a_step_without_a_test_and_a_long_page() {
        assert_eq!(messages(&STEP.replace("Test:", "See")), ["the step needs `Test: [NAME](FILE)`"]);
        assert_eq!(messages(&"word ".repeat(MAX_WORDS + 1)).len(), 1);
    }
}

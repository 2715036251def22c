//! Words that the Rust sources may not contain. Tests and documents are not checked.
//!
//! The tables split each forbidden word with `concat!`, so that this file passes its own check.

use super::rules::{contains_word, finding};
use super::{Finding, Tree};

/// A forbidden word and advice on how to replace it. A lowercase word matches case-insensitively.
type Word = (&'static str, &'static str);

/// Retired names, forbidden so that they are not reintroduced. Add the old name of each renamed type, function or term.
const RETIRED_NAMES: &[Word] = &[
    (concat!("hori", "zon"), "use `max_transaction_age`, \"maximum transaction age\""),
    (concat!("sign of ", "life"), "use \"lease renewal\""),
    (concat!("refu", "sal"), "use `error`, `RequestError`"),
    (concat!("ProposalRef", "usal"), "use `ProposalError`"),
    (concat!("Proposal", "Refused"), "use `ProposalRejected`"),
    (concat!("TooOld", "ToTell"), "use `OutcomeExpired`"),
    (concat!("Being", "Cut"), "use `PausedForBackup`"),
    (concat!("Cut", "Gone"), "use `BackupCutExpired`"),
    (concat!("TooMany", "Cuts"), "use `TooManyBackups`"),
    (concat!("Err", "and"), "use `RoutedRequest`"),
    (concat!("Jour", "ney"), "use `InFlightRequest`"),
    (concat!("As", "ker"), "use `ResponseHandler`"),
    (concat!("Joined", "Write"), "use `WriteRequest`"),
    (concat!("pass", "_on"), "use `passthrough`"),
    (concat!("Passed", "On"), "use `Passthrough`"),
    (concat!("under", "_way"), "use `in_flight`"),
    (concat!("safe", "_twice"), "use `idempotent`"),
    (concat!("Few", "Lines"), "use `LogRateLimiter`"),
    (concat!("Candi", "dacy"), "use `Campaign`"),
    (concat!("may", "_stand"), "use `may_campaign`"),
    (concat!("Un", "led"), "use `EpochNeverLed`"),
    (concat!("Void", "Epoch"), "use `EmptyEpoch`"),
    (concat!("In", "Debt"), "use `LossReportPending`"),
    (concat!("Carry", "Time"), "use `ExpiryTick`"),
    (concat!("Put", "Aside"), "use `PendingRead`"),
    (concat!("Foot", "note"), "use `EntryAnnotation`"),
    (concat!("Cen", "sus"), "use `ClusterState`"),
    (concat!("Ask", "Id"), "use `CallId`"),
    (concat!("pati", "ence"), "name the timeout"),
    (concat!("stran", "ded"), "use `needs_forced_start`"),
    (concat!("nud", "ged"), "use `triggered_by_peer`"),
    (concat!("gree", "ting"), "use `handshake`"),
    (concat!("Jo", "int"), "use `Coalesced`"),
    (concat!("Tick", "ets"), "use `InFlightTable`"),
    (concat!("under ", "way"), "use \"in flight\""),
    (concat!("tell", "_again"), "use `retry_resolve`"),
];

/// Personal pronouns, forbidden because they hide which component acts.
const PRONOUNS: &[Word] = &[
    (concat!("wh", "o"), "name the component"),
    (concat!("whoe", "ver"), "name the component"),
    (concat!("no", "body"), "name the component"),
    (concat!("some", "body"), "name the component"),
];

pub(super) fn words(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (path, text) in tree.sources() {
        let lower_case = text.to_lowercase();
        for (word, advice) in RETIRED_NAMES.iter().chain(PRONOUNS) {
            let text = match word.chars().any(char::is_uppercase) {
                true => text,
                false => lower_case.as_str(),
            };
            let message = format!("`{word}`: {advice}");
            let lines = (1..).zip(text.lines()).filter(|(_, line)| contains_word(line, word));
            findings.extend(lines.map(|(number, _)| finding(path, number, &message)));
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(files: &[(&str, &str)]) -> Vec<String> {
        words(&Tree::of(files)).iter().map(Finding::to_string).collect()
    }

    #[test]
    fn finds_pronouns_in_comments_and_strings() {
        let text = "//! x\n// Who asks?\nfn f() { g(\"nobody\") }\n// whose whole\n";
        assert_eq!(
            found(&[("a/src/a.rs", text)]),
            ["a/src/a.rs:2: `who`: name the component", "a/src/a.rs:3: `nobody`: name the component"]
        );
    }

    #[test]
    fn finds_retired_names_but_no_similar_words() {
        let text = "struct Errand;\nstruct Errands;\n// An errand.\n";
        assert_eq!(found(&[("a/src/a.rs", text)]), ["a/src/a.rs:1: `Errand`: use `RoutedRequest`"]);
    }

    #[test]
    fn ignores_tests_and_documents() {
        let text = "// fine\n#[cfg(test)]\nmod tests {\n    // Who asks for an Errand?\n}\n";
        let test = "// Who asks for an Errand?\n";
        let files = [("a/src/a.rs", text), ("a/tests/a.rs", test), ("a/src/tests.rs", test), ("a/a.md", test)];
        assert_eq!(found(&files), [""; 0]);
    }
}

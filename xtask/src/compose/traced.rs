//! Reads the spans of one trace from the log of the trace collector.
//!
//! The collector is rotel with `--debug-log-verbosity=detailed`. It logs the name of a service, then the fields of each
//! of its spans. Each span starts with its trace id.

use std::collections::BTreeSet;

/// Service and name of each span of a put in a `sync` keyspace. docs/reference/traces.md shows them as a tree.
pub(super) const OF_A_PUT: [(&str, &str); 11] = [
    ("fulcrum", "fulcrum"),
    ("fulcrum", "fulcrum.v1.Kv/Put"),
    ("fulcrum-router", "fulcrum.v1.Kv/Put"),
    ("fulcrum-router", "forward"),
    ("fulcrum-shard-node", "write"),
    ("fulcrum-shard-node", "queue"),
    ("fulcrum-shard-node", "propose"),
    ("fulcrum-shard-node", "fsync"),
    ("fulcrum-shard-node", "replicate"),
    ("fulcrum-shard-node", "append"),
    ("fulcrum-shard-node", "apply"),
];

/// A span in the log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Span {
    service: String,
    trace: String,
    id: String,
    parent: String,
    name: String,
}

/// Lists the expected spans of a put that the trace lacks, and the spans whose parent is missing. Empty if the trace is
/// complete.
pub(super) fn lacks(log: &str, trace: &str) -> Vec<String> {
    let spans: Vec<Span> = spans(log).into_iter().filter(|span| span.trace == trace).collect();
    let is_there =
        |(service, name): &(&str, &str)| spans.iter().any(|span| span.service == *service && span.name == *name);
    let missing = OF_A_PUT.iter().filter(|wanted| !is_there(wanted));
    let mut lacking: Vec<String> = missing.map(|(service, name)| format!("{service} {name}")).collect();
    let ids: BTreeSet<&str> = spans.iter().map(|span| span.id.as_str()).collect();
    // Only the root span, which the `fulcrum` command creates, has no parent.
    let orphans = spans.iter().filter(|span| span.name != "fulcrum" && !ids.contains(span.parent.as_str()));
    lacking.extend(orphans.map(|span| format!("the parent of {} {}", span.service, span.name)));
    lacking
}

/// The trace id that `fulcrum` printed on standard error.
pub(super) fn trace_id(said: &str) -> Option<&str> {
    said.lines().find_map(|line| line.strip_prefix("trace "))
}

fn spans(log: &str) -> Vec<Span> {
    let mut spans: Vec<Span> = Vec::new();
    let mut service = String::new();
    for line in log.lines() {
        if let Some(named) = line.trim_start().strip_prefix("-> service.name: Str(") {
            named.trim_end_matches(')').clone_into(&mut service);
            continue;
        }
        let Some((field, value)) = line.split_once(" : ") else {
            continue;
        };
        let value = value.trim().to_owned();
        match (field.trim(), spans.last_mut()) {
            ("Trace ID", _) => spans.push(Span { service: service.clone(), trace: value, ..Span::default() }),
            ("Parent ID", Some(span)) => span.parent = value,
            ("ID", Some(span)) => span.id = value,
            ("Name", Some(span)) => span.name = value,
            _ => {}
        }
    }
    spans
}

#[cfg(test)]
mod tests {
    use super::*;

    const TRACE: &str = "000102030405060708090a0b0c0d0e0f";

    fn span(service: &str, name: &str, id: usize, parent: usize) -> String {
        format!(
            "ResourceSpans #0\nResource SchemaURL: \nResource attributes:\n     -> service.name: Str({service})\n\
             ScopeSpans #0\nInstrumentationScope fulcrum \nSpan #0\n    Trace ID       : {TRACE}\n    Parent ID      : {parent:016x}\n    \
             ID             : {id:016x}\n    Name           : {name}\n    Kind           : SPAN_KIND_SERVER\nStart time: 1\nEnd time: 2\n\
             Attributes:\n     -> fulcrum.level: Str(x)\n"
        )
    }

    fn put() -> Vec<String> {
        let numbered = OF_A_PUT.iter().enumerate();
        numbered.map(|(number, (service, name))| span(service, name, number + 1, number)).collect()
    }

    #[test]
    fn lists_missing_spans_and_spans_without_a_parent() {
        assert_eq!(lacks(&put().concat(), TRACE), Vec::<String>::new());
        assert_eq!(lacks(&put().concat(), &"f".repeat(32)).len(), OF_A_PUT.len());
        let mut torn = put();
        torn.remove(3);
        assert_eq!(lacks(&torn.concat(), TRACE), ["fulcrum-router forward", "the parent of fulcrum-shard-node write"]);
    }

    #[test]
    fn a_span_belongs_to_the_last_logged_service() {
        let two =
            span("fulcrum-router", "forward", 7, 6) + "Span #1\n    Trace ID       : ff\n    Name           : other\n";
        let seen = spans(&two);
        assert_eq!((seen[0].id.as_str(), seen[0].parent.as_str()), ("0000000000000007", "0000000000000006"));
        assert_eq!((seen[1].service.as_str(), seen[1].name.as_str()), ("fulcrum-router", "other"));
    }

    #[test]
    fn reads_the_trace_id_from_the_output() {
        assert_eq!(trace_id("warning: x\ntrace abc\n"), Some("abc"));
        assert_eq!(trace_id("written\n"), None);
    }
}

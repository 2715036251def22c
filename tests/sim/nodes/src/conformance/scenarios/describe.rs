//! Formats requests and responses for the transcript of a scenario.

use super::harness::{KEY, Response};
use fulcrum_types::{Answer, Answered, NodeId};

pub(super) fn describe_write(value: &str, node: NodeId) -> String {
    format!("client writes {} = {value} at {node}", KEY.escape_ascii())
}

/// Describes the value of the first key.
pub(super) fn describe_value(answer: &Answer) -> String {
    match answer {
        Answer::Values(values) => match values.first() {
            Some(Some(value)) => value.value.escape_ascii().to_string(),
            _ => "no value".to_owned(),
        },
        Answer::Objects(objects) => {
            let values = objects.iter().take(1).flat_map(|object| &object.values);
            let values: Vec<String> = values.map(|sibling| sibling.value.escape_ascii().to_string()).collect();
            if values.is_empty() { "no value".to_owned() } else { values.join(" and ") }
        }
        other => format!("{other:?}"),
    }
}

/// Describes a response with the parts of its receipt that matter.
pub(super) fn describe_response(response: &Response) -> String {
    let Answered { answer, receipt } = match response {
        Ok(answered) => answered,
        Err(error) => return format!("{}: {error}", error.code()),
    };

    let nodes: Vec<String> = receipt.acknowledged_by.iter().map(ToString::to_string).collect();
    let nodes = nodes.join(" ");
    if let Answer::Written(_) = answer {
        return if receipt.mode.is_ordered() {
            format!("applied; receipt: entry {}, on disk at {nodes}", receipt.position())
        } else {
            format!("applied; receipt: on disk at {nodes}")
        };
    }

    let staleness = match receipt.staleness {
        Some(bound) => format!("at most {} ms old ({})", bound.as_millis(), receipt.basis.name()),
        None => "of unknown age".to_owned(),
    };
    let value = describe_value(answer);
    let achieved = receipt.achieved;
    let role = receipt.role;
    let by = if receipt.mode.is_ordered() { format!("{role} {}", receipt.replica) } else { nodes };
    format!("{value}; receipt: {achieved}, {staleness}, by {by}")
}

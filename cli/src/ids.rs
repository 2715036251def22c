//! Parses and prints the names of groups and nodes.

use crate::exit::CliError;
use crate::render::words;
use fulcrum_types::{GroupId, NodeId};

/// Parses a group, with or without its letter: `g3` or `3`. The router finds the id that belongs to a number.
pub(crate) fn group_id(text: &str) -> Result<GroupId, CliError> {
    parse_id(text, 'g', "group").map(GroupId)
}

/// Returns the names of groups, separated by spaces.
pub(crate) fn group_names(ids: &[u64]) -> String {
    words(ids.iter().copied().map(GroupId))
}

/// Parses a node, with or without its letter: `n3` or `3`.
pub(crate) fn node_id(text: &str) -> Result<NodeId, CliError> {
    parse_id(text, 'n', "node").map(NodeId)
}

fn parse_id(text: &str, letter: char, kind: &str) -> Result<u64, CliError> {
    match text.strip_prefix(letter).unwrap_or(text).parse::<u64>() {
        Ok(id) if id > 0 => Ok(id),
        _ => Err(CliError::usage(format!("invalid {kind} '{text}'"), format!("use a form such as {letter}3"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exit::Exit;

    #[test]
    fn the_letter_of_groups_and_nodes_is_optional() {
        assert_eq!(parse_id("g12", 'g', "group"), Ok(12));
        assert_eq!(parse_id("12", 'g', "group"), Ok(12));
        for bad in ["", "g", "g0", "n1", "-1", "g1x"] {
            assert_eq!(parse_id(bad, 'g', "group").unwrap_err().exit, Exit::Usage, "{bad}");
        }
    }
}

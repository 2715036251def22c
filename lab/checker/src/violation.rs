//! The result of a failed check.

use crate::history::History;
use bytes::Bytes;
use std::fmt;

/// A violated property, with the operations that prove it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// Short stable name of the property, for statistics.
    pub property: &'static str,
    /// The affected key, if there is a single one.
    pub key: Option<Bytes>,
    /// The operations that together prove the violation, as indices in the history. The one that cannot be explained
    /// comes first.
    pub operations: Vec<usize>,
    /// An explanation for humans.
    pub explanation: String,
}

impl Violation {
    /// Creates a violation that concerns no single key.
    #[must_use]
    pub fn new(property: &'static str, operations: Vec<usize>, explanation: String) -> Self {
        Violation { property, key: None, operations, explanation }
    }

    pub(crate) fn on_key(mut self, key: &Bytes) -> Self {
        self.key = Some(key.clone());
        self
    }

    /// Formats the violation together with its operations, one per line.
    #[must_use]
    pub fn describe(&self, history: &History) -> String {
        self.with_lines(|place| history.operations().get(place).map(ToString::to_string))
    }

    /// Formats the violation and adds a line for each operation for which `line` returns text.
    pub(crate) fn with_lines(&self, line: impl Fn(usize) -> Option<String>) -> String {
        let mut text = self.to_string();
        for &place in &self.operations {
            if let Some(line) = line(place) {
                text.push_str(&format!("\n  #{place} {line}"));
            }
        }
        text
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.property)?;
        if let Some(key) = &self.key {
            write!(f, " on key {}", key.escape_ascii())?;
        }
        write!(f, ": {}", self.explanation)
    }
}

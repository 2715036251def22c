//! The tree of all values that the processes have written.
//!
//! Every value has a number, and a parent: the value that its writer had read. A restore forks this tree.

use crate::KeyValue;
use bytes::Bytes;

/// The number of the first value of each key. Its parent 0 stands for an absent key.
pub(super) const FIRST_VALUE: usize = 1;

/// Stores the number of a value as trailing spaces. The JSON stays valid, and the checks need not parse it.
pub(super) fn with_number(json: &[u8], number: usize) -> Bytes {
    [json.trim_ascii_end(), &vec![b' '; number]].concat().into()
}

pub(super) fn number_of(found: Option<&KeyValue>) -> usize {
    found.map_or(0, |found| found.value.len() - found.value.trim_ascii_end().len())
}

/// All values, by their numbers.
pub(super) struct History(pub(super) Vec<Value>);

#[derive(Clone, Default)]
pub(super) struct Value {
    pub(super) parent: usize,
    /// The value of each key in its writer's copy.
    pub(super) known: [usize; 3],
    pub(super) is_applied: bool,
    /// Whether its writer has learned that it was not applied.
    pub(super) is_denied: bool,
    /// Whether the repair may discard it.
    pub(super) is_at_risk: bool,
}

impl History {
    pub(super) fn new() -> Self {
        Self(vec![Value { is_applied: true, ..Value::default() }; FIRST_VALUE + 1])
    }

    pub(super) fn add_child(&mut self, parent: usize, known: [usize; 3]) -> usize {
        self.0.push(Value { parent, known, ..Value::default() });
        self.0.len() - 1
    }

    pub(super) fn descends(&self, mut value: usize, ancestor: usize) -> bool {
        while value > ancestor {
            value = self.0[value].parent;
        }
        value == ancestor
    }

    /// Whether the value of each key in `stored` is the one in `known`, or a later one.
    pub(super) fn includes(&self, stored: [usize; 3], known: [usize; 3]) -> bool {
        stored.into_iter().zip(known).all(|(stored, known)| self.descends(stored, known))
    }
}

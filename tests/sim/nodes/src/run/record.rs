//! The record of a run: the hash of its events, its trace on request, and its coverage.

use super::coverage::{Counted, Coverage};
use crate::environment::time::{MS, Time, US};

/// The record of one run.
#[derive(Debug, Default)]
pub struct RunRecord {
    hash: u64,
    prints_trace: bool,
    /// Number of events in the hash.
    pub events: u64,
    /// The features, faults and situations that have occurred.
    pub coverage: Coverage,
}

impl RunRecord {
    /// Creates a record. With `prints_trace`, it prints every event.
    #[must_use]
    pub fn new(prints_trace: bool) -> Self {
        Self { prints_trace, ..Self::default() }
    }

    /// Adds the time of an event and the `values` that identify it to the hash. `describe` returns its line of the
    /// trace.
    pub fn event(&mut self, at: Time, values: &[u64], describe: impl FnOnce() -> String) {
        self.add_to_hash(at, values);
        if self.prints_trace {
            print_line(at, &describe());
        }
    }

    fn add_to_hash(&mut self, at: Time, values: &[u64]) {
        let mix = |hash: u64, value: u64| (hash ^ value).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29);
        self.events += 1;
        self.hash = mix(self.hash, at);
        for value in values {
            self.hash = mix(self.hash, *value);
        }
    }

    /// Returns the hash of all events so far.
    #[must_use]
    pub fn hash(&self) -> u64 {
        self.hash
    }

    /// Counts a feature, a fault, a situation or a crash point.
    pub fn count(&mut self, item: impl Into<Counted>) {
        self.coverage.count(item);
    }
}

fn print_line(at: Time, text: &str) {
    println!("{:>6}.{:03} {text}", at / MS, at % MS / US);
}

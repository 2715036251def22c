//! The record of what a trial has done to its program.

use super::choices::EventKind;
use fulcrum_cluster::Keyspace;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The report keeps this many events of each kind and keyspace.
const EVENTS_KEPT: usize = 5;

/// What has happened in a trial.
#[derive(Clone, Debug, Default)]
pub struct TrialReport {
    /// Whether the program has made a call of a sort that can get an event. The set-up does not count.
    pub is_reached: bool,
    /// Number of events of each kind.
    pub counts: BTreeMap<EventKind, u64>,
    /// The last events of each kind and keyspace, oldest first.
    pub events: Vec<Event>,
    /// The keyspaces, also dropped ones, by name.
    pub keyspaces: BTreeMap<String, Usage>,
}

/// One event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Event {
    /// Its kind.
    pub kind: EventKind,
    /// The name of its keyspace.
    pub keyspace: String,
    /// What the program has seen, in the terms of its calls.
    pub text: String,
}

/// What has happened to one keyspace.
#[derive(Clone, Debug)]
pub struct Usage {
    /// The keyspace at its last use.
    pub keyspace: Arc<Keyspace>,
    /// The text of the last read that its default level has made stale.
    pub stale_default_read: Option<String>,
    /// The events that the trial could not cause in it.
    pub gaps: BTreeSet<Gap>,
}

/// An event that a real cluster can give some calls of the program, and that the trial cannot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Gap {
    /// The kind of the event.
    pub kind: EventKind,
    /// Describes these calls.
    pub calls: &'static str,
}

impl TrialReport {
    pub(super) fn usage(&mut self, keyspace: &Arc<Keyspace>) -> &mut Usage {
        let unused = || Usage { keyspace: keyspace.clone(), stale_default_read: None, gaps: BTreeSet::new() };
        let usage = self.keyspaces.entry(keyspace.name.clone()).or_insert_with(unused);
        usage.keyspace = keyspace.clone();
        usage
    }

    /// The number of events of this kind so far.
    pub(super) fn count(&self, kind: EventKind) -> u64 {
        self.counts.get(&kind).copied().unwrap_or(0)
    }

    pub(super) fn record(&mut self, kind: EventKind, keyspace: &Keyspace, text: String) {
        *self.counts.entry(kind).or_default() += 1;

        let similar = self.events.iter().enumerate().rev();
        let mut similar = similar.filter(|(_, event)| event.kind == kind && event.keyspace == keyspace.name);
        if let Some((oldest, _)) = similar.nth(EVENTS_KEPT - 1) {
            self.events.remove(oldest);
        }
        self.events.push(Event { kind, keyspace: keyspace.name.clone(), text });
    }
}

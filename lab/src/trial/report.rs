//! The record of what a trial has done to its program.

use super::choices::EventKind;
use fulcrum_cluster::Keyspace;
use serde::Serialize;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The report keeps this many events of each kind and keyspace.
const EVENTS_KEPT: usize = 5;

/// What has happened in a trial.
#[derive(Clone, Debug, Default)]
pub struct TrialReport {
    /// Number of gRPC calls to Fulcrum's services.
    pub calls: u64,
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
    /// The text of the last stale read that had no level of its own.
    pub stale_default_read: Option<String>,
    /// Whether its history has outgrown the memory of the trial. Its later reads were never stale.
    pub is_too_large: bool,
}

impl TrialReport {
    pub(super) fn usage(&mut self, keyspace: &Arc<Keyspace>) -> &mut Usage {
        let unused = || Usage { keyspace: keyspace.clone(), stale_default_read: None, is_too_large: false };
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

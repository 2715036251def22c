//! The paths of requests through the groups. Routers record them, and the model replays them under each choice.

use crate::dirty_keys::WriteRates;
use crate::latency::GroupModel;
use crate::observations::{Clients, Layout, Observations, Request, median};
use fulcrum_cluster::KeyspaceOptions;
use fulcrum_types::KeyspaceId;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The assumed round trip between a client and the router of its zone, which the cluster cannot measure.
const CLIENT_MS: f64 = 0.3;

/// What a request needs from one group, in any mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Access {
    /// A write or a prepare.
    Write,
    /// A `linearizable` read that only the primary serves.
    Linearizable,
    /// A `linearizable` get that can be a local read in `sync`.
    Local,
    /// A `bounded` read.
    Bounded,
    /// A `session` read without a position in its group. No backup serves it.
    NewSession,
    /// Any other `session` read.
    Session,
    /// An `eventual` read.
    Eventual,
}

/// A call to a group. The model does not distinguish the groups of a keyspace that have the same layout.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Call {
    /// What the call needs.
    pub access: Access,
    /// The present layout of the group.
    pub layout: Layout,
    /// The keyspace of the group, if a transaction leaves the advised one. No choice affects such a call.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub other_keyspace: Option<KeyspaceId>,
}

/// The calls for which a request has waited.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Path {
    /// The parallel calls of each round, and the number of such rounds.
    pub rounds: Vec<(BTreeSet<Call>, u32)>,
    /// The number of keys that a local read needs. One dirty key makes the request wait for a primary.
    pub keys: u32,
}

impl Path {
    pub(crate) fn calls(&self) -> impl Iterator<Item = &Call> {
        self.rounds.iter().flat_map(|(calls, _)| calls)
    }

    /// Adds the time of the slowest call of each round.
    fn latency(&self, time: impl Fn(&Call) -> f64) -> f64 {
        let slowest = |calls: &BTreeSet<Call>| calls.iter().map(&time).fold(0.0, f64::max);
        CLIENT_MS + self.rounds.iter().map(|(calls, count)| slowest(calls) * f64::from(*count)).sum::<f64>()
    }
}

/// The prediction for one call.
struct CallLatency {
    ms: f64,
    /// The latency if a key is dirty.
    dirty_ms: f64,
    dirty_share: f64,
}

/// A keyspace under the options of one choice.
pub(crate) struct KeyspaceModel<'a> {
    pub(crate) observed: &'a Observations,
    pub(crate) options: &'a KeyspaceOptions,
}

impl KeyspaceModel<'_> {
    /// The median latency of one kind of request.
    pub(crate) fn latency(&self, clients: &Clients, write_rates: &WriteRates, request: Request) -> f64 {
        let assumed = self.assumed_paths(clients, request);
        let paths = clients.paths.get(&request).unwrap_or(&assumed);
        let mut calls = BTreeMap::new();
        for call in paths.iter().flat_map(|(path, _)| path.calls()) {
            calls.entry(call).or_insert_with(|| self.call_latency(clients, write_rates, call));
        }

        let mut latencies = Vec::new();
        for (path, weight) in paths {
            let dirty_share = path.calls().map(|call| calls[call].dirty_share).fold(0.0, f64::max);
            let clean_share = (1.0 - dirty_share).powf(f64::from(path.keys));
            latencies.push((path.latency(|call| calls[call].ms), weight * clean_share));
            latencies.push((path.latency(|call| calls[call].dirty_ms), weight * (1.0 - clean_share)));
        }
        median(latencies).unwrap_or(0.0)
    }

    /// The paths of a one-key request that the clients do not send. All groups are equally likely.
    fn assumed_paths(&self, clients: &Clients, request: Request) -> Vec<(Path, f64)> {
        let access = match request {
            Request::Write => Access::Write,
            Request::Linearizable if clients.local_reads => Access::Local,
            Request::Linearizable => Access::Linearizable,
            Request::Bounded => Access::Bounded,
            Request::Session => Access::Session,
            Request::Eventual => Access::Eventual,
            _ => return Vec::new(),
        };
        let path = |(layout, groups): (&Layout, &u32)| {
            let call = Call { access, layout: layout.clone(), other_keyspace: None };
            (Path { rounds: vec![([call].into(), 1)], keys: 1 }, f64::from(*groups))
        };
        self.observed.layouts.iter().map(path).collect()
    }

    fn call_latency(&self, clients: &Clients, write_rates: &WriteRates, call: &Call) -> CallLatency {
        let other_options = call.other_keyspace.and_then(|id| self.observed.other_keyspaces.get(&id));
        let group = GroupModel::new(self.observed, other_options.unwrap_or(self.options), &call.layout, 1);
        let ms = group.latency(clients, call.access);
        if call.access != Access::Local || group.local_backup(clients).is_none() {
            return CallLatency { ms, dirty_ms: ms, dirty_share: 0.0 };
        }

        let dirty_ms = ms + group.latency(clients, Access::Linearizable);
        CallLatency { ms, dirty_ms, dirty_share: write_rates.dirty_share(group.unapplied_ms()) }
    }
}

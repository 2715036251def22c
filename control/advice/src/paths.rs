//! Replays the recorded paths of requests through the groups under the options of one choice.

use crate::dirty_keys::WriteRates;
use crate::latency::GroupModel;
use crate::observations::{Access, Call, Clients, Layout, Observations, Path, Request, median};
use fulcrum_cluster::KeyspaceOptions;
use std::collections::{BTreeMap, BTreeSet};

/// The assumed round trip between a client and the router of its zone, which the cluster cannot measure.
const CLIENT_MS: f64 = 0.3;

impl Path {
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
    /// The layout of all groups, if the choice moves them to other zones.
    pub(crate) moved: Option<&'a Layout>,
}

impl KeyspaceModel<'_> {
    /// The models of all groups.
    pub(crate) fn groups(&self) -> Vec<GroupModel<'_>> {
        self.observed.layouts.iter().map(|(layout, count)| self.group(layout, *count)).collect()
    }

    fn group(&self, present: &Layout, count: u32) -> GroupModel<'_> {
        GroupModel::new(self.observed, self.options, self.moved.unwrap_or(present), count)
    }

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
        let group = match other_options {
            Some(options) => GroupModel::new(self.observed, options, &call.layout, 1),
            None => self.group(&call.layout, 1),
        };
        let ms = group.latency(clients, call.access);
        if call.access != Access::Local || group.local_backup(clients).is_none() {
            return CallLatency { ms, dirty_ms: ms, dirty_share: 0.0 };
        }

        let dirty_ms = ms + group.latency(clients, Access::Linearizable);
        CallLatency { ms, dirty_ms, dirty_share: write_rates.dirty_share(group.unapplied_ms()) }
    }
}

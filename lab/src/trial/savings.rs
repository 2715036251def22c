//! What a weaker level or a mirror saves between three zones, by the model of `fulcrum advise`.

use crate::Zone;
use fulcrum_advice::{ByZone, Clients, Demand, Disk, Layout, Observations, Request, advise};
use fulcrum_cluster::Keyspace;
use fulcrum_types::Level;
use serde::Serialize;
use std::time::Duration;

/// The milliseconds that a read saves for clients in the zones a, b and c. The primaries are in a.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Savings {
    /// A get of a key that is not being written. In `sync`, a near backup already serves it.
    pub get_ms: [u64; 3],
    /// A scan, or a get of a key that is being written.
    pub scan_ms: [u64; 3],
}

/// The same for a mirror, which saves the whole time of a read. That is often below 1 ms.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct MirrorSavings {
    /// See [`Savings::get_ms`].
    pub get_ms: [f64; 3],
    /// See [`Savings::scan_ms`].
    pub scan_ms: [f64; 3],
}

/// Compares `level` with the keyspace's default level. The round trips are those of a-b, a-c and b-c.
#[must_use]
pub fn savings(keyspace: &Keyspace, level: Level, round_trips: [Duration; 3]) -> Option<Savings> {
    let saved = |local_reads| {
        let before = latencies(keyspace, keyspace.options.default_level, local_reads, round_trips)?;
        let after = latencies(keyspace, level, local_reads, round_trips)?;
        Some([0, 1, 2].map(|zone| (before[zone] - after[zone]).round() as u64))
    };
    Some(Savings { get_ms: saved(true)?, scan_ms: saved(false)? })
}

/// Compares a mirror with the keyspace's default level. `None` if the mode has no mirrors.
#[must_use]
pub fn mirror_savings(keyspace: &Keyspace, round_trips: [Duration; 3]) -> Option<MirrorSavings> {
    if !keyspace.options.mode.is_ordered() {
        return None;
    }
    let saved = |local_reads| {
        let before = latencies(keyspace, keyspace.options.default_level, local_reads, round_trips)?;
        Some([0, 1, 2].map(|zone| (before[zone] * 10.0).round() / 10.0))
    };
    Some(MirrorSavings { get_ms: saved(true)?, scan_ms: saved(false)? })
}

/// The milliseconds of a read in each zone.
fn latencies(keyspace: &Keyspace, level: Level, local_reads: bool, round_trips: [Duration; 3]) -> Option<Vec<f64>> {
    let [a_b, a_c, b_c] = round_trips.map(|time| time.as_secs_f64() * 1e3);
    let distances = by_zone([[0.0, a_b, a_c], [a_b, 0.0, b_c], [a_c, b_c, 0.0]].map(by_zone));
    let zones = Zone::ALL.map(|zone| zone.to_string());
    let layout = Layout(zones.iter().cycle().take(keyspace.options.replication_factor as usize).cloned().collect());

    let (request, bound_ms) = match level {
        Level::Linearizable | Level::Snapshot => (Request::Linearizable, None),
        Level::Bounded(bound) => (Request::Bounded, Some(bound.as_secs_f64() * 1e3)),
        Level::Session => (Request::Session, None),
        Level::Eventual => (Request::Eventual, None),
    };
    let demand = Demand { requests: 100, per_second: 100.0, measured_ms: None };
    let clients = zones.each_ref().map(|zone| Clients {
        round_trips_ms: distances[zone].clone(),
        demand: [(request, demand)].into(),
        bound_ms,
        local_reads,
        ..Clients::default()
    });
    let observed = Observations {
        layouts: [(layout.clone(), keyspace.options.groups)].into(),
        disks: by_zone([Disk::default(); 3]),
        round_trips_ms: distances.clone(),
        clients: by_zone(clients),
        ..Observations::default()
    };
    let advice = advise(keyspace, &observed, None);
    let latency_ms = &advice.present()?.latency_ms;
    zones.iter().map(|zone| latency_ms.get(zone)?.get(&request).copied()).collect()
}

fn by_zone<T>(values: [T; 3]) -> ByZone<T> {
    Zone::ALL.map(|zone| zone.to_string()).into_iter().zip(values).collect()
}

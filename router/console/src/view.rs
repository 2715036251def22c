//! The part of a snapshot that one token may see.
//!
//! The rules are those of the gRPC API: everything about a keyspace needs the read right for that keyspace, and nodes
//! are visible to every reader. Problems and sums are computed from the view, so they reveal nothing else.

use crate::model::{
    Buckets, Certificate, Cost, Failover, Group, InDoubt, Keyspace, Outcomes, Snapshot, Visibility, WeakReads,
};
use fulcrum_cluster::rights::Scope;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

/// The visible elements of a snapshot, in the snapshot's order.
pub(crate) struct View<'a> {
    /// Read only those fields of the snapshot that are not about keyspaces.
    pub(crate) snapshot: &'a Snapshot,
    /// Whether the token may read every keyspace.
    pub(crate) sees_all: bool,
    pub(crate) keyspaces: Vec<&'a Keyspace>,
    pub(crate) unreadable: Vec<&'a String>,
    pub(crate) groups: Vec<&'a Group>,
    pub(crate) costs: Vec<&'a Cost>,
    pub(crate) visibility: Vec<&'a Visibility>,
    pub(crate) weak_reads: Vec<&'a WeakReads>,
    pub(crate) outcomes: Vec<(&'a String, &'a Outcomes)>,
    pub(crate) failovers: Vec<&'a Failover>,
    pub(crate) certificates: Vec<&'a Certificate>,
    pub(crate) in_doubt: Vec<InDoubt>,
}

/// One point of the page's time line.
#[derive(Serialize)]
pub(crate) struct Sample<'a> {
    seconds: f64,
    keyspaces: BTreeMap<&'a str, KeyspaceSample>,
    write_p99_ms: Option<f64>,
}

/// Requests per second, which the first poll does not know yet, and the groups that do not accept writes.
#[derive(Serialize)]
struct KeyspaceSample {
    ok: Option<f64>,
    writes: Option<f64>,
    failed: Option<f64>,
    paused: Vec<u64>,
}

impl<'a> View<'a> {
    /// `sees` returns whether the token may read a keyspace.
    pub(crate) fn of(snapshot: &'a Snapshot, sees: impl Fn(&str) -> bool) -> Self {
        // The certificates of a dropped keyspace have no name. They need the right for all keyspaces.
        let sees = |name: &str| sees(if name.is_empty() { Scope::ALL } else { name });
        let groups: Vec<&Group> = snapshot.groups.iter().filter(|group| sees(&group.keyspace)).collect();

        // A visible transaction can have participants in hidden keyspaces.
        let group_ids: BTreeSet<u64> = groups.iter().map(|group| group.id).collect();
        let mut in_doubt: Vec<InDoubt> =
            snapshot.in_doubt.iter().filter(|entry| sees(&entry.keyspace)).cloned().collect();
        for transaction in &mut in_doubt {
            transaction.home = transaction.home.filter(|home| group_ids.contains(home));
            transaction.participants.retain(|group| group_ids.contains(group));
        }

        Self {
            snapshot,
            sees_all: sees(Scope::ALL),
            keyspaces: snapshot.keyspaces.iter().filter(|keyspace| sees(&keyspace.name)).collect(),
            unreadable: snapshot.unreadable.iter().filter(|name| sees(name)).collect(),
            groups,
            costs: snapshot.traffic.costs.iter().filter(|cost| sees(&cost.keyspace)).collect(),
            visibility: snapshot.traffic.visibility.iter().filter(|delay| sees(&delay.keyspace)).collect(),
            weak_reads: snapshot.traffic.weak_reads.iter().filter(|reads| sees(&reads.keyspace)).collect(),
            outcomes: snapshot.traffic.outcomes.iter().filter(|(name, _)| sees(name)).collect(),
            failovers: snapshot.failovers.iter().filter(|failover| sees(&failover.keyspace)).collect(),
            certificates: snapshot.certificates.iter().filter(|certificate| sees(&certificate.keyspace)).collect(),
            in_doubt,
        }
    }

    /// Returns the point that this poll adds to the time line.
    pub(crate) fn sample(&self) -> Sample<'a> {
        let traffic = &self.snapshot.traffic;
        let mut write_latencies = Buckets::default();
        let mut keyspaces = BTreeMap::new();

        // Rates are per keyspace. The latency is that of all visible keyspaces together.
        for keyspace in &self.keyspaces {
            let rates = traffic.rates.get(&keyspace.name).copied().unwrap_or_default();
            // The first poll has no interval, and therefore no rates.
            let known = |rate: f64| (traffic.seconds > 0.0).then_some(rate);
            let sample = KeyspaceSample {
                ok: known(rates.ok),
                writes: known(rates.writes),
                failed: known(rates.failed),
                paused: Vec::new(),
            };
            keyspaces.insert(keyspace.name.as_str(), sample);
            if let Some(latencies) = traffic.write_latencies.get(&keyspace.name) {
                write_latencies.add(latencies);
            }
        }

        // The time line marks the groups that accept no writes.
        for group in self.groups.iter().filter(|group| !group.writable) {
            if let Some(sample) = keyspaces.get_mut(group.keyspace.as_str()) {
                sample.paused.push(group.id);
            }
        }

        Sample { seconds: traffic.seconds, keyspaces, write_p99_ms: write_latencies.quantile_ms(0.99) }
    }
}

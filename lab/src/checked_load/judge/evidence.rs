//! Converts status and loss certificates of a cluster into input for the checkers.

use fulcrum_checker::durability::Certificates;
use fulcrum_checker::{History, SurvivingLog};
use fulcrum_client::{Certificate, ClusterStatus};
use fulcrum_types::{Epoch, GroupId, Index};
use std::collections::BTreeMap;

/// Returns the lost acknowledged entries that these certificates list, and the groups whose losses are not fully known
/// yet.
pub(super) fn losses(certificates: &[&Certificate]) -> Certificates {
    let mut losses = Certificates::default();
    for certificate in certificates {
        if !certificate.extent_known {
            losses.open.insert(certificate.group);
        }
        for entry in certificate.entries.iter().filter(|entry| entry.acknowledged) {
            losses.lost.insert((certificate.group, entry.position.epoch, entry.position.index));
        }
    }
    losses
}

/// Describes, for each group of a keyspace, the log that survived all failovers: the first index of each epoch, and the
/// last index.
///
/// The start of an epoch comes from the loss certificates. Without a certificate, it is the lowest index that a client
/// saw in the epoch.
pub(super) fn surviving_logs(
    keyspace: &str,
    history: &History,
    status: &ClusterStatus,
    certificates: &[&Certificate],
) -> BTreeMap<GroupId, SurvivingLog> {
    let mut first_indexes = first_indexes_seen(history);
    let mut logs = BTreeMap::new();

    for group in status.groups.iter().filter(|group| group.keyspace == keyspace) {
        let id = GroupId(group.id);
        let mut starts = first_indexes.remove(&id).unwrap_or_default();
        starts.remove(&Epoch::ZERO);

        // The first known epoch starts at the beginning of the log.
        if let Some(mut first) = starts.first_entry() {
            *first.get_mut() = Index(1);
        }
        for certificate in certificates.iter().filter(|certificate| certificate.group == id) {
            if let Some(start) = start_of_new_epoch(certificate) {
                starts.insert(certificate.new_epoch, start);
            }
        }

        let last = group.replicas.iter().map(|replica| replica.last_index).max().unwrap_or(0);
        logs.insert(id, SurvivingLog { starts, last: Index(last) });
    }
    logs
}

/// Returns the lowest index that a client has seen in each epoch of each group.
fn first_indexes_seen(history: &History) -> BTreeMap<GroupId, BTreeMap<Epoch, Index>> {
    let mut groups: BTreeMap<GroupId, BTreeMap<Epoch, Index>> = BTreeMap::new();
    for (group, position) in history.operations().iter().filter_map(|operation| operation.position()) {
        let first = groups.entry(group).or_default().entry(position.epoch).or_insert(position.index);
        *first = position.index.min(*first);
    }
    groups
}

/// Returns the first index after a failover, if its certificate shows that index.
fn start_of_new_epoch(certificate: &Certificate) -> Option<Index> {
    let last_surviving = match certificate.promotion {
        Some(promotion) => promotion,
        // After an unverified election, only the holder of the lost entries writes a certificate.
        None if certificate.acknowledged_lost > 0 => certificate.common?,
        None => return None,
    };
    Some(last_surviving.index.next())
}

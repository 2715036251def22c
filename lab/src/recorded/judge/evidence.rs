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
            let at = entry.position;
            losses.lost.insert((certificate.group, at.epoch, at.index));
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
    let mut first_seen: BTreeMap<GroupId, BTreeMap<Epoch, Index>> = BTreeMap::new();
    for (group, at) in history.operations().iter().filter_map(|operation| operation.position()) {
        let first = first_seen.entry(group).or_default().entry(at.epoch).or_insert(at.index);
        *first = at.index.min(*first);
    }
    let mut logs = BTreeMap::new();
    for group in status.groups.iter().filter(|group| group.keyspace == keyspace) {
        let id = GroupId(group.id);
        let mut starts = first_seen.remove(&id).unwrap_or_default();
        starts.remove(&Epoch::ZERO);
        // The first known epoch starts at the beginning of the log.
        if let Some(mut first) = starts.first_entry() {
            *first.get_mut() = Index(1);
        }
        for certificate in certificates.iter().filter(|c| c.group == id) {
            // After an unverified election, only the holder of the lost entries writes a certificate.
            let common = certificate.common.filter(|_| certificate.acknowledged_lost > 0);
            if let Some(end) = certificate.promotion.or(common) {
                starts.insert(certificate.new_epoch, end.index.next());
            }
        }
        let last = group.replicas.iter().map(|replica| replica.last_index).max();
        let log = SurvivingLog { starts, last: Index(last.unwrap_or(0)) };
        logs.insert(id, log);
    }
    logs
}

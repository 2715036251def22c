//! Remembers which acknowledged writes were lost, until their keyspace is dropped.
//!
//! The lost entries are on the disk of one node. Every router therefore copies the certificates of each group with a
//! loss to the metadata store, without the entries. Reports, the console and the metrics combine these copies with the
//! answers of the nodes. A loss is **open** until an operator has replayed or dismissed it, and then **closed**.
//!
//! A copy only grows, so two copies merge by their union, in any order.
//!
//! A copy has three lists. Its *parts* are the pieces of certificates that single nodes have reported. Its *notes* say
//! what happened in each epoch. The third list has the ids of the closed losses. [`ReportAssembler`] turns parts and
//! notes into whole certificates.

use crate::admin::certificates::ReportAssembler;
use crate::metrics::Metrics;
use fulcrum_api::wire::internal::{CertificatesResponse, GroupLosses};
use fulcrum_api::wire::v1::failover_report_response::Certificate;
use fulcrum_cluster::{ClusterMap, Keyspace};
use fulcrum_metadata::{ClusterStore, Revision, StoreError};
use fulcrum_types::{GroupId, KeyspaceId, NodeId};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The copied certificates of each group with a loss.
type Copies = BTreeMap<GroupId, GroupLosses>;

/// The losses that this router has read from the metadata store or from the nodes.
pub(crate) struct LossLedger {
    store: ClusterStore,
    copies: Mutex<Copies>,
    /// The last answer of each node, without the lost entries. It includes the failovers that lost nothing.
    answers: Mutex<BTreeMap<NodeId, CertificatesResponse>>,
}

impl LossLedger {
    pub(crate) fn new(store: ClusterStore) -> Self {
        Self { store, copies: Mutex::default(), answers: Mutex::default() }
    }

    /// Merges `losses` into the copy of the group.
    fn add(&self, group: GroupId, losses: &GroupLosses) {
        merge_losses(self.copies.lock().entry(group).or_default(), losses);
    }

    /// Returns the id of a group with losses that has `given` as its id or number. A scale may have removed the group.
    pub(crate) fn group_named(&self, given: GroupId) -> Option<GroupId> {
        self.copies.lock().keys().copied().find(|group| group.is_named_by(given))
    }

    /// Copies what the nodes have reported about groups with a loss.
    pub(crate) fn learn<'a>(&self, map: &ClusterMap, answers: impl Iterator<Item = &'a CertificatesResponse> + Clone) {
        let parts = || answers.clone().flat_map(|answer| &answer.parts);
        let notes = || answers.clone().flat_map(|answer| &answer.notes);

        // A group with a copy also needs its later reports, which can complete a certificate.
        let lossy = parts().filter(|part| part.acknowledged_lost > 0);
        let mut groups: BTreeSet<GroupId> = lossy.map(|part| GroupId(part.group)).collect();
        groups.extend(self.copies.lock().keys());

        for group in groups {
            let Some(keyspace) = map.keyspace_of(group) else {
                continue;
            };
            let without_entries = |part: &Certificate| Certificate { entries: Vec::new(), ..part.clone() };
            let losses = GroupLosses {
                keyspace: keyspace.id.0,
                parts: parts().filter(|part| part.group == group.0).map(without_entries).collect(),
                notes: notes().filter(|note| note.group == group.0).copied().collect(),
                closed: Vec::new(),
            };
            self.add(group, &losses);
        }
    }

    /// Replaces the last answers of some nodes, and forgets those of removed nodes. Copies the losses in all answers
    /// again, because an earlier map may have lacked their groups.
    pub(crate) fn follow(&self, map: &ClusterMap, changed: Vec<(NodeId, CertificatesResponse)>) {
        let mut answers = self.answers.lock();
        answers.extend(changed);
        answers.retain(|node, _| map.nodes().contains_key(node));
        self.learn(map, answers.values());
    }

    /// Merges the ledger and the metadata store in both directions. Deletes the losses of dropped keyspaces.
    pub(crate) async fn synchronize(&self, map: &ClusterMap) -> Result<(), StoreError> {
        let mut stored = self.store.losses().known().await?;
        for (group, (losses, _)) in &stored {
            self.add(*group, losses);
        }

        // Write back what this router knows beyond the store. The revision makes each write a compare-and-swap.
        let copies = self.copies.lock().clone();
        for (group, known) in copies {
            let keyspace = KeyspaceId(known.keyspace);
            let is_dropped = |map: &ClusterMap| map.keyspace(keyspace).is_none() && !map.may_be_unreadable(group);
            let (mut losses, revision) = stored.remove(&group).unwrap_or_default();

            // The router's own map can be older than the keyspace, so confirm the drop with the newest map.
            if is_dropped(map) && is_dropped(&*self.store.load_map().await?) {
                self.store.losses().replace(group, revision, None).await?;
                self.copies.lock().remove(&group);
                continue;
            }

            let has_grown = merge_losses(&mut losses, &known);
            if has_grown {
                self.store.losses().replace(group, revision, Some(&losses)).await?;
            }
        }
        Ok(())
    }

    /// Closes losses of a group. Returns `false`, and changes nothing, if the group does not have one of them.
    pub(crate) async fn close(&self, group: GroupId, ids: &[u64]) -> Result<bool, StoreError> {
        let stored = self.store.losses().load().await?.remove(&group);
        let (mut losses, revision): (GroupLosses, Revision) = stored.unwrap_or_default();
        if let Some(known) = self.copies.lock().get(&group) {
            merge_losses(&mut losses, known);
        }

        let are_all_known = ids.iter().all(|id| losses.parts.iter().any(|part| part.loss_id == *id));
        if ids.is_empty() || !are_all_known {
            return Ok(false);
        }

        append_new(&mut losses.closed, ids, |id| *id);
        self.store.losses().replace(group, revision, Some(&losses)).await?;
        self.add(group, &losses);
        Ok(true)
    }

    /// Combines the ledger and the answers of the nodes into the certificates of one group, or of all groups.
    pub(crate) fn certificates(
        &self,
        map: &ClusterMap,
        only: Option<GroupId>,
        answers: Vec<CertificatesResponse>,
    ) -> Vec<Certificate> {
        let copies = self.copies.lock();
        let is_wanted = |group| only.is_none_or(|only| only == group) && keyspace_of(map, &copies, group).is_some();
        let wanted = copies.iter().filter(|(group, _)| is_wanted(**group)).map(|(_, losses)| losses);
        let mut certificates = assemble(answers, wanted);

        for certificate in &mut certificates {
            // The reporting node does not know the name if it no longer holds a replica of the group.
            let keyspace = keyspace_of(map, &copies, GroupId(certificate.group));
            certificate.keyspace = keyspace.map_or_else(String::new, |keyspace| keyspace.name.clone());
        }
        certificates
    }

    /// Returns the certificates of the keyspaces in `map`, without a call to a node.
    pub(crate) fn known_certificates(&self, map: &ClusterMap) -> Vec<Certificate> {
        let answers = self.answers.lock().values().cloned().collect();
        let mut certificates = self.certificates(map, None, answers);
        certificates.retain(|certificate| !certificate.keyspace.is_empty());
        certificates
    }

    /// Sets the metrics of lost writes.
    pub(crate) fn measure(&self, map: &ClusterMap, metrics: &Metrics) {
        let mut sums: BTreeMap<(String, GroupId), LostWrites> = BTreeMap::new();
        for certificate in self.certificates(map, None, Vec::new()) {
            let sum = sums.entry((certificate.keyspace, GroupId(certificate.group))).or_default();
            sum.total += certificate.acknowledged_lost;
            if !certificate.closed {
                sum.open += certificate.acknowledged_lost;
            }
        }
        for ((keyspace, group), sum) in sums {
            metrics.lost_writes(&keyspace, group, sum.total, sum.open);
        }

        // The copies lack the groups that have no known loss yet.
        let mut unknown: BTreeMap<String, u64> = BTreeMap::new();
        for certificate in self.known_certificates(map) {
            if !certificate.extent_known && !certificate.closed {
                *unknown.entry(certificate.keyspace).or_default() += 1;
            }
        }
        for keyspace in map.keyspaces().values() {
            metrics.unknown_losses(&keyspace.name, unknown.get(&keyspace.name).copied().unwrap_or(0));
        }
    }
}

/// The number of a group's lost writes.
#[derive(Default)]
struct LostWrites {
    total: u64,
    open: u64,
}

/// Assembles certificates. A node's part takes precedence over its copy, because only the former has the entries.
fn assemble<'a>(answers: Vec<CertificatesResponse>, copies: impl Iterator<Item = &'a GroupLosses>) -> Vec<Certificate> {
    let parts = answers.iter().flat_map(|answer| &answer.parts);
    let answered: BTreeSet<u64> = parts.map(|part| part.loss_id).collect();

    // The copies add the parts that no node has reported, and the ids of the closed losses.
    let mut assembler = ReportAssembler::default();
    let mut closed = BTreeSet::new();
    for losses in copies {
        let missing = losses.parts.iter().filter(|part| !answered.contains(&part.loss_id));
        assembler.add(CertificatesResponse {
            parts: missing.cloned().collect(),
            notes: losses.notes.clone(),
            version_bases: Vec::new(),
        });
        closed.extend(losses.closed.iter().copied());
    }
    for answer in answers {
        assembler.add(answer);
    }

    // Nodes do not know which losses are closed.
    let mut certificates = assembler.assemble();
    for certificate in &mut certificates {
        certificate.closed = closed.contains(&certificate.loss_id);
    }
    certificates
}

/// Adds `more` to `losses`. Returns whether `losses` has changed.
fn merge_losses(losses: &mut GroupLosses, more: &GroupLosses) -> bool {
    losses.keyspace = losses.keyspace.max(more.keyspace);
    let has_new_parts = append_new(&mut losses.parts, &more.parts, |part| part.loss_id);
    let has_new_notes = append_new(&mut losses.notes, &more.notes, prost::Message::encode_to_vec);
    let has_new_closures = append_new(&mut losses.closed, &more.closed, |id| *id);
    has_new_parts || has_new_notes || has_new_closures
}

/// Appends the elements of `more` whose identity is new. Returns whether there was one.
fn append_new<T: Clone, I: Ord>(list: &mut Vec<T>, more: &[T], identity: impl Fn(&T) -> I) -> bool {
    let old_length = list.len();
    let mut known: BTreeSet<I> = list.iter().map(&identity).collect();
    for element in more {
        let is_new = known.insert(identity(element));
        if is_new {
            list.push(element.clone());
        }
    }
    list.len() > old_length
}

/// Returns the keyspace of a group. If a scale has removed the group, only its copy still names the keyspace.
fn keyspace_of<'a>(map: &'a ClusterMap, copies: &Copies, group: GroupId) -> Option<&'a Arc<Keyspace>> {
    match map.keyspace_of(group) {
        Some(keyspace) => Some(keyspace),
        None => map.keyspace(KeyspaceId(copies.get(&group)?.keyspace)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_cluster::map::{ClusterId, UnreadableKeyspace};
    use fulcrum_cluster::{KeyspaceOptions, NodeInfo};
    use fulcrum_metadata::EmbeddedMetadata;
    use fulcrum_os::ManualClock;
    use fulcrum_types::{Mode, NodeId};
    use std::time::Duration;

    const GROUP: GroupId = GroupId(1);

    async fn cluster() -> (ClusterStore, Arc<ClusterMap>) {
        let id = ClusterId::new("test").unwrap();
        let metadata = EmbeddedMetadata::in_memory(id.clone(), Arc::new(ManualClock::default()));
        let store = ClusterStore::open(Arc::new(metadata), id).await.unwrap();
        let (node, ttl) = (NodeInfo::new("127.0.0.1:1"), Duration::from_secs(60));
        store.register_node(NodeId(1), node, ttl).await.unwrap();
        let created = store.create_keyspace("feed", KeyspaceOptions::of(Mode::Async, 1));
        let (_, map) = created.await.unwrap();
        (store, map)
    }

    /// The answer of a node that has lost `lost` writes of `epoch`. The id of the loss equals the epoch.
    fn loss(epoch: u64, lost: u64) -> CertificatesResponse {
        let part = Certificate {
            group: GROUP.0,
            old_epoch: epoch,
            new_epoch: epoch + 1,
            extent_known: true,
            acknowledged_lost: lost,
            loss_id: epoch,
            ..Certificate::default()
        };
        CertificatesResponse { parts: vec![part], ..CertificatesResponse::default() }
    }

    /// What a newly started router reports, if the nodes give these answers.
    async fn reported(store: &ClusterStore, map: &ClusterMap, answers: &[CertificatesResponse]) -> Vec<(u64, bool)> {
        let ledger = LossLedger::new(store.clone());
        ledger.learn(map, answers.iter());
        ledger.synchronize(map).await.unwrap();
        let certificates = ledger.certificates(map, None, answers.to_vec());
        certificates.iter().map(|certificate| (certificate.acknowledged_lost, certificate.closed)).collect()
    }

    #[tokio::test]
    async fn a_loss_counts_once_and_outlasts_its_node_until_its_keyspace_is_dropped() {
        let (store, map) = cluster().await;
        assert_eq!(reported(&store, &map, &[loss(1, 5)]).await, [(5, false)]);
        assert_eq!(reported(&store, &map, &[]).await, [(5, false)]);
        assert_eq!(reported(&store, &map, &[loss(2, 3)]).await, [(5, false), (3, false)]);

        let older = ClusterMap::new(store.cluster_id().clone());
        assert_eq!(reported(&store, &older, &[]).await, []);
        assert_eq!(store.losses().load().await.unwrap().len(), 1, "an old map deletes nothing");
        let dropped = store.drop_keyspace("feed").await.unwrap();
        let mut unreadable = ClusterMap::clone(&dropped);
        let keyspace = UnreadableKeyspace { name: "feed".to_owned(), reason: String::new(), groups: Vec::new() };
        unreadable.insert_unreadable(map.keyspace_of(GROUP).unwrap().id, keyspace);
        reported(&store, &unreadable, &[]).await;
        assert_eq!(store.losses().load().await.unwrap().len(), 1, "the keyspace may be repaired");
        assert_eq!(reported(&store, &dropped, &[]).await, []);
        assert!(store.losses().load().await.unwrap().is_empty());
    }

    #[tokio::test]
    async fn the_answer_of_a_node_counts_once_the_map_has_its_group() {
        let (store, map) = cluster().await;
        let ledger = LossLedger::new(store.clone());
        let mut older = ClusterMap::new(store.cluster_id().clone());
        older.set_node(NodeId(1), NodeInfo::new("127.0.0.1:1"));
        ledger.follow(&older, vec![(NodeId(1), loss(1, 5))]);
        assert_eq!(ledger.known_certificates(&older), []);
        ledger.follow(&map, Vec::new());
        assert_eq!(ledger.known_certificates(&map)[0].acknowledged_lost, 5);
        assert!(!ledger.known_certificates(&map)[0].closed);
    }

    #[tokio::test]
    async fn closing_a_loss_leaves_later_losses_open() {
        let (store, map) = cluster().await;
        let is_open = async || {
            let ledger = LossLedger::new(store.clone());
            ledger.add(GROUP, &store.losses().known().await.unwrap()[&GROUP].0);
            ledger.known_certificates(&map).iter().any(|loss| loss.acknowledged_lost > 0 && !loss.closed)
        };
        reported(&store, &map, &[loss(1, 5)]).await;
        let ledger = LossLedger::new(store.clone());
        assert_eq!(ledger.close(GROUP, &[1, 2]).await, Ok(false));
        assert!(is_open().await);
        assert_eq!(ledger.close(GROUP, &[1]).await, Ok(true));
        assert!(!is_open().await);
        let answers = [loss(1, 5), loss(2, 3)];
        assert_eq!(reported(&store, &map, &answers).await, [(5, true), (3, false)]);
        assert!(is_open().await);
    }
}

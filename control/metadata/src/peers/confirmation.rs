//! Decides when a process may trust its copy of the metadata without the store.
//!
//! A copy from a disk can contain revoked tokens and dropped keyspaces. A process therefore starts from its copy only
//! after the copy is **confirmed**: by the store, or by a majority of the nodes. A node **vouches** for a copy if its own
//! is not newer. A revocation waits until a majority has saved it (`saved_tokens`), so one node is in both majorities. A
//! single running node proves nothing, because it may have been cut off.

use super::{Network, Occupant};
use crate::GuardedMetadata;
use crate::rollback::Stamp;
use crate::timers::DESCRIBE_TIMEOUT;
use fulcrum_api::task;
use fulcrum_api::wire::internal::DescribeResponse;
use fulcrum_types::NodeId;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

/// Whether a process's copy is confirmed. Only this module confirms a copy, and a confirmation is final.
#[derive(Default)]
pub(super) struct Confirmation(AtomicBool);

impl GuardedMetadata {
    /// Whether this process has no route to the store, and a confirmed copy of the metadata that names a shard-node.
    ///
    /// The route changes only with the next probe. A process that has just founded the cluster can therefore count as
    /// offline, with a copy from before the first cluster map.
    #[must_use]
    pub fn serves_from_copy(&self) -> bool {
        let (own, others) = self.node_addresses();
        let names_node = own.is_some() || !others.is_empty();
        self.relay().is_offline() && self.is_confirmed() && names_node
    }

    pub(super) fn is_confirmed(&self) -> bool {
        self.relay().confirmation.0.load(Ordering::Relaxed)
    }

    /// Whether this process cannot start until a majority of the nodes confirms its copy.
    pub(super) fn needs_majority(&self) -> bool {
        !self.is_confirmed() && self.relay().reaches_store() == Some(false)
    }

    /// Whether a node with this description vouches for this process's copy.
    pub(super) fn is_vouched_for_by(&self, node: &DescribeResponse) -> bool {
        self.has_copy_of_cluster(node) && !Stamp::of(node).is_ahead_of(self.stamp())
    }

    /// Whether a node with this description has a copy of the same cluster instance.
    pub(super) fn has_copy_of_cluster(&self, node: &DescribeResponse) -> bool {
        node.instance == self.instance() && Stamp::of(node) != Stamp::default()
    }

    /// Confirms this process's copy if the store or enough nodes show that it is recent. `vouchers` has the nodes that
    /// have vouched for it in one round.
    pub(super) async fn try_confirm(&self, network: &dyn Network, vouchers: &BTreeSet<NodeId>) {
        if self.is_confirmed() {
            return;
        }

        let is_recent = self.has_read_store() || self.is_majority(vouchers);
        if is_recent && !self.is_address_taken(network).await {
            self.relay().confirmation.0.store(true, Ordering::Relaxed);
        }
    }

    /// Whether this process's copy may replace one that a node has lost. That node may have saved a revocation, and it
    /// will confirm the copies of others. The store or a majority without it must therefore vouch for this copy now.
    pub(super) async fn may_replace_lost_copy(&self, network: &dyn Network) -> bool {
        if self.has_read_store() && self.relay().reaches_store() == Some(true) {
            return true;
        }

        let (_, others) = self.node_addresses();
        let answers = others.into_iter().map(|(node, address)| async move {
            let described = self.connect(network, Some(node), &address)?.describe().await?;
            self.is_vouched_for_by(&described).then_some(node)
        });
        let vouchers = task::join_all(answers).await.into_iter().flatten().collect();
        self.is_majority(&vouchers)
    }

    /// Whether these nodes are a majority, together with this process if it is a node.
    pub(super) fn is_majority(&self, vouchers: &BTreeSet<NodeId>) -> bool {
        let (own, others) = self.node_addresses();
        // A node votes for its own copy.
        let own_vote = usize::from(own.is_some());
        let votes = own_vote + others.keys().filter(|other| vouchers.contains(*other)).count();
        2 * votes > own_vote + others.len()
    }

    /// Whether another process answers at this node's address. A second process with the same node id would make the
    /// peers close their links to the first one.
    async fn is_address_taken(&self, network: &dyn Network) -> bool {
        let (Some(own), _) = self.node_addresses() else { return false };
        self.ask_occupant(network, &own, DESCRIBE_TIMEOUT).await == Occupant::Duplicate
    }
}

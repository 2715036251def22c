//! The steps of a split that only leaderless groups need, because their replicas have no common log.
//!
//! Each replica seals when it learns that another one has, and reports its *clock*: the set of writes that it has.
//! It forks once it has the writes of all these clocks. Every fork thus has every acknowledged write of the child.

use super::{HostedReplica, Node, RunningSplit};
use crate::context::NodeContext;
use crate::log::ReplicaFault;
use fulcrum_replication::Message;
use fulcrum_replication::ordered::Body;
use fulcrum_storage::Fetch;
use fulcrum_types::{GroupId, NodeId, Now};

/// A split keeps early messages up to this size, and drops further ones.
const EARLY_BYTES_MAX: usize = 256 * 1024;

/// Messages to the child from nodes that have learned of the decision first. Their senders would repeat them only
/// after 200 ms.
#[derive(Default)]
pub(super) struct EarlyMessages {
    messages: Vec<(NodeId, Message)>,
    bytes: usize,
}

impl RunningSplit {
    /// Takes a leaderless replica from the first seal in its group to its own fork.
    pub(super) fn exchange_writes(
        &mut self,
        node: &mut NodeContext,
        now: Now,
        replica: &mut HostedReplica,
    ) -> Result<(), ReplicaFault> {
        let HostedReplica::Leaderless(service) = replica else { return Ok(()) };
        if !self.sealed_clocks.is_empty() {
            service.seal(node, self.plan);
        }
        if service.sealed_plan().is_none() || node.forks.has_begun(self.plan.child) {
            return Ok(());
        }
        self.sealed_at.get_or_insert(now.mono);

        let Some(clock) = service.sealed_clock(node) else { return Ok(()) };
        self.sealed_clocks.entry(node.io.node).or_insert_with(|| {
            self.next_report = now.mono;
            clock.clone()
        });

        let has_all_writes = self.sealed_clocks.values().all(|sealed| clock.includes(sealed));
        if has_all_writes && self.sealed_clocks.len() == self.replicas.len() {
            return service.fork(node, now, self.plan.child);
        }
        if !has_all_writes && now.mono >= self.next_report {
            service.hurry_repair(now.mono);
        }
        Ok(())
    }
}

impl Node {
    /// Keeps a message for a group without a replica, if that group is the child of a running split.
    pub(in crate::node) fn keep_for_fork(&mut self, from: NodeId, group: GroupId, message: Message) {
        let Some(split) = self.splits.values_mut().find(|split| split.plan.child == group) else { return };
        let Body::Leaderless(content) = &message.body else { return };
        let early = &mut split.early_messages;
        let bytes = early.bytes + size_of::<Message>() + content.len();
        if bytes <= EARLY_BYTES_MAX {
            early.bytes = bytes;
            early.messages.push((from, message));
        }
    }

    /// Lets the children that a new map has opened serve at once, and passes them their early messages.
    pub(in crate::node) fn serve_leaderless_forks(&mut self, now: Now) {
        let own = self.context.io.node;
        let mut splits = std::mem::take(&mut self.splits);
        for split in splits.values_mut().filter(|split| split.fork_of(own).is_some()) {
            let Some(times) = self.leaderless(split.parent).map(|parent| parent.peer_times()) else { continue };
            let Some(HostedReplica::Leaderless(child)) = self.replicas.get_mut(&split.plan.child) else { continue };
            child.serve_fork(times);
            for (from, message) in std::mem::take(&mut split.early_messages).messages {
                self.receive(now, from, split.plan.child, message, Fetch::default());
            }
        }
        self.splits = splits;
    }
}

//! The node's interface to a replica. It is the same for all replication modes.

use crate::context::{NodeContext, ReplicaSize, RequestProgress, Tick};
use crate::event::{CallId, RequestId};
use crate::group_status::GroupStatus;
use crate::kv::KeyValueService;
use crate::leaderless::LeaderlessService;
use crate::log::ReplicaFault;
use crate::unready::Unready;
use bytes::Bytes;
use fulcrum_cluster::keyspace::Keyspace;
use fulcrum_replication::{Input, Message};
use fulcrum_storage::{BatchId, GroupStore};
use fulcrum_types::{Answered, CutOperation, GroupRequest, Mono, NodeId, Now, Operation, RequestError, SplitPlan};
use std::sync::Arc;

/// A replica that this node hosts.
pub(crate) enum HostedReplica {
    /// The group orders writes in a replicated log.
    Ordered(Box<KeyValueService>),
    /// Every replica of the group accepts writes.
    Leaderless(Box<LeaderlessService>),
}

impl HostedReplica {
    pub(super) fn ordered_mut(&mut self) -> Option<&mut KeyValueService> {
        match self {
            Self::Ordered(service) => Some(service),
            Self::Leaderless(_) => None,
        }
    }

    pub(crate) fn tick(&mut self, node: &mut NodeContext, now: Now, tick: Tick) -> Result<(), ReplicaFault> {
        match self {
            Self::Ordered(service) => service.tick(node, now, tick),
            Self::Leaderless(service) => service.tick(node, now, tick),
        }
    }

    /// When the replica needs its next tick, unless an event arrives.
    pub(super) fn next_tick(&self, node: &NodeContext, now: Mono, tick: Tick) -> Mono {
        match self {
            Self::Ordered(service) => service.next_tick(node, now, tick),
            Self::Leaderless(service) => service.next_tick(now),
        }
    }

    /// Whether a later iteration or a completed batch can give the replica work, without an event of its group.
    pub(super) fn has_pending_work(&self) -> bool {
        match self {
            Self::Ordered(service) => service.has_pending_work(),
            Self::Leaderless(service) => service.has_pending_work(),
        }
    }

    /// Processes a message from another replica of the group.
    pub(crate) fn receive(
        &mut self,
        node: &mut NodeContext,
        now: Now,
        from: NodeId,
        message: Message,
    ) -> Result<(), ReplicaFault> {
        match self {
            Self::Ordered(service) => service.receive(node, now, from, message),
            Self::Leaderless(service) => service.receive(node, now, from, message),
        }
    }

    /// Processes a message from the metadata store or a command of an operator.
    pub(crate) fn control(&mut self, node: &mut NodeContext, now: Now, input: Input) -> Result<(), ReplicaFault> {
        match self {
            Self::Ordered(service) => service.control(node, now, input),
            Self::Leaderless(service) => service.control(node, now, input),
        }
    }

    /// Processes a request that [`NodeContext::admit`] accepted.
    pub(crate) fn request(
        &mut self,
        node: &mut NodeContext,
        now: Now,
        id: RequestId,
        request: GroupRequest,
    ) -> Result<(), ReplicaFault> {
        match self {
            Self::Ordered(service) => service.request(node, now, id, request),
            Self::Leaderless(service) => service.request(node, now, id, request),
        }
    }

    /// Whether the replica reads for this request at once, and cannot park it.
    pub(crate) fn reads_at_once(&self, node: &NodeContext, operation: &Operation) -> bool {
        match self {
            Self::Ordered(service) => {
                matches!(operation, Operation::Cut(_)) || service.replica().measures(node, operation)
            }
            Self::Leaderless(_) => true,
        }
    }

    /// Reads the records that such a request will need. For the read of a pin, that already yields the response.
    pub(crate) fn prefetch_request(
        &mut self,
        node: &mut NodeContext,
        now: Mono,
        operation: &Operation,
    ) -> Result<Option<Result<Answered, RequestError>>, ReplicaFault> {
        match (self, operation) {
            (Self::Leaderless(service), _) => service.prefetch_request(node, operation).map(|()| None),
            (Self::Ordered(service), Operation::Cut(CutOperation::Read(read))) => {
                service.read_cut(node, now, read).map(Some)
            }
            (Self::Ordered(service), _) => {
                service.prefetch_for_quota(node, operation);
                Ok(None)
            }
        }
    }

    /// Reads the records that a message of a leaderless core, or the last part of a snapshot, will need.
    pub(crate) fn prefetch_message(&mut self, node: &mut NodeContext, bytes: &Bytes) -> Result<(), ReplicaFault> {
        match self {
            Self::Leaderless(service) => service.prefetch_message(node, bytes)?,
            Self::Ordered(service) => service.prefetch_snapshot(node),
        }
        Ok(())
    }

    /// Processes the result of a call to another group.
    pub(crate) fn answered(
        &mut self,
        node: &mut NodeContext,
        now: Now,
        call: CallId,
        result: Result<Answered, RequestError>,
    ) -> Result<(), ReplicaFault> {
        match self {
            Self::Ordered(service) => service.answered(node, now, call, result),
            Self::Leaderless(_) => Ok(()),
        }
    }

    /// Handles the notice that storage batch `done` and all earlier batches are durable.
    pub(crate) fn batch_done(&mut self, node: &mut NodeContext, now: Now, done: BatchId) -> Result<(), ReplicaFault> {
        match self {
            Self::Ordered(service) => service.batch_done(node, now, done),
            Self::Leaderless(service) => service.batch_done(node, now, done),
        }
    }

    /// Sends the responses that are ready, without waiting for the end of the event loop iteration.
    pub(crate) fn release(&mut self, node: &mut NodeContext, now: Now) -> Result<(), ReplicaFault> {
        match self {
            Self::Ordered(service) => service.release(node, now),
            Self::Leaderless(service) => {
                service.release(node, now.mono);
                Ok(())
            }
        }
    }

    /// Ends an iteration of the event loop. Returns whether work remains, so that the loop must iterate again even
    /// without new events.
    pub(crate) fn end_iteration(&mut self, node: &mut NodeContext, now: Now) -> Result<bool, ReplicaFault> {
        match self {
            Self::Ordered(service) => service.end_iteration(node, now),
            Self::Leaderless(service) => service.end_iteration(node, now),
        }
    }

    /// Removes a request without answering it. Returns how far the request had progressed.
    pub(crate) fn forget(&mut self, node: &mut NodeContext, now: Now, id: RequestId) -> RequestProgress {
        match self {
            Self::Ordered(service) => service.forget(node, now, id),
            Self::Leaderless(service) => service.forget(id),
        }
    }

    /// Fails all requests with `error`, because the replica is stopping.
    pub(crate) fn give_up(&mut self, node: &mut NodeContext, error: &RequestError) {
        match self {
            Self::Ordered(service) => service.give_up(node, error),
            Self::Leaderless(service) => service.give_up(node, error),
        }
    }

    /// Returns the size of exactly the slots that the cluster map assigns. It is unknown at the end of a split.
    pub(crate) fn size(&self, now: Now) -> Option<ReplicaSize> {
        let (position, size, retained_bytes) = match self {
            Self::Ordered(service) if !service.replica().lacks_split() => {
                let applied = service.machine().applied();
                ((applied.position.epoch, applied.position.index), applied.size, service.machine().retained_bytes())
            }
            Self::Leaderless(service) => (Default::default(), service.size(now)?, service.retained_bytes()),
            Self::Ordered(_) => return None,
        };

        let group = self.storage().group();
        Some(ReplicaSize {
            group,
            position,
            bytes: size.bytes,
            history_bytes: self.storage().deletable_bytes(),
            retained_bytes: retained_bytes + self.storage().surplus_bytes(),
            slots: self.keyspace().slots.set_of(group).len(),
        })
    }

    pub(crate) fn status(&self, now: Now) -> GroupStatus {
        match self {
            Self::Ordered(service) => service.status(now),
            Self::Leaderless(service) => service.status(now),
        }
    }

    /// Returns `Ok` if the replica is serving and has caught up. Otherwise returns the reason.
    pub(crate) fn readiness(&self, node: NodeId, now: Now) -> Result<(), Unready> {
        match self {
            Self::Ordered(service) => service.replica().readiness(node, now),
            Self::Leaderless(service) => service.readiness(),
        }
    }

    pub(crate) fn keyspace(&self) -> &Arc<Keyspace> {
        match self {
            Self::Ordered(service) => service.keyspace(),
            Self::Leaderless(service) => service.keyspace(),
        }
    }

    /// Applies changed options of the keyspace.
    pub(crate) fn set_keyspace(&mut self, keyspace: Arc<Keyspace>) {
        match self {
            Self::Ordered(service) => service.set_keyspace(keyspace),
            Self::Leaderless(service) => service.set_keyspace(keyspace),
        }
    }

    /// Whether the replica could seal and fork now, without a long pause for its clients.
    pub(crate) fn may_split(&self, now: Now, plan: &SplitPlan) -> bool {
        match self {
            Self::Ordered(service) => service.replica().may_split(now, plan),
            Self::Leaderless(service) => service.may_split(),
        }
    }

    /// Whether a split has stopped the writes to some slots.
    pub(crate) fn is_sealed(&self) -> bool {
        match self {
            Self::Ordered(service) => service.machine().ownership().seal().is_some(),
            Self::Leaderless(service) => service.is_sealed(),
        }
    }

    /// Whether this replica begins the seal of a split, and asks for its decision.
    pub(crate) fn leads_split(&self, node: &NodeContext) -> bool {
        match self {
            Self::Ordered(service) => service.log().is_primary(),
            Self::Leaderless(service) => service.leads_split(node),
        }
    }

    /// Begins or continues the seal of a split.
    pub(crate) fn seal(&mut self, node: &mut NodeContext, now: Now, plan: SplitPlan) {
        match self {
            Self::Ordered(service) => service.split_steps().seal(node, now.mono),
            Self::Leaderless(service) => service.seal(node, plan),
        }
    }

    /// Returns the key-value service if this is an `Ordered` replica.
    pub(crate) fn ordered(&self) -> Option<&KeyValueService> {
        match self {
            Self::Ordered(service) => Some(service),
            Self::Leaderless(_) => None,
        }
    }

    pub(crate) fn storage(&self) -> &GroupStore {
        match self {
            Self::Ordered(service) => service.log().storage(),
            Self::Leaderless(service) => &service.storage,
        }
    }

    /// Returns the service if this is a `Leaderless` replica.
    pub(crate) fn leaderless(&self) -> Option<&LeaderlessService> {
        match self {
            Self::Ordered(_) => None,
            Self::Leaderless(service) => Some(service),
        }
    }

    /// Changes how many bytes of hot records the replica may cache.
    pub(super) fn resize_cache(&mut self, bytes: usize) {
        match self {
            Self::Ordered(service) => service.resize_cache(bytes),
            Self::Leaderless(service) => service.resize_cache(bytes),
        }
    }
}

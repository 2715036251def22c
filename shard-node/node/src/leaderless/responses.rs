//! Adds receipts to the core's responses, and sends them.
//!
//! A receipt tells the client which consistency its request has got. Most responses leave at once. The exception is a
//! read whose staleness bound rests on the last background repair (`StalenessBasis::Repair`). That bound grows with
//! time, so the response waits for [`LeaderlessService::release`], which has a later clock reading.

use super::LeaderlessService;
use super::admission::{PendingRequest, RequestKind};
use crate::context::NodeContext;
use crate::event::{Observation, RequestId};
use fulcrum_replication::leaderless::Reply;
use fulcrum_types::{
    Answer, Answered, Epoch, Fsync, Index, Level, Mode, Mono, Receipt, RequestError, Role, Siblings, StalenessBasis,
};

/// A response whose staleness bound grows until it is sent.
pub(super) struct EvaluatedRead {
    pub(super) id: RequestId,
    /// When the core computed the bound.
    evaluated: Mono,
    response: Answered,
}

impl LeaderlessService {
    /// Sends the core's response, unless the request was cancelled or has expired.
    pub(super) fn reply(
        &mut self,
        node: &mut NodeContext,
        now: Mono,
        id: RequestId,
        result: Result<Reply, RequestError>,
    ) {
        let Some(request) = self.requests.remove(&id) else {
            return;
        };

        // A bound from repair grows until the response leaves, so `release` sends that response.
        match self.build_response(node, now, &request, result) {
            Ok(response) if response.receipt.basis == StalenessBasis::Repair => {
                node.requests.remove(id);
                self.evaluated_reads.push(EvaluatedRead { id, evaluated: now, response });
            }
            result => node.reply(id, result),
        }
    }

    fn build_response(
        &self,
        node: &mut NodeContext,
        now: Mono,
        request: &PendingRequest,
        result: Result<Reply, RequestError>,
    ) -> Result<Answered, RequestError> {
        // The slots of a read can have left the group while the read waited.
        let is_past_seal = self.check_read_slots(node, &request.kind, request.may_pass_seal)?;
        let mut reply = result?;
        if is_past_seal {
            // The child may already take writes.
            reply.staleness = None;
            reply.basis = StalenessBasis::None;
        }

        let share = node.hold_result(&reply.answer)?;
        node.reply_shares.extend(share);
        self.count_traffic(node, now, request, &reply.answer);
        Ok(self.with_receipt(node, now, request, reply))
    }

    /// Sends the responses whose staleness bound depends on this node's clock, with a fresh reading of that clock. The
    /// event loop can stall after it has read the clock, and then handle a request that arrived much later.
    pub(crate) fn release(&mut self, node: &mut NodeContext, now: Mono) {
        for EvaluatedRead { id, evaluated, mut response } in self.evaluated_reads.drain(..) {
            let elapsed = self.options.with_drift(now.since(evaluated));
            let bound = response.receipt.staleness.map(|bound| bound + elapsed);
            response.receipt.staleness = bound;

            // A bounded read fails if the wait has made it too stale.
            let result = match response.receipt.achieved {
                level @ Level::Bounded(limit) if bound.is_some_and(|bound| bound > limit) => {
                    Err(RequestError::CannotServe { level, bound, hint: None })
                }
                _ => Ok(response),
            };
            node.reply(id, result);
        }
    }

    /// Records a read in the statistics of hot slots and siblings.
    fn count_traffic(&self, node: &mut NodeContext, now: Mono, request: &PendingRequest, answer: &Answer) {
        let bytes = |found: &Siblings| found.values.iter().map(|sibling| sibling.value.len()).sum::<usize>();
        match (&request.kind, answer) {
            (RequestKind::Get(keys), Answer::Objects(objects)) => {
                for ((slot, key_bytes), found) in keys.iter().zip(objects) {
                    self.hot_slots.count(now, || (*slot, key_bytes + bytes(found)));
                    let siblings = found.values.len();
                    if siblings > 1 {
                        node.observe(Observation::SiblingsRead { group: self.id, siblings });
                    }
                }
            }
            (RequestKind::Scan { only_slot, .. }, Answer::ObjectRows { rows, .. }) => {
                for (key, found) in rows {
                    self.hot_slots.count_row(now, || (*only_slot, key.len() + bytes(found)));
                }
            }
            _ => {}
        }
    }

    fn with_receipt(&self, node: &NodeContext, now: Mono, request: &PendingRequest, mut reply: Reply) -> Answered {
        reply.replicas.sort_unstable();

        // A leaderless group has no log, and therefore neither epoch nor index.
        let receipt = Receipt {
            mode: Mode::Leaderless,
            asked: request.level,
            achieved: reply.achieved,
            lowered: None,
            group: self.id,
            replica: node.io.node,
            zone: node.zone(),
            role: Role::Peer,
            epoch: Epoch::ZERO,
            index: Index::ZERO,
            acknowledged_by: reply.replicas,
            durable: request.is_write() && self.keyspace.options.fsync == Fsync::Always,
            staleness: reply.staleness,
            basis: reply.basis,
            map_version: node.map_version(),
            rounds: reply.rounds,
            elapsed: now.since(request.arrived),
            quorum: Some(Box::new(reply.quorum)),
            is_whole: false,
            last_transaction: None,
        };
        Answered { answer: reply.answer, receipt }
    }
}

//! Samples the writes of transactions, between the router's coordinator and the groups.
//!
//! A home group that votes last applies its writes at once. All other participants apply theirs with the resolution,
//! which the coordinator sends when it answers its client.
//!
//! The same responses tell whole reads that these writes are applied.

use super::Sampler;
use crate::dispatch::{Dispatch, KnownPositions};
use async_trait::async_trait;
use fulcrum_routing::{GroupCall, GroupClient, ResponseCallback, StreamedGroupClient};
use fulcrum_types::{
    Answer, Answered, Decision, Operation, Participant, RequestError, TransactionAnswer, TransactionOperation, Vote,
};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A client for groups that samples the commits of [`GroupClient::submit`].
pub(crate) struct SampledGroups {
    groups: Arc<StreamedGroupClient>,
    sampler: Arc<Sampler>,
    positions: Arc<KnownPositions>,
}

impl SampledGroups {
    pub(crate) fn new(groups: Arc<StreamedGroupClient>, dispatch: &Dispatch) -> Self {
        Self { groups, sampler: dispatch.sampler.clone(), positions: dispatch.positions.clone() }
    }
}

#[async_trait]
impl GroupClient for SampledGroups {
    async fn ask(&self, to: Participant, operation: Operation, deadline: Duration) -> Result<Answered, RequestError> {
        self.groups.ask(to, operation, deadline).await
    }

    fn submit(self: Arc<Self>, call: GroupCall, callback: ResponseCallback) {
        let groups = self.groups.clone();
        let commits = commits_in(&call.operation);
        if commits == 0 {
            return groups.submit(call, callback);
        }

        let samples = self.sampler.pick_writes(call.to.keyspace, commits);
        let sent = Instant::now();
        let sample = move |result: Result<Answered, RequestError>| {
            let Ok(Answered { answer: Answer::Transaction(answer), receipt }) = &result else {
                return callback(result);
            };
            let earlier = match answer {
                TransactionAnswer::Vote(Vote::Decided(Decision::Committed { .. })) => None,
                TransactionAnswer::Resolved(_) => Some(sent),
                _ => return callback(result),
            };
            self.positions.learn(receipt);
            (0..samples).for_each(|_| self.sampler.add_write(receipt, earlier));
            callback(result);
        };
        groups.submit(call, Box::new(sample));
    }
}

/// The number of transactions whose writes the operation can make visible.
fn commits_in(operation: &Operation) -> usize {
    match operation {
        Operation::Transaction(TransactionOperation::Transact(request)) => usize::from(!request.part.writes.is_empty()),
        Operation::Transaction(TransactionOperation::Prepare(request)) => usize::from(request.decides()),
        Operation::Transaction(TransactionOperation::Resolve(resolutions)) => {
            resolutions.iter().filter(|resolution| resolution.decision.is_commit()).count()
        }
        _ => 0,
    }
}

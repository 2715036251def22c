//! Samples the writes of transactions, between the router's coordinator and the groups.
//!
//! A home group that votes last applies its writes at once. All other participants apply theirs with the resolution,
//! which the coordinator sends when it answers its client.

use super::Sampler;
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
}

impl SampledGroups {
    pub(crate) fn new(groups: Arc<StreamedGroupClient>, sampler: Arc<Sampler>) -> Self {
        Self { groups, sampler }
    }
}

#[async_trait]
impl GroupClient for SampledGroups {
    async fn ask(&self, to: Participant, operation: Operation, deadline: Duration) -> Result<Answered, RequestError> {
        self.groups.ask(to, operation, deadline).await
    }

    fn submit(self: Arc<Self>, call: GroupCall, callback: ResponseCallback) {
        let groups = self.groups.clone();
        let samples = self.sampler.pick_writes(call.to.keyspace, commits_in(&call.operation));
        if samples == 0 {
            return groups.submit(call, callback);
        }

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
            resolutions.iter().filter(|resolution| resolution.verdict.is_commit()).count()
        }
        _ => 0,
    }
}

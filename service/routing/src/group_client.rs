//! Calls to a shard group, independent of which node is its primary.

use async_trait::async_trait;
use fulcrum_api::task;
use fulcrum_types::{Answered, Operation, Participant, RequestError, TraceContext};
use std::sync::Arc;
use std::time::Duration;

/// Callback for a group's response. It is called exactly once.
pub type ResponseCallback = Box<dyn FnOnce(Result<Answered, RequestError>) + Send>;

/// A request to a group.
#[derive(Debug)]
pub struct GroupCall {
    /// The group that receives the request.
    pub to: Participant,
    /// The operation to perform.
    pub operation: Operation,
    /// How long the caller waits for a response.
    pub deadline: Duration,
    /// The caller's span, if the trace is recorded.
    pub trace: Option<TraceContext>,
}

/// A client for shard groups. It knows the cluster map and has streams to the shard-nodes.
///
/// Coordinators call groups through this trait. Participants use it to ask each other for their votes.
#[async_trait]
pub trait GroupClient: Send + Sync {
    /// Calls a group. Follows redirects and retries until the group answers, the error is final, or `deadline` has
    /// passed.
    ///
    /// If a response is lost, the request is repeated only if that is safe. Otherwise the error is
    /// [`RequestError::Unknown`].
    ///
    /// If another group now owns a key of the operation, the error is [`RequestError::WrongGroup`]. An operation
    /// with a [home slot](crate::home_slot) goes to the slot's new owner instead. The receipt names that group.
    async fn ask(&self, to: Participant, operation: Operation, deadline: Duration) -> Result<Answered, RequestError>;

    /// Like [`Self::ask`], but returns at once and reports the result to `callback`. Use it for many concurrent calls.
    ///
    /// `callback` is called exactly once and may run on any task. If no response arrives in time, it is called shortly
    /// after the deadline. Call this method within a Tokio runtime.
    /// The default implementation ignores the trace.
    fn submit(self: Arc<Self>, call: GroupCall, callback: ResponseCallback)
    where
        Self: 'static,
    {
        let GroupCall { to, operation, deadline, .. } = call;
        task::spawn(async move {
            let asked = self.ask(to, operation, deadline);
            let result = tokio::time::timeout(deadline, asked).await;
            callback(result.unwrap_or_else(|_| {
                Err(RequestError::Unknown { reason: format!("group {} did not answer in time", to.group) })
            }));
        });
    }
}

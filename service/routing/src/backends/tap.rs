//! An optional observer of the requests that a process sends to shard-nodes. Only the lab installs one.

use super::{Attempt, Outcome, ResponseHandler};
use crate::{AttemptError, RoutedRequest};
use fulcrum_types::{GroupRequest, NodeId, Operation};
use tokio::time::Instant;

/// Receives the end of an attempt, with its error if it has failed.
pub type AttemptEnded = Box<dyn FnOnce(Option<&AttemptError>) + Send>;

/// Observes attempts. It runs on the task that submits them, and must not block.
pub trait RequestTap: Send + Sync {
    /// Called before an attempt is sent. Returns a callback if the tap needs the end of the attempt.
    fn attempt(&self, to: NodeId, request: GroupRequest<&Operation>) -> Option<AttemptEnded>;
}

/// Reports the end of an attempt to the tap, and then to the original handler.
struct TappedHandler {
    handler: Box<dyn ResponseHandler>,
    ended: AttemptEnded,
}

/// Shows the attempt of `handler` to `tap`. Returns the handler to submit.
pub(super) fn observe(
    tap: &dyn RequestTap,
    to: NodeId,
    handler: Box<dyn ResponseHandler>,
    attempt: &Attempt,
) -> Box<dyn ResponseHandler> {
    let ended = tap.attempt(to, attempt.message(handler.request()));
    match ended {
        Some(ended) => Box::new(TappedHandler { handler, ended }),
        None => handler,
    }
}

impl ResponseHandler for TappedHandler {
    fn request(&self) -> &RoutedRequest {
        self.handler.request()
    }

    fn answered(self: Box<Self>, outcome: Outcome, now: Instant) {
        let Self { handler, ended } = *self;
        ended(outcome.as_ref().err());
        handler.answered(outcome, now);
    }
}

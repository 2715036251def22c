//! Collects the responses of a pipeline until its task sends them.
//!
//! Shard-nodes encode the responses to gets and writes for the client, so the outbox only copies their bytes.

use super::coalesce::Recipient;
use crate::replies::unexpected_reply;
use bytes::Bytes;
use fulcrum_api::wire::batch::{BatchBuilder, PassthroughKind, PipelineResponse};
use fulcrum_api::wire::shard::Reply;
use fulcrum_api::wire::v1::pipeline_answer::Answer;
use fulcrum_api::wire::{status, v1};
use fulcrum_types::{ErrorAction, RequestError};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Responses that wait to be sent to the client.
pub(super) struct Outbox {
    answers: Mutex<Answers>,
    filled: Notify,
}

struct Answers {
    batch: BatchBuilder<v1::PipelineAnswer>,
    count: usize,
}

impl Outbox {
    pub(super) fn new() -> Self {
        let answers = Answers { batch: fulcrum_server::pools::response_batches(), count: 0 };
        Self { answers: Mutex::new(answers), filled: Notify::new() }
    }

    /// Waits until a response has arrived.
    pub(super) async fn filled(&self) {
        self.filled.notified().await;
    }

    /// Takes all queued responses. Returns them split into messages, together with the number of responses.
    pub(super) fn take(&self) -> (Vec<PipelineResponse>, usize) {
        let mut answers = self.answers.lock();
        let mut messages = Vec::with_capacity(1);
        while !answers.batch.is_empty() {
            messages.push(answers.batch.take());
        }
        (messages, std::mem::take(&mut answers.count))
    }

    /// Adds a response that the router has assembled itself.
    pub(super) fn answer(&self, id: u64, answer: Answer) {
        self.fill(1, |batch| batch.push(&v1::PipelineAnswer { id, answer: Some(answer) }));
    }

    /// Adds the error of one operation.
    pub(super) fn reject(&self, id: u64, error: &RequestError) {
        self.fill(1, |batch| batch.push(&error_answer(id, error)));
    }

    /// Adds the result of one get or write.
    pub(super) fn deliver(&self, id: u64, kind: PassthroughKind, result: Result<Reply, RequestError>) {
        match result {
            Ok(Reply::Passthrough { message, .. }) => self.fill(1, |batch| batch.push_encoded(id, kind, &message)),
            Ok(other) => self.reject(id, &unexpected_reply(&other)),
            Err(error) => self.reject(id, &error),
        }
    }

    /// Adds the result of a coalesced request. Returns the positions of the operations that the caller must resend, in
    /// order.
    pub(super) fn deliver_coalesced(
        &self,
        recipients: &[Recipient],
        kind: PassthroughKind,
        result: Result<Reply, RequestError>,
    ) -> Vec<usize> {
        let error = match result {
            Ok(Reply::PassthroughMany { messages, errors, .. }) if messages.len() == recipients.len() => {
                return self.deliver_each(recipients, kind, &messages, &errors);
            }
            Ok(other) => unexpected_reply(&other),
            Err(error) => error,
        };

        self.fill(recipients.len(), |batch| {
            for recipient in recipients {
                batch.push(&error_answer(recipient.id, &error));
            }
        });
        Vec::new()
    }

    /// Like [`Self::deliver_coalesced`], for one result per operation. `errors` is ordered by position.
    fn deliver_each(
        &self,
        recipients: &[Recipient],
        kind: PassthroughKind,
        messages: &[Bytes],
        errors: &[(usize, RequestError)],
    ) -> Vec<usize> {
        let to_resend: Vec<usize> =
            errors.iter().filter(|(_, error)| may_resend(error)).map(|(position, _)| *position).collect();

        let mut errors = errors.iter().peekable();
        self.fill(recipients.len() - to_resend.len(), |batch| {
            for (position, recipient) in recipients.iter().enumerate() {
                match errors.next_if(|(failed, _)| *failed == position) {
                    None => batch.push_encoded(recipient.id, kind, &messages[position]),
                    Some((_, error)) if may_resend(error) => {}
                    Some((_, error)) => batch.push(&error_answer(recipient.id, error)),
                }
            }
        });
        to_resend
    }

    /// Calls `encode`, which adds `count` responses to the batch. Wakes the pipeline's task if the batch was empty.
    fn fill(&self, count: usize, encode: impl FnOnce(&mut BatchBuilder<v1::PipelineAnswer>)) {
        let mut answers = self.answers.lock();
        encode(&mut answers.batch);
        let was_empty = answers.count == 0;
        answers.count += count;
        drop(answers);
        if was_empty {
            self.filled.notify_one();
        }
    }
}

/// An operation that may have been applied is not resent, because it could be a leaderless increment.
fn may_resend(error: &RequestError) -> bool {
    error.action() != ErrorAction::CheckOutcome
}

fn error_answer(id: u64, error: &RequestError) -> v1::PipelineAnswer {
    v1::PipelineAnswer { id, answer: Some(Answer::Error(Box::new(status::error_to_wire(error)))) }
}

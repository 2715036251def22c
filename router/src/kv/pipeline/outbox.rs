//! Collects the responses of a pipeline until its task sends them.

use super::coalesce::{PipelinedCall, Recipient};
use fulcrum_api::wire::batch::{BatchBuilder, PipelineResponse};
use fulcrum_api::wire::kv::{KeyValues, mismatch};
use fulcrum_api::wire::shard::Reply;
use fulcrum_api::wire::v1::pipeline_answer::Answer;
use fulcrum_api::wire::{status, v1};
use fulcrum_types::{Answer as GroupAnswer, Answered, ErrorAction, RequestError, WriteOutcome};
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
    pub(super) fn deliver(&self, call: PipelinedCall, result: Result<Reply, RequestError>) {
        let to_resend = self.deliver_coalesced(&[Recipient { call, session: None }], result);
        debug_assert!(to_resend.is_empty(), "the error of a single write fails its request");
    }

    /// Adds the result of a coalesced request. Returns the positions of the operations that the caller must resend, in
    /// order.
    pub(super) fn deliver_coalesced(
        &self,
        recipients: &[Recipient],
        result: Result<Reply, RequestError>,
    ) -> Vec<usize> {
        result.and_then(|reply| self.deliver_each(recipients, *reply)).unwrap_or_else(|error| {
            recipients.iter().for_each(|recipient| self.reject(recipient.call.id, &error));
            Vec::new()
        })
    }

    /// Like [`Self::deliver_coalesced`]. Adds nothing unless the response has one result per operation.
    fn deliver_each(&self, recipients: &[Recipient], reply: Answered) -> Result<Vec<usize>, RequestError> {
        let receipt = v1::Receipt::from(reply.receipt);
        let count = recipients.len();
        match reply.answer {
            GroupAnswer::Values(found) if found.len() == count => self.deliver_gets(recipients, found, &receipt),
            GroupAnswer::Objects(found) if found.len() == count => self.deliver_gets(recipients, found, &receipt),
            GroupAnswer::Written(results) if results.len() == count => {
                return Ok(self.deliver_writes(recipients, results, &receipt));
            }
            _ => return Err(mismatch()),
        }
        Ok(Vec::new())
    }

    fn deliver_gets(&self, recipients: &[Recipient], found: Vec<impl Into<KeyValues>>, receipt: &v1::Receipt) {
        self.fill(recipients.len(), |batch| {
            for (recipient, values) in recipients.iter().zip(found) {
                let response = values.into().into_response(Some(receipt.clone()));
                batch.push(&v1::PipelineAnswer { id: recipient.call.id, answer: Some(Answer::Get(response)) });
            }
        });
    }

    /// Returns the positions of the writes to resend.
    fn deliver_writes(
        &self,
        recipients: &[Recipient],
        results: Vec<Result<Vec<WriteOutcome>, RequestError>>,
        receipt: &v1::Receipt,
    ) -> Vec<usize> {
        let to_resend: Vec<usize> =
            (0..results.len()).filter(|position| results[*position].as_ref().is_err_and(may_resend)).collect();

        self.fill(recipients.len() - to_resend.len(), |batch| {
            for (recipient, result) in recipients.iter().zip(results) {
                match result.map(|mut outcomes| outcomes.pop()) {
                    Ok(Some(outcome)) => batch.push(&write_answer(recipient.call.id, outcome, receipt)),
                    Ok(None) => batch.push(&error_answer(recipient.call.id, &mismatch())),
                    Err(error) if may_resend(&error) => {}
                    Err(error) => batch.push(&error_answer(recipient.call.id, &error)),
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
pub(super) fn may_resend(error: &RequestError) -> bool {
    error.action() != ErrorAction::CheckOutcome
}

fn write_answer(id: u64, outcome: WriteOutcome, receipt: &v1::Receipt) -> v1::PipelineAnswer {
    let response = v1::WriteResponse { outcome: Some(outcome.into()), receipt: Some(receipt.clone()) };
    v1::PipelineAnswer { id, answer: Some(Answer::Write(response)) }
}

fn error_answer(id: u64, error: &RequestError) -> v1::PipelineAnswer {
    v1::PipelineAnswer { id, answer: Some(Answer::Error(Box::new(status::error_to_wire(error)))) }
}

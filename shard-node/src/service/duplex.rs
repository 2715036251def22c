//! A bidirectional stream without its own task. Each poll accepts new requests and sends finished responses.
//!
//! The event loop encodes responses into the stream's [`Outbox`]. One poll sends all of them as one batch. The stream
//! accepts requests only while the client reads responses. A client that stops reading therefore uses no more memory
//! than its outstanding responses need.

use fulcrum_api::wire::Malformed;
use fulcrum_api::wire::batch::{Batch, BatchBuilder};
use fulcrum_server::listener::Batches;
use fulcrum_types::RequestError;
use futures::{Stream, StreamExt};
use parking_lot::Mutex;
use prost::Message;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use tonic::Status;

/// Maximum number of messages that one poll accepts, so that one stream cannot delay the others.
const MESSAGES_PER_POLL: usize = 16;
/// The stream accepts no requests while so many bytes of responses wait to be sent.
const UNSENT_BYTES_MAX: usize = 32 * 1024 * 1024;

struct ResponseQueue<Out> {
    /// The encoded responses that the next poll sends.
    ready: BatchBuilder<Out>,
    /// Number of accepted requests without a response.
    outstanding: usize,
    waker: Option<Waker>,
}

/// Responses that wait to be sent to one client.
pub(crate) struct Outbox<Out> {
    state: Mutex<ResponseQueue<Out>>,
}

/// A response on a stream.
pub(crate) trait StreamResponse: Message {
    /// The id of its request.
    fn id(&self) -> u64;

    /// Creates the response to a request that has failed.
    fn failure(id: u64, error: RequestError) -> Self;
}

impl<Out: StreamResponse> Outbox<Out> {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self {
            state: Mutex::new(ResponseQueue {
                ready: fulcrum_server::pools::response_batches(),
                outstanding: 0,
                waker: None,
            }),
        })
    }

    /// Counts a new request, which must get exactly one response. Returns how many others are outstanding.
    pub(super) fn begin_request(&self) -> usize {
        let mut state = self.state.lock();
        state.outstanding += 1;
        state.outstanding - 1
    }

    /// Queues a finished response and decrements the outstanding count. A response that exceeds a message becomes an
    /// error, because it would break the stream.
    pub(super) fn deliver(&self, answer: &Out) {
        let mut state = self.state.lock();
        state.outstanding = state.outstanding.saturating_sub(1);
        state.ready.push(answer);
        if let Some(oversized) = state.ready.remove_oversized() {
            let reason = format!("cannot send the response: {}", oversized.0);
            state.ready.push(&Out::failure(answer.id(), RequestError::Unknown { reason }));
        }

        let waker = state.waker.take();
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Size of the responses that wait to be sent.
    pub(super) fn unsent_bytes(&self) -> usize {
        self.state.lock().ready.queued_bytes()
    }

    /// Takes all finished responses. If none is ready, waits, or returns `None` if no more will come.
    fn poll_take(&self, context: &mut Context<'_>, has_input_ended: bool) -> Poll<Option<Batch<Out>>> {
        let mut state = self.state.lock();
        if !state.ready.is_empty() {
            return Poll::Ready(Some(state.ready.take()));
        }
        if has_input_ended && state.outstanding == 0 {
            return Poll::Ready(None);
        }
        state.waker = Some(context.waker().clone());
        Poll::Pending
    }
}

/// Submits the requests of a batch. Their responses go to the outbox. Returns an error if a request is malformed.
pub(super) type SubmitBatch<In, Out> = Box<dyn FnMut(Batch<In>, &Arc<Outbox<Out>>) -> Result<(), Malformed> + Send>;

/// Accepts batches of requests and sends batches of responses.
pub(crate) struct Duplex<In, Out> {
    input: Batches<In>,
    outbox: Arc<Outbox<Out>>,
    submit: SubmitBatch<In, Out>,
    /// Whether the stream accepts no more requests.
    has_input_ended: bool,
}

impl<In: Message + Default, Out: StreamResponse> Duplex<In, Out> {
    pub(super) fn new(input: Batches<In>, submit: SubmitBatch<In, Out>) -> Self {
        Self { input, outbox: Outbox::new(), submit, has_input_ended: false }
    }

    /// Submits the batches that have arrived, up to [`MESSAGES_PER_POLL`].
    fn accept_messages(&mut self, context: &mut Context<'_>) {
        for _ in 0..MESSAGES_PER_POLL {
            if self.has_input_ended || self.outbox.unsent_bytes() >= UNSENT_BYTES_MAX {
                return;
            }

            match self.input.poll_next_unpin(context) {
                // After a malformed request, accept nothing more from this client.
                Poll::Ready(Some(Ok((batch, account)))) => {
                    // Submit the requests under the memory account that came with their batch.
                    let result = account.enter(|| (self.submit)(batch, &self.outbox));
                    self.has_input_ended = result.is_err();
                }
                // The input has failed or ended. Earlier requests still get their responses, if the client can be
                // reached.
                Poll::Ready(Some(Err(_)) | None) => self.has_input_ended = true,
                Poll::Pending => return,
            }
        }

        // More messages may be waiting. Poll again after the other tasks had a chance to run.
        context.waker().wake_by_ref();
    }
}

impl<In, Out> Unpin for Duplex<In, Out> {}

impl<In: Message + Default, Out: StreamResponse> Stream for Duplex<In, Out> {
    type Item = Result<Batch<Out>, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.accept_messages(context);
        self.outbox.poll_take(context, self.has_input_ended).map(|answers| answers.map(Ok))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_api::task;
    use fulcrum_api::wire::batch::PipelineResponse;
    use fulcrum_api::wire::v1;
    use std::future::poll_fn;

    impl StreamResponse for v1::PipelineAnswer {
        fn id(&self) -> u64 {
            self.id
        }

        fn failure(id: u64, error: RequestError) -> Self {
            let error = fulcrum_api::wire::status::error_to_wire(&error);
            Self { id, answer: Some(v1::pipeline_answer::Answer::Error(Box::new(error))) }
        }
    }

    fn answer(id: u64) -> v1::PipelineAnswer {
        v1::PipelineAnswer { id, answer: None }
    }

    fn ids(batch: Option<PipelineResponse>) -> Option<Vec<u64>> {
        batch.map(|batch| batch.items().map(|answer| answer.unwrap().id).collect())
    }

    #[tokio::test]
    async fn responses_that_are_ready_together_share_a_batch() {
        let outbox = Outbox::new();
        for _ in 0..3 {
            outbox.begin_request();
        }
        let waiting = task::spawn({
            let outbox = outbox.clone();
            async move { poll_fn(|context| outbox.poll_take(context, true)).await }
        });
        tokio::task::yield_now().await;
        outbox.deliver(&answer(1));
        outbox.deliver(&answer(2));
        assert_eq!(ids(waiting.await.unwrap()), Some(vec![1, 2]));
        assert_eq!(outbox.state.lock().outstanding, 1);
        outbox.deliver(&answer(3));
        assert_eq!(ids(poll_fn(|context| outbox.poll_take(context, true)).await), Some(vec![3]));
        assert_eq!(ids(poll_fn(|context| outbox.poll_take(context, true)).await), None);
    }

    #[tokio::test]
    async fn a_response_that_exceeds_a_message_becomes_an_error() {
        let outbox = Outbox::new();
        let context = vec![0; fulcrum_cluster::limits::MAX_MESSAGE_BYTES].into();
        let oversized = v1::pipeline_answer::Answer::Get(v1::GetResponse { context, ..Default::default() });
        outbox.deliver(&answer(1));
        outbox.deliver(&v1::PipelineAnswer { id: 2, answer: Some(oversized) });
        assert!(outbox.unsent_bytes() < 1000);
        for (id, is_error) in [(1, false), (2, true)] {
            let batch = poll_fn(|context| outbox.poll_take(context, true)).await.unwrap();
            let answers: Vec<v1::PipelineAnswer> = batch.items().map(Result::unwrap).collect();
            assert_eq!((answers.len(), answers[0].id), (1, id));
            let is_reported = format!("{:?}", answers[0].answer).contains("cannot send the response");
            assert_eq!(is_reported, is_error, "{answers:?}");
        }
    }
}

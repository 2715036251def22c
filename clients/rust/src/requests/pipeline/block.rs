//! Stores consecutive requests of a pipeline in one block, first as encoded operations and then as results.
//!
//! Thousands of requests are unanswered at a time. Separate allocations would scatter them over the heap, and the
//! resulting cache misses take longer than all other work of the client.
//!
//! Each request has a slot with two handles: a [`RequestSlot`] for the sender, and the caller's [`PendingResponse`].

use super::answers::{KeyAnswer, KeyResult, SentRequest};
use crate::connection::routers::ChosenRouter;
use crate::values::error::Error;
use fulcrum_api::trace::Span;
use fulcrum_api::wire::trace;
use fulcrum_api::wire::v1::{self, pipeline_op::Op};
use parking_lot::Mutex;
use prost::Message;
use std::ops::Range;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use tokio::sync::OwnedSemaphorePermit;

/// Maximum number of requests in a block.
const SLOTS: usize = 32;
/// Maximum size of the operations in a block, unless it has only one. A single unanswered request keeps them all in
/// memory, so they must fit into its room, even in a buffer that has just doubled.
const OPS_BYTES: usize = super::BYTES_PER_CALL / 2;

/// A request, from its submission to its final result.
pub(super) struct Unanswered {
    pub(super) sent: SentRequest,
    /// The position in the [`SendOrder`](super::SendOrder).
    pub(super) position: u64,
    /// The router of the current attempt.
    pub(super) router: ChosenRouter,
    /// A retry takes the span with it.
    pub(super) span: Span,
    /// Keeps the pipeline at its router. `None` after a rejection.
    pub(super) order_token: Option<Arc<()>>,
    pub(super) _permit: OwnedSemaphorePermit,
}

enum State {
    /// The request, and the place of its operation in [`Block::ops`].
    Unanswered(Unanswered, Range<usize>),
    Answered(Result<KeyResult, Box<Error>>),
    Empty,
}

struct Slot {
    state: State,
    /// The key begins in [`Block::keys`] where that of the previous slot ends.
    key_end: usize,
    waker: Option<Waker>,
    has_caller: bool,
}

#[derive(Default)]
struct Block {
    slots: Vec<Slot>,
    /// The operations, without the ids and deadlines of their attempts. Freed as soon as all are answered.
    ops: Vec<u8>,
    keys: Vec<u8>,
    unanswered: usize,
}

impl Block {
    /// Adds a request whose operation has `op_bytes`, and returns the index of its slot.
    fn push(&mut self, key: &[u8], op: &Op, op_bytes: usize, request: Unanswered) -> usize {
        if self.ops.is_empty() {
            // Expect further requests of this size.
            let expected = (OPS_BYTES / op_bytes).clamp(1, SLOTS - self.slots.len());
            self.slots.reserve(expected);
            self.ops.reserve(expected * op_bytes);
            self.keys.reserve(expected * key.len());
        }

        let start = self.ops.len();
        op.encode(&mut self.ops);
        if let Some(context) = request.span.context() {
            let field = v1::PipelineOp { trace: trace::to_wire(Some(context)), ..Default::default() };
            self.ops.reserve_exact(field.encoded_len());
            field.encode_raw(&mut self.ops);
        }
        self.keys.extend_from_slice(key);

        let state = State::Unanswered(request, start..self.ops.len());
        self.slots.push(Slot { state, key_end: self.keys.len(), waker: None, has_caller: true });
        self.unanswered += 1;
        self.slots.len() - 1
    }

    fn key(&self, index: usize) -> &[u8] {
        let start = self.slots[..index].last().map_or(0, |previous| previous.key_end);
        &self.keys[start..self.slots[index].key_end]
    }
}

/// The block that takes the next request. An idle pipeline has none.
#[derive(Default)]
pub(super) struct OpenBlock {
    block: Weak<Mutex<Block>>,
    slots: usize,
    ops_bytes: usize,
}

impl OpenBlock {
    /// Encodes a request, once for all its attempts.
    pub(super) fn push<T>(
        &mut self,
        key: &[u8],
        op: &Op,
        request: Unanswered,
        build: BuildResult<T>,
    ) -> (RequestSlot, PendingResponse<T>) {
        let op_bytes = op.encoded_len();
        if self.slots == SLOTS || self.ops_bytes + op_bytes > OPS_BYTES {
            self.block = Weak::new();
        }
        let block = self.block.upgrade().unwrap_or_else(|| {
            let block = Arc::default();
            *self = Self { block: Arc::downgrade(&block), slots: 0, ops_bytes: 0 };
            block
        });
        self.slots += 1;
        self.ops_bytes += op_bytes;

        let index = block.lock().push(key, op, op_bytes, request);
        (RequestSlot { block: Some(block.clone()), index }, PendingResponse { block: Some(block), index, build })
    }
}

/// The slot of an unanswered request. Dropping it fails the request.
pub(super) struct RequestSlot {
    /// `None` once the request is answered.
    block: Option<Arc<Mutex<Block>>>,
    index: usize,
}

impl RequestSlot {
    /// Passes the request and its encoded operation to `visit`, while the block is locked.
    pub(super) fn with<R>(&self, visit: impl FnOnce(&mut Unanswered, &[u8]) -> R) -> R {
        let block = &mut *self.block.as_ref().expect("an answer consumes the handle").lock();
        let State::Unanswered(request, op) = &mut block.slots[self.index].state else {
            unreachable!("only this handle answers the request");
        };
        visit(request, &block.ops[op.clone()])
    }

    /// Records the answer in the session, even if the caller has gone. Then wakes the caller.
    pub(super) fn answer(mut self, answer: Result<KeyAnswer, Error>) {
        self.finish(|sent, key, op| sent.finish(key, op, answer));
    }

    fn finish(&mut self, result_of: impl FnOnce(SentRequest, &[u8], &[u8]) -> Result<KeyResult, Box<Error>>) {
        let Some(shared) = self.block.take() else { return };
        let mut block = shared.lock();
        let State::Unanswered(request, op) = std::mem::replace(&mut block.slots[self.index].state, State::Empty) else {
            unreachable!("only this handle answers the request");
        };

        let result = result_of(request.sent, block.key(self.index), &block.ops[op]);
        block.unanswered -= 1;
        if block.unanswered == 0 {
            block.ops = Vec::new();
        }
        let slot = &mut block.slots[self.index];
        if slot.has_caller {
            slot.state = State::Answered(result);
        }

        let waker = slot.waker.take();
        drop(block);
        request.span.end(None);
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

impl Drop for RequestSlot {
    fn drop(&mut self) {
        self.finish(|sent, _, _| Err(Box::new(sent.runtime_stopped())));
    }
}

/// Builds the caller's result from a key.
pub(crate) type BuildResult<T> = fn(KeyResult, &[u8]) -> Result<T, Error>;

/// The response to a pipelined request. Await it. If it is dropped, the request is still executed.
#[must_use = "await it to get the response"]
pub struct PendingResponse<T> {
    /// `None` once the caller has the result.
    block: Option<Arc<Mutex<Block>>>,
    index: usize,
    build: BuildResult<T>,
}

impl<T> Future for PendingResponse<T> {
    type Output = Result<T, Error>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let shared = self.block.take().expect("a future must not be polled after its result");
        let mut block = shared.lock();
        let slot = &mut block.slots[self.index];
        if matches!(slot.state, State::Unanswered(..)) {
            let _previous = slot.waker.replace(context.waker().clone());
            drop(block);
            self.block = Some(shared);
            return Poll::Pending;
        }

        Poll::Ready(match std::mem::replace(&mut slot.state, State::Empty) {
            State::Answered(Ok(result)) => (self.build)(result, block.key(self.index)),
            State::Answered(Err(error)) => Err(*error),
            State::Unanswered(..) | State::Empty => unreachable!("only this handle takes the result"),
        })
    }
}

/// Frees the result, because other requests can keep the block for long. An error may hold back the low-water mark.
impl<T> Drop for PendingResponse<T> {
    fn drop(&mut self) {
        let Some(block) = &self.block else { return };
        let slot = &mut block.lock().slots[self.index];
        slot.has_caller = false;
        if matches!(slot.state, State::Answered(_)) {
            slot.state = State::Empty;
        }
    }
}

//! Passes the messages of long-lived streams around the buffers of tonic.
//!
//! tonic's buffers grow to the largest message of a stream and never shrink. An idle pipeline could keep 32 MiB that no
//! budget can free. tonic therefore sees an empty placeholder for each message, and the message takes a detour between
//! the [`MemoryLayer`](super::MemoryLayer) and the service. Errors and the end of a stream still pass through tonic and
//! the authentication check.
//!
//! ```text
//! request:   layer --divert_request--> DivertedMessages --requests-------> service
//! response:  service --responses-----> DivertedMessages --take_response--> layer
//! ```
//!
//! A placeholder has no id, so the detour relies on the order in which tonic works:
//!
//! - tonic returns a request before it reads the next frame, and the layer passes one request per frame. Otherwise a
//!   diverted request would overwrite the previous one.
//! - tonic returns the placeholders of responses in the poll in which it takes them, and the trailers in a later poll.
//!   The layer drops that whole frame, and sends all diverted responses before it polls again.
//!
//! A service must therefore pass all responses of a call through [`StreamMessages::responses`], or none. A message that
//! it adds afterwards can share a frame with placeholders, and is then lost.

use crate::pools::{Account, Pool};
use bytes::{BufMut, Bytes};
use fulcrum_api::wire::batch::Batch;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use parking_lot::{Mutex, MutexGuard};
use prost::Message;
use std::collections::VecDeque;
use std::sync::Arc;
use tonic::{Request, Status, Streaming};

/// Length of the prefix of a gRPC message: a flag for compression, and the length.
pub(super) const PREFIX_BYTES: usize = 5;

/// The messages of a pipeline. Each has an account that keeps the message charged.
pub type Batches<M> = BoxStream<'static, Result<(Batch<M>, Account), Status>>;

/// The detour of one call. For a call that has not passed the layer, all messages go through tonic.
#[derive(Clone, Debug, Default)]
pub struct StreamMessages {
    pub(super) account: Account,
    /// `None` if all messages go through tonic.
    diverted: Option<Arc<Mutex<DivertedMessages>>>,
}

#[derive(Debug, Default)]
struct DivertedMessages {
    /// The request whose placeholder tonic is decoding.
    request: Option<(Bytes, Account)>,
    /// Encoded responses with their prefixes.
    responses: VecDeque<Bytes>,
}

impl StreamMessages {
    /// Creates the state of a call. Only calls with a stream need `diverts_messages`.
    pub(super) fn new(account: Account, diverts_messages: bool) -> Self {
        let diverted = diverts_messages.then(Arc::default);
        Self { account, diverted }
    }

    /// Returns the detour of a call.
    #[must_use]
    pub fn of<T>(request: &Request<T>) -> Self {
        request.extensions().get().cloned().unwrap_or_default()
    }

    fn diverted(&self) -> Option<MutexGuard<'_, DivertedMessages>> {
        Some(self.diverted.as_ref()?.lock())
    }

    /// Stores a message for the service. Returns its placeholder.
    pub(super) fn divert_request(&self, message: Bytes, account: Account) -> Bytes {
        if let Some(mut diverted) = self.diverted() {
            diverted.request = Some((message, account));
        }
        Bytes::from_static(&[0; PREFIX_BYTES])
    }

    /// Removes the oldest diverted response.
    pub(super) fn take_response(&self) -> Option<Bytes> {
        self.diverted()?.responses.pop_front()
    }

    /// Returns the messages of a pipeline. A service must read its pipelines through this method.
    pub fn requests<M: 'static>(&self, placeholders: Streaming<Batch<M>>) -> Batches<M> {
        let this = self.clone();
        let replace = move |batch: Result<Batch<M>, Status>| {
            let diverted = this.diverted().and_then(|mut diverted| diverted.request.take());
            batch.map(|batch| match diverted {
                Some((message, account)) => (Batch::of(message), account),
                None => (batch, Account::default()),
            })
        };
        placeholders.map(replace).boxed()
    }

    /// Returns the stream that the service passes to tonic instead of `responses`.
    pub fn responses<M: Message + Default + 'static>(
        self,
        responses: impl Stream<Item = Result<M, Status>> + Send + 'static,
    ) -> BoxStream<'static, Result<M, Status>> {
        let divert = move |message: M| {
            let Some(mut diverted) = self.diverted() else {
                return message;
            };

            // Frame the message as gRPC does: 0 for no compression, the length, the bytes.
            let length = message.encoded_len();
            let charge = self.account.take(Pool::Responses, PREFIX_BYTES + length);
            let mut framed = Vec::with_capacity(PREFIX_BYTES + length);
            framed.put_u8(0);
            framed.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
            message.encode_raw(&mut framed);
            diverted.responses.push_back(charge.attach(framed.into()));
            M::default()
        };
        responses.map(move |response| response.map(&divert)).boxed()
    }
}

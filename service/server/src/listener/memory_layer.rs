//! Charges the memory of every call to an [`Account`].
//!
//! The layer reads a request message only when the pool has room for it. Meanwhile, the stream's HTTP/2 window holds
//! the client back. Before the service decodes the message, the layer estimates the result and reserves that too. It
//! charges each response until the socket has taken it.
//!
//! Calls of the internal services pass unchanged. Their senders have budgets, and they are authenticated before their
//! body is read.
//!
//! | Call | Messages | A request stays charged |
//! | --- | --- | --- |
//! | unary | one request, one response | as long as the call's account exists |
//! | long-lived, such as a watch | one request, many responses | equally long, but in [`Pool::Calls`] |
//! | pipeline | many requests and responses | as long as the message's own account exists |
//! | health, reflection | any number of small ones | only while it arrives |
//!
//! The streamed messages of pipelines and long-lived calls are **diverted**: they bypass tonic's buffers, which never
//! shrink. tonic sees an empty placeholder for each of them. See [`StreamMessages`].

use super::stream_messages::{PREFIX_BYTES, StreamMessages};
use crate::pools::{Account, Awaits, Charge, Pool};
use crate::tls::ConnectionInfo;
use bytes::{Buf, Bytes, BytesMut};
use fulcrum_api::wire::decoded_size::Method;
use fulcrum_api::wire::status::error_to_status;
use fulcrum_api::wire::timeout;
use fulcrum_cluster::limits::MAX_MESSAGE_BYTES;
use fulcrum_types::RequestError;
use futures::future::BoxFuture;
use futures::{FutureExt, stream};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Body as HttpBody, Frame};
use std::convert::Infallible;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;

/// Memory of an open call without its headers and messages.
const CALL_BYTES: usize = 8 * 1024;
/// The same for a watch, whose codec has a small buffer.
const WATCH_CALL_BYTES: usize = 3 * 1024;
/// The layer reserves memory for a message after this much of it has arrived. A bare length therefore holds nothing.
const UNRESERVED_BYTES: usize = 4 * 1024;
/// A client must send each part of a message in time. A part is an eighth of the message, but at least this large.
const PART_BYTES_MIN: usize = 128 * 1024;
/// Maximum size of a message to the services that need no token: health and reflection.
const UNAUTHENTICATED_MESSAGE_BYTES: usize = 4 * 1024;

/// A layer around the services of a port that limits the memory of their calls.
#[derive(Clone, Debug)]
pub struct MemoryLayer<S> {
    inner: S,
    window_bytes: usize,
}

impl<S> MemoryLayer<S> {
    /// Wraps `inner`. `window_bytes` is the server's HTTP/2 window of one stream.
    pub fn new(inner: S, window_bytes: u32) -> Self {
        let window_bytes = window_bytes as usize;
        Self { inner, window_bytes }
    }
}

impl<S> Service<http::Request<Body>> for MemoryLayer<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<http::Response<Body>, Infallible>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let info = request.extensions().get::<ConnectionInfo>();
        let account = match info.and_then(|info| info.client.as_ref()) {
            Some(client) if !request.uri().path().starts_with("/fulcrum.internal.") => Account::open(client),
            _ => return self.inner.call(request).boxed(),
        };

        // An open call takes memory before it has any message.
        let (mut head, body) = request.into_parts();
        let call = match admit_call(&account, &head) {
            Ok(charge) => Arc::new(charge),
            Err(error) => return std::future::ready(Ok(error_to_status(&error).into_http())).boxed(),
        };

        // The service takes diverted messages from the request's extensions.
        let method = Method::at(head.uri.path());
        let diverts_messages = method.is_some_and(|method| method.is_pipeline || method.is_long_lived);
        let messages = StreamMessages::new(account.clone(), diverts_messages);
        if diverts_messages {
            head.extensions.insert(messages.clone());
        }

        // The service reads the request through the reader, which reserves memory for each message.
        let time = timeout::in_headers(&head.headers).map(timeout::in_time);
        let reader = RequestReader {
            body,
            buffered: Bytes::new(),
            method,
            messages: messages.clone(),
            deadline: Instant::now() + time.unwrap_or(timeout::LONGEST_DEADLINE).min(timeout::LONGEST_DEADLINE),
            window_bytes: self.window_bytes,
            unread_window: None,
            has_started: false,
        };
        let request = http::Request::from_parts(head, reader.into_body());

        // The service runs in the scope of the account, and the response body charges its frames to it.
        let response = account.scope(self.inner.call(request));
        let charge =
            |response: http::Response<Body>| response.map(|body| Body::new(ChargedBody { body, messages, call }));
        response.map(|response| response.map(charge)).boxed()
    }
}

/// Charges the fixed memory of a call and its headers. Fails if the pool has no room for this connection.
fn admit_call(account: &Account, head: &http::request::Parts) -> Result<Charge, RequestError> {
    let header_bytes: usize = head.headers.iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
    let call_bytes = CALL_BYTES + header_bytes;
    match head.uri.path() {
        "/fulcrum.v1.Kv/Watch" => account.admit_watch(WATCH_CALL_BYTES + header_bytes),
        // A mirror nearly always has a call open.
        "/fulcrum.v1.Kv/Mirror" => account.admit_watch(call_bytes),
        // A free lock needs no wait, so a full pool of watches must not reject the call yet.
        "/fulcrum.v1.Kv/AwaitLock" => account.admit_watch(call_bytes).or_else(|_| account.admit(call_bytes)),
        _ => account.admit(call_bytes),
    }
}

/// What a reservation for a request message is for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The encoded bytes, which the client is still sending.
    Receiving,
    /// The decoded form of a message that has arrived.
    Decoding,
}

/// Reads the messages of a request, and reserves memory for each.
struct RequestReader {
    body: Body,
    /// The unused part of the last frame.
    buffered: Bytes,
    /// `None` for health and reflection.
    method: Option<Method>,
    messages: StreamMessages,
    /// When a call with one request stops waiting for memory.
    deadline: Instant,
    window_bytes: usize,
    /// The charge for what the client can send while the service does not ask for the next message.
    unread_window: Option<Charge>,
    /// Whether the service has asked for a message before.
    has_started: bool,
}

fn invalid(reason: String) -> Status {
    error_to_status(&RequestError::Invalid { reason })
}

/// Length of the message at the start of `bytes`, with its prefix. Without a whole prefix, the message counts as empty.
fn framed_length(bytes: &[u8]) -> usize {
    // The prefix is a flag for compression, followed by the length as a big-endian `u32`.
    PREFIX_BYTES + bytes.get(1..PREFIX_BYTES).map_or(0, |mut length| length.get_u32() as usize)
}

impl RequestReader {
    /// Returns a request body with one frame for each message.
    fn into_body(self) -> Body {
        let frames = stream::try_unfold(self, |mut reader| async move {
            let message = reader.next().await?;
            Ok::<_, Status>(message.map(|message| (Frame::data(message), reader)))
        });
        Body::new(StreamBody::new(frames))
    }

    /// Whether the client may send more than one message.
    fn has_request_stream(&self) -> bool {
        self.method.is_none_or(|method| method.is_pipeline)
    }

    /// Returns the next message with its prefix.
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        // The service reads again, so release the charge for the window.
        self.unread_window = None;
        let is_complete = self.has_started && !self.has_request_stream();
        self.has_started = true;
        if is_complete {
            return Ok(None);
        }
        let has_more = self.wait_for_bytes().await?;
        if !has_more {
            return Ok(None);
        }

        let (framed, encoded) = self.receive().await?;
        // tonic waits for the end of the request, so the client must send that in time too.
        if !self.has_request_stream() && self.wait_for_bytes().await? {
            return Err(invalid("this method takes one request; none was applied".into()));
        }

        let Some(method) = self.method else {
            self.charge_unread_window();
            return Ok(Some(framed));
        };
        self.charge_message(method, framed, encoded).await.map(Some)
    }

    /// Charges a received message for as long as the service needs it. `encoded` is the charge from its reception.
    /// Returns what tonic must decode: the message, or its placeholder in a pipeline.
    async fn charge_message(&mut self, method: Method, framed: Bytes, mut encoded: Charge) -> Result<Bytes, Status> {
        let measured = method.measure(framed.slice(PREFIX_BYTES..));
        let (message, decoded_bytes) = measured.map_err(|malformed| error_to_status(&malformed.into()))?;

        if method.is_long_lived {
            // A watch can stay forever, so other requests must not wait for its memory.
            let account = &self.messages.account;
            let charge = account.admit(message.len() + decoded_bytes);
            account.keep(charge.map_err(|error| error_to_status(&error))?);
            return Ok(framed);
        }

        let account =
            if method.is_pipeline { self.messages.account.for_message() } else { self.messages.account.clone() };

        // A message that grows much when it is decoded must wait for that memory. Others take it at once.
        let grows_much = decoded_bytes > message.len().max(UNRESERVED_BYTES);
        let taken_at_once = if grows_much { 0 } else { decoded_bytes };
        encoded.renew(encoded.bytes() + taken_at_once, Awaits::Cluster);
        account.keep(encoded);
        if grows_much {
            account.keep(self.reserve(decoded_bytes, Stage::Decoding).await?);
        }

        if !method.is_pipeline {
            return Ok(framed);
        }
        self.charge_unread_window();
        Ok(self.messages.divert_request(message, account))
    }

    /// Charges the HTTP/2 window, which the client can fill before the service asks for the next message.
    fn charge_unread_window(&mut self) {
        self.unread_window = Some(self.messages.account.take(Pool::Calls, self.window_bytes));
    }

    /// Reads one message with its prefix. The charge also covers the copy that goes to a shard-node.
    async fn receive(&mut self) -> Result<(Bytes, Charge), Status> {
        // A small message usually arrives as one frame, and then needs one allocation.
        let mut framed =
            BytesMut::with_capacity(framed_length(&self.buffered).min(self.buffered.len()).min(UNRESERVED_BYTES));
        self.fill(&mut framed, PREFIX_BYTES).await?;

        // Check the prefix before reserving any memory.
        let length = framed_length(&framed) - PREFIX_BYTES;
        let limit = if self.method.is_some() { MAX_MESSAGE_BYTES } else { UNAUTHENTICATED_MESSAGE_BYTES };
        if length > limit {
            let reason = format!("the message has {length} bytes, the limit is {limit}; it was not applied");
            return Err(invalid(reason));
        }
        let is_compressed = framed[0] != 0;
        if is_compressed {
            return Err(invalid("the message is compressed; it was not applied; turn compression off".into()));
        }

        // The first bytes usually name the keyspace. The pool is fair between classes: pairs of method and keyspace.
        self.fill(&mut framed, PREFIX_BYTES + length.min(UNRESERVED_BYTES)).await?;
        let class = self.method.map_or(0, |method| method.class(&framed[PREFIX_BYTES..]));
        self.messages.account.set_class(class);
        let mut charge = self.reserve(2 * length, Stage::Receiving).await?;
        framed.reserve(PREFIX_BYTES + length - framed.len());

        // Renew the charge after each part, so that a slow but steady sender is not evicted.
        let step = PART_BYTES_MIN.max(length / 8);
        for part in (step..length).step_by(step) {
            self.fill(&mut framed, PREFIX_BYTES + part).await?;
            charge.renew(2 * length, Awaits::Sender);
        }
        self.fill(&mut framed, PREFIX_BYTES + length).await?;
        Ok((framed.freeze(), charge))
    }

    /// Reserves memory for a message. If it must wait, it charges the window that the client fills meanwhile.
    async fn reserve(&mut self, bytes: usize, stage: Stage) -> Result<Charge, Status> {
        let has_request_stream = self.has_request_stream();
        let Self { deadline, window_bytes, .. } = *self;
        let account = &self.messages.account;
        let is_received = stage == Stage::Decoding;
        let mut reserved = pin!(account.reserve_request(bytes, is_received));

        let charge = async {
            if let Some(at_once) = reserved.as_mut().now_or_never() {
                return at_once;
            }

            // A stream waits without a deadline, because an error would end a pipeline with all its operations.
            if has_request_stream {
                let _window = account.take(Pool::Calls, window_bytes);
                return reserved.await;
            }

            let _window = account.admit(window_bytes)?;
            let in_time = tokio::time::timeout_at(deadline, reserved).await;
            in_time.unwrap_or(Err(RequestError::Overloaded))
        };
        charge.await.map_err(|error| error_to_status(&error))
    }

    /// Reads until `buffer` has `length` bytes.
    async fn fill(&mut self, buffer: &mut BytesMut, length: usize) -> Result<(), Status> {
        buffer.reserve(length - buffer.len());
        while buffer.len() < length {
            if !self.wait_for_bytes().await? {
                return Err(invalid("the request ends within a message, which was not applied".into()));
            }
            let part = self.buffered.len().min(length - buffer.len());
            buffer.extend_from_slice(&self.buffered.split_to(part));
        }
        Ok(())
    }

    /// Waits until `buffered` is not empty. Returns `false` at the end of the request.
    async fn wait_for_bytes(&mut self) -> Result<bool, Status> {
        while self.buffered.is_empty() {
            // An empty slice would keep the connection's read buffer alive.
            self.buffered = Bytes::new();
            let Some(frame) = self.body.frame().await else {
                return Ok(false);
            };
            self.buffered = frame?.into_data().unwrap_or_default();
        }
        Ok(true)
    }
}

/// A response body whose frames are charged until they are sent.
struct ChargedBody {
    body: Body,
    messages: StreamMessages,
    /// The charge of the open call. An unsent frame keeps the stream and tonic's buffer in memory after the body ends.
    call: Arc<Charge>,
}

impl HttpBody for ChargedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if let Some(message) = self.messages.take_response() {
            return Poll::Ready(Some(Ok(Frame::data(message))));
        }

        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        let charged = |data| match self.messages.take_response() {
            // The poll has diverted responses, so `data` holds only their placeholders. Send the first real message
            // instead. The following polls send the others.
            Some(message) => message,
            None => self.call.share(self.messages.account.charge_response(data)),
        };
        Poll::Ready(frame.map(|frame| frame.map(|frame| frame.map_data(charged))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

//! One call of the program, and the requests that the proxy sends to the router for it.

use super::{EventKind, Gap, State};
use bytes::{Buf, BufMut, Bytes};
use fulcrum_api::wire::status::{error_from_status, error_to_status};
use fulcrum_api::wire::v1;
use fulcrum_cluster::Keyspace;
use fulcrum_cluster::limits::MAX_MESSAGE_BYTES;
use fulcrum_types::{GroupId, RequestError};
use http::uri::PathAndQuery;
use prost::Message;
use std::sync::Arc;
use std::time::Duration;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::transport::Channel;
use tonic::{Request, Status, Streaming};

/// The origin of a call. Each has its own address.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Caller {
    Program,
    /// The set-up of tests, which gets no events.
    Setup,
}

/// One call of the program, with its way to the router.
#[derive(Clone)]
pub(super) struct Call {
    pub(super) state: Arc<State>,
    pub(super) caller: Caller,
    /// Each connection of the program has its own, so the router's limits per connection apply as usual.
    pub(super) channel: Channel,
    pub(super) timeout: Option<Duration>,
}

impl Call {
    /// Finds the keyspace of a call that can get an event. Every event begins here.
    pub(super) fn keyspace(&self, name: &str) -> Option<Arc<Keyspace>> {
        if self.caller == Caller::Setup {
            return None;
        }
        self.state.report().is_reached = true;
        self.state.keyspace(name)
    }

    /// Records that a real cluster could give this call an event, and that the proxy cannot.
    pub(super) fn record_gap(&self, kind: EventKind, keyspace: &Arc<Keyspace>, calls: &'static str) {
        if self.state.choices.causes(kind, keyspace) {
            self.state.report().usage(keyspace).gaps.insert(Gap { kind, calls });
        }
    }

    /// Like [`Self::keyspace`], before a write. A mirror can get the change before the writer gets its response.
    pub(super) fn begin_write(&self, name: &str) -> Option<Arc<Keyspace>> {
        if self.caller == Caller::Setup {
            self.state.mirrors.record_setup_write(name);
        }
        self.keyspace(name)
    }

    /// Each write must pass its receipts to this method before its response leaves.
    pub(super) async fn record_write(&self, receipts: &[v1::Receipt]) {
        if self.caller == Caller::Program {
            return;
        }
        let map = self.state.map();
        let mut keyspaces = Vec::new();
        for receipt in receipts {
            self.state.setup_writes.record(receipt);
            keyspaces.extend(map.keyspace_of(GroupId(receipt.group)).map(|keyspace| keyspace.name.clone()));
        }
        self.state.mirrors.catch_up(&keyspaces).await;
    }

    /// This call with the deadline of an operation of a pipeline.
    pub(super) fn within(&self, deadline_ms: u32) -> Self {
        Self { timeout: (deadline_ms > 0).then(|| Duration::from_millis(deadline_ms.into())), ..self.clone() }
    }

    /// Shortens a wait of the proxy, so that the call keeps most of its time.
    pub(super) fn shorten(&self, wait: Duration) -> Duration {
        self.timeout.map_or(wait, |timeout| wait.min(timeout / 3))
    }

    /// Calls a method of the router that has one response.
    pub(super) async fn send<A: Message + Default>(
        &self,
        method: &str,
        request: &impl Message,
    ) -> Result<A, RequestError> {
        let (mut client, request, path) = self.prepare(method, request.encode_to_vec()).await?;
        let response = client.unary(request, path, RawCodec).await;
        response.and_then(|response| decode(response.into_inner())).map_err(|status| error_from_status(&status))
    }

    /// Returns the router's first page of a scan.
    pub(super) async fn first_page(&self, request: &v1::ScanRequest) -> Result<v1::ScanPage, RequestError> {
        let page = async { decode(self.open("Kv/Scan", request).await?.message().await?.unwrap_or_default()) };
        page.await.map_err(|status| error_from_status(&status))
    }

    pub(super) async fn open(&self, method: &str, request: &impl Message) -> Result<Streaming<Bytes>, Status> {
        let prepared = self.prepare(method, request.encode_to_vec()).await;
        let (mut client, request, path) = prepared.map_err(|error| error_to_status(&error))?;
        Ok(client.server_streaming(request, path, RawCodec).await?.into_inner())
    }

    async fn prepare(
        &self,
        method: &str,
        message: Vec<u8>,
    ) -> Result<(tonic::client::Grpc<Channel>, Request<Bytes>, PathAndQuery), RequestError> {
        let mut client = tonic::client::Grpc::new(self.channel.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES);
        client.ready().await.map_err(|error| RequestError::Unreachable { reason: error.to_string() })?;
        let mut request = Request::new(message.into());
        if let Some(timeout) = self.timeout {
            request.set_timeout(timeout);
        }
        Ok((client, request, format!("/fulcrum.v1.{method}").parse().expect("a method is a valid path")))
    }
}

pub(super) fn decode<M: Message + Default>(message: Bytes) -> Result<M, Status> {
    M::decode(message).map_err(|error| Status::internal(error.to_string()))
}

pub(super) fn encode(message: impl Message) -> Bytes {
    message.encode_to_vec().into()
}

/// Leaves messages encoded, so that tonic's code is compiled once for all methods.
pub(super) struct RawCodec;

impl Codec for RawCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&message);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}

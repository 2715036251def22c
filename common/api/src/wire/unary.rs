//! Sends and serves the gRPC methods that have one request and one response.
//!
//! Tonic compiles its whole path of a call for each pair of message types, and Fulcrum has more than 50 such methods.
//! The generated clients and servers therefore call this module, which hides the types from tonic. Only the encoding and
//! the decoding of a message are compiled for each method. The bytes on the network are the same.

use super::codec::{Codec, Decode, Encode};
use bytes::{Buf, Bytes};
use futures::future::BoxFuture;
use http::uri::PathAndQuery;
use tonic::body::Body;
use tonic::client::GrpcService;
use tonic::codec::EncodeBuf;
use tonic::codegen::{Body as HttpBody, StdError};
use tonic::server::UnaryService;
use tonic::{Request, Response, Status};

type UntypedCodec = Codec<Outgoing, Incoming>;
type PendingResponse = BoxFuture<'static, Result<Response<Outgoing>, Status>>;

/// A message of any type, which encodes itself into tonic's buffer.
pub(crate) struct Outgoing(Box<dyn FnOnce(&mut EncodeBuf<'_>) + Send + Sync>);

/// A message that is not decoded yet. It shares tonic's buffer.
pub(crate) struct Incoming(Bytes);

/// The implementation of one method, for requests that are not decoded yet.
struct Handler(Box<dyn FnMut(Request<Incoming>) -> PendingResponse + Send>);

/// Replaces [`tonic::client::Grpc::unary`].
pub(super) async fn call<T, Q, A>(
    client: &mut tonic::client::Grpc<T>,
    request: Request<Q>,
    path: PathAndQuery,
    codec: UntypedCodec,
) -> Result<Response<A>, Status>
where
    T: GrpcService<Body, ResponseBody: HttpBody<Error: Into<StdError>> + Send + 'static>,
    Q: Encode + Sync,
    A: Decode,
{
    let response = client.unary(request.map(Outgoing::new), path, codec).await?;
    let (metadata, message, extensions) = response.into_parts();
    Ok(Response::from_parts(metadata, message.decode()?, extensions))
}

/// Replaces [`tonic::server::Grpc::unary`].
pub(super) async fn serve<S, Q, B>(
    server: &mut tonic::server::Grpc<UntypedCodec>,
    mut method: S,
    request: http::Request<B>,
) -> http::Response<Body>
where
    S: UnaryService<Q, Response: Encode + Sync, Future: Send + 'static> + Send + 'static,
    Q: Decode,
    B: HttpBody<Error: Into<StdError> + Send> + Send + 'static,
{
    let handle = move |request: Request<Incoming>| -> PendingResponse {
        let (metadata, extensions, message) = request.into_parts();
        let started = message.decode().map(|message| method.call(Request::from_parts(metadata, extensions, message)));
        Box::pin(async move { Ok(started?.await?.map(Outgoing::new)) })
    };
    server.unary(Handler(Box::new(handle)), request).await
}

impl Outgoing {
    fn new(message: impl Encode + Sync) -> Self {
        Self(Box::new(move |buffer| message.encode_into(buffer)))
    }
}

impl Encode for Outgoing {
    fn encode_into(self, buffer: &mut EncodeBuf<'_>) {
        (self.0)(buffer);
    }
}

impl Incoming {
    fn decode<M: Decode>(self) -> Result<M, Status> {
        M::decode_from(self.0)
    }
}

impl Decode for Incoming {
    fn decode_from(mut buffer: impl Buf) -> Result<Self, Status> {
        Ok(Self(buffer.copy_to_bytes(buffer.remaining())))
    }
}

impl UnaryService<Incoming> for Handler {
    type Response = Outgoing;
    type Future = PendingResponse;

    fn call(&mut self, request: Request<Incoming>) -> PendingResponse {
        (self.0)(request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::v1::GetRequest;
    use prost::Message;

    #[test]
    fn a_truncated_message_is_an_internal_error() {
        let request = GetRequest { keyspace: "orders".to_owned(), ..GetRequest::default() };
        let encoded = Bytes::from(request.encode_to_vec());
        assert_eq!(Incoming(encoded.clone()).decode::<GetRequest>().unwrap(), request);

        let truncated = Incoming(encoded.slice(..4));
        assert_eq!(truncated.decode::<GetRequest>().unwrap_err().code(), tonic::Code::Internal);
    }
}

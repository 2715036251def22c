//! The two kinds of call streams: `Kv.Pipeline` and `Transactions.Pipeline`. Their generated messages have the same
//! shape but share no trait, so [`StreamKind`] describes them to the driver.

use super::CallResult;
use crate::connection::rpc::{self, Telemetry};
use crate::connection::transport::Transport;
use bytes::Bytes;
use fulcrum_api::wire::batch::Batch;
use fulcrum_api::wire::v1::{self, pipeline_answer, pipeline_op, transaction_answer, transaction_call};
use fulcrum_api::wire::{Malformed, status, trace};
use fulcrum_types::AttemptError;
use prost::Message;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Status, Streaming};

/// The messages that the client sends on a stream.
type Requests<K> = ReceiverStream<Batch<<K as StreamKind>::Request>>;
/// The messages that the router sends on a stream.
pub(super) type Responses<K> = Streaming<Batch<<K as StreamKind>::Response>>;
type OpenResult<K> = Result<Response<Responses<K>>, Status>;

/// The method and the messages of one kind of stream.
pub(crate) trait StreamKind: Sized + 'static {
    /// What a caller sends.
    type Call: Send;
    /// A call with its id.
    type Request: Message + Default;
    /// An answer with the id of its call.
    type Response: Message + Default;

    /// Calls the gRPC method.
    fn open(transport: Transport, requests: Requests<Self>) -> impl Future<Output = OpenResult<Self>> + Send;

    /// Returns the size of an encoded call.
    fn bytes(call: &Self::Call) -> usize;

    /// Wraps a call for the stream.
    fn request(id: u64, call: Self::Call, deadline_ms: u32, telemetry: Telemetry) -> Self::Request;

    /// Returns the error in a response, or else the response.
    fn result(response: Box<Self::Response>) -> CallResult<Self>;

    /// Decodes a response. A malformed one fails only its call.
    fn decode(item: Bytes) -> CallResult<Self> {
        // Decoding into the box saves copies of the response.
        let mut response = Box::<Self::Response>::default();
        response.merge(item).map_err(|error| AttemptError::Lost(Malformed(error.to_string()).to_string()))?;
        Self::result(response)
    }
}

/// Gets, puts, deletes, increments and short scans.
#[derive(Debug)]
pub(crate) struct KeyCalls;

impl StreamKind for KeyCalls {
    type Call = pipeline_op::Op;
    type Request = v1::PipelineOp;
    type Response = v1::PipelineAnswer;

    async fn open(transport: Transport, requests: Requests<Self>) -> OpenResult<Self> {
        rpc::kv(transport).pipeline(requests).await
    }

    fn bytes(call: &Self::Call) -> usize {
        call.encoded_len()
    }

    fn request(id: u64, call: Self::Call, deadline_ms: u32, Telemetry { trace, history }: Telemetry) -> Self::Request {
        v1::PipelineOp { id, op: Some(call), deadline_ms, trace: trace::to_wire(trace), history }
    }

    fn result(response: Box<Self::Response>) -> CallResult<Self> {
        match response.answer {
            Some(pipeline_answer::Answer::Error(error)) => Err(rejection(*error)),
            Some(_) => Ok(response),
            None => Err(empty_response()),
        }
    }
}

/// Reads and commits of transactions.
#[derive(Debug)]
pub(crate) struct TransactionCalls;

impl StreamKind for TransactionCalls {
    type Call = transaction_call::Call;
    type Request = v1::TransactionCall;
    type Response = v1::TransactionAnswer;

    async fn open(transport: Transport, requests: Requests<Self>) -> OpenResult<Self> {
        rpc::transactions(transport).pipeline(requests).await
    }

    fn bytes(call: &Self::Call) -> usize {
        call.encoded_len()
    }

    fn request(id: u64, call: Self::Call, deadline_ms: u32, Telemetry { trace, history }: Telemetry) -> Self::Request {
        v1::TransactionCall { id, call: Some(call), deadline_ms, trace: trace::to_wire(trace), history }
    }

    fn result(response: Box<Self::Response>) -> CallResult<Self> {
        match response.answer {
            Some(transaction_answer::Answer::Error(error)) => Err(rejection(*error)),
            Some(_) => Ok(response),
            None => Err(empty_response()),
        }
    }
}

fn rejection(error: v1::Error) -> AttemptError {
    AttemptError::Rejected(status::error_from_wire(error))
}

fn empty_response() -> AttemptError {
    AttemptError::Lost("the response is empty".into())
}

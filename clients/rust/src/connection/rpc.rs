//! The gRPC calls of the client, and the meaning of their failures.

use crate::connection::transport::Transport;
use fulcrum_api::error::is_connect_error;
use fulcrum_api::wire::v1::admin_client::AdminClient;
use fulcrum_api::wire::v1::backup_client::BackupClient;
use fulcrum_api::wire::v1::kv_client::KvClient;
use fulcrum_api::wire::v1::transactions_client::TransactionsClient;
use fulcrum_api::wire::{call_history, status, trace, v1};
use fulcrum_cluster::limits::MAX_MESSAGE_BYTES;
use fulcrum_types::{AttemptError, RequestError, TraceContext};
use std::future::Future;
use std::time::Duration;
use tonic::{Request, Response, Status};

/// What a request carries for the traces and metrics of the servers.
pub(crate) struct Telemetry {
    /// The caller's span, if its trace is recorded.
    pub(crate) trace: Option<TraceContext>,
    pub(crate) history: Option<Box<v1::CallHistory>>,
}

impl Telemetry {
    /// Wraps the message of a gRPC call of its own.
    pub(crate) fn request<T>(self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        trace::into_metadata(self.trace, request.metadata_mut());
        if let Some(history) = &self.history {
            call_history::into_metadata(history, request.metadata_mut());
        }
        request
    }
}

pub(crate) fn kv(transport: Transport) -> KvClient<Transport> {
    KvClient::new(transport).max_decoding_message_size(MAX_MESSAGE_BYTES)
}

pub(crate) fn admin(transport: Transport) -> AdminClient<Transport> {
    AdminClient::new(transport).max_decoding_message_size(MAX_MESSAGE_BYTES)
}

pub(crate) fn backup(transport: Transport) -> BackupClient<Transport> {
    BackupClient::new(transport).max_decoding_message_size(MAX_MESSAGE_BYTES)
}

pub(crate) fn transactions(transport: Transport) -> TransactionsClient<Transport> {
    TransactionsClient::new(transport).max_decoding_message_size(MAX_MESSAGE_BYTES)
}

/// Converts the status of a failed attempt. The status comes from the server or from tonic.
pub(crate) fn call_failure(status: &Status) -> AttemptError {
    if is_connect_error(status) {
        return AttemptError::NotSent(status.message().to_owned());
    }
    match status::error_from_status(status) {
        RequestError::Unknown { reason } => AttemptError::Lost(reason),
        error => AttemptError::Rejected(error),
    }
}

/// Like [`call_failure`], but a router's own `Unknown` is a rejection, as on a shared stream. The history of a call must
/// tell it from a lost response.
pub(crate) fn request_failure(status: &Status) -> AttemptError {
    match call_failure(status) {
        AttemptError::Lost(reason) if !status.details().is_empty() => {
            AttemptError::Rejected(RequestError::Unknown { reason })
        }
        other => other,
    }
}

/// Waits up to `limit` until the server accepts a stream, and returns the stream of its responses.
pub(crate) async fn wait_until_accepted<T>(
    limit: Duration,
    opening: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, AttemptError> {
    match tokio::time::timeout(limit, opening).await {
        Ok(opened) => opened.map(Response::into_inner).map_err(|status| opening_failure(&status)),
        Err(_) => {
            Err(AttemptError::NotSent(format!("the server did not accept the stream within {} s", limit.as_secs())))
        }
    }
}

/// Converts the status of a stream that could not be opened. Nothing was sent on it. An authentication error is final,
/// because every router rejects the same token. `Reconnect` is no fault. After any other error, another router may
/// accept the stream.
fn opening_failure(status: &Status) -> AttemptError {
    match status::error_from_status(status) {
        error @ (RequestError::Unauthenticated | RequestError::Reconnect) => AttemptError::Rejected(error),
        _ => AttemptError::NotSent(status.message().to_owned()),
    }
}

/// Converts the gRPC status of a broken stream to an `AttemptError`. If the token has expired or was revoked, returns
/// `Lost` instead of `Rejected`, because requests already sent on the stream may have been applied.
pub(crate) fn stream_failure(status: &Status) -> AttemptError {
    match call_failure(status) {
        AttemptError::Rejected(RequestError::Unauthenticated) => {
            AttemptError::Lost("the token was revoked or has expired".into())
        }
        other => other,
    }
}

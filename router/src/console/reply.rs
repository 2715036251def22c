//! Builds HTTP responses. Every error has the form `{"error": {"code", "message", "action"}}`.

use bytes::Bytes;
use fulcrum_server::metrics::action_name;
use fulcrum_types::{ErrorAction, RequestError};
use http::header::{CONTENT_TYPE, HeaderValue};
use http::{Response, StatusCode};
use serde::Serialize;

/// A response with this content type.
pub(crate) fn typed<B>(status: StatusCode, content_type: &'static str, body: B) -> Response<B> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    let content_type = HeaderValue::from_static(content_type);
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    response
}

/// A JSON response.
pub fn json(status: StatusCode, body: &impl Serialize) -> Response<Bytes> {
    match serde_json::to_vec(body) {
        Ok(body) => typed(status, "application/json", body.into()),
        Err(source) => {
            let message = format!("internal error: cannot encode the response: {source}");
            error(StatusCode::INTERNAL_SERVER_ERROR, "INTERNAL", &message)
        }
    }
}

/// An error of the console itself.
#[must_use]
pub fn error(status: StatusCode, code: &str, message: &str) -> Response<Bytes> {
    error_with_action(status, code, message, None)
}

/// An error of the cluster, with the code and action that it has in the gRPC API.
#[must_use]
pub fn request_error(error: &RequestError) -> Response<Bytes> {
    let status = match error {
        RequestError::Unauthenticated => StatusCode::UNAUTHORIZED,
        RequestError::Denied { .. } => StatusCode::FORBIDDEN,
        RequestError::UnknownKeyspace { .. } => StatusCode::NOT_FOUND,
        other if other.action() == ErrorAction::FixRequest => StatusCode::BAD_REQUEST,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    error_with_action(status, error.code(), &error.to_string(), Some(action_name(error)))
}

fn error_with_action(status: StatusCode, code: &str, message: &str, action: Option<&str>) -> Response<Bytes> {
    let body = serde_json::json!({"error": {"code": code, "message": message, "action": action}});
    typed(status, "application/json", body.to_string().into())
}

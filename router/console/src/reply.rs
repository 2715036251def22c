//! The error responses of the console and of its extension.
//!
//! Each has the form `{"error": {"code", "message", "action"}}`.

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use fulcrum_server::metrics::action_name;
use fulcrum_types::{ErrorAction, RequestError};
use serde_json::{Value, json};

/// The result of a handler that responds with JSON.
pub type JsonResult = Result<Json<Value>, HttpError>;

/// Why a request has failed.
#[derive(Debug)]
pub struct HttpError {
    status: StatusCode,
    code: &'static str,
    message: String,
    /// What the caller should do. Only errors of the cluster have an action.
    action: Option<&'static str>,
}

impl HttpError {
    /// Creates an error of the console itself, or of its extension.
    pub fn new(status: StatusCode, code: &'static str, message: impl Into<String>) -> Self {
        Self { status, code, message: message.into(), action: None }
    }
}

/// An error of the cluster keeps the code and the action that it has in the gRPC API.
impl From<RequestError> for HttpError {
    fn from(error: RequestError) -> Self {
        let status = match &error {
            RequestError::Unauthenticated => StatusCode::UNAUTHORIZED,
            RequestError::Denied { .. } => StatusCode::FORBIDDEN,
            RequestError::UnknownKeyspace { .. } => StatusCode::NOT_FOUND,
            other if other.action() == ErrorAction::FixRequest => StatusCode::BAD_REQUEST,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self { status, code: error.code(), message: error.to_string(), action: Some(action_name(&error)) }
    }
}

impl IntoResponse for HttpError {
    fn into_response(self) -> Response {
        let body = json!({"error": {"code": self.code, "message": self.message, "action": self.action}});
        (self.status, Json(body)).into_response()
    }
}

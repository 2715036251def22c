//! Trace contexts on the wire. Single calls use a header, and operations in streams use a field of 25 bytes.

use bytes::Bytes;
use fulcrum_types::TraceContext;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Response, Status};

const TRACEPARENT: &str = "traceparent";

/// Encodes a trace context for an operation in a batch message. Returns empty bytes if the trace is not recorded.
#[must_use]
pub fn to_wire(context: Option<TraceContext>) -> Bytes {
    match context.and_then(TraceContext::if_sampled) {
        Some(context) => Bytes::copy_from_slice(&context.to_bytes()),
        None => Bytes::new(),
    }
}

/// Decodes the trace context of an operation in a batch message. Returns `None` for malformed input, because a request
/// must not fail because of its trace. Also returns `None` if the trace is not recorded.
#[must_use]
pub fn from_wire(bytes: &[u8]) -> Option<TraceContext> {
    match bytes {
        [] => None,
        bytes => TraceContext::from_bytes(bytes).and_then(TraceContext::if_sampled),
    }
}

/// The trace context in a caller's metadata.
#[must_use]
pub fn from_metadata(metadata: &MetadataMap) -> Option<TraceContext> {
    from_headers(metadata.as_ref())
}

/// The trace context in a caller's HTTP headers.
#[must_use]
pub fn from_headers(headers: &http::HeaderMap) -> Option<TraceContext> {
    TraceContext::from_traceparent(super::find_header(headers, TRACEPARENT)?.to_str().ok()?)
}

/// Adds the trace context, if any, to the metadata of a request or response.
pub fn into_metadata(context: Option<TraceContext>, metadata: &mut MetadataMap) {
    let Some(context) = context else { return };
    if let Ok(value) = MetadataValue::try_from(context.to_string()) {
        metadata.insert(TRACEPARENT, value);
    }
}

/// Adds the trace context, if any, to a response or an error status.
pub fn add_to_response<T>(
    context: Option<TraceContext>,
    mut answer: Result<Response<T>, Status>,
) -> Result<Response<T>, Status> {
    let metadata = match &mut answer {
        Ok(response) => response.metadata_mut(),
        Err(status) => status.metadata_mut(),
    };
    into_metadata(context, metadata);
    answer
}

impl super::v1::pipeline_op::Op {
    /// The name of the span of this operation. It is the name of the equivalent unary call.
    #[must_use]
    pub const fn span_name(&self) -> &'static str {
        self.names().1
    }

    /// The name of this operation in the attribute `db.operation.name`.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        self.names().0
    }

    const fn names(&self) -> (&'static str, &'static str) {
        match self {
            Self::Get(_) => ("get", "fulcrum.v1.Kv/Get"),
            Self::Put(_) => ("put", "fulcrum.v1.Kv/Put"),
            Self::Delete(_) => ("delete", "fulcrum.v1.Kv/Delete"),
            Self::Increment(_) => ("increment", "fulcrum.v1.Kv/Increment"),
            Self::Append(_) => ("append", "fulcrum.v1.Kv/Append"),
            Self::BatchGet(_) => ("batch_get", "fulcrum.v1.Kv/BatchGet"),
            Self::BatchWrite(_) => ("batch_write", "fulcrum.v1.Kv/BatchWrite"),
            Self::Scan(_) => ("scan", "fulcrum.v1.Kv/Scan"),
            Self::WriteLock(_) => ("write_lock", "fulcrum.v1.Kv/WriteLock"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contexts_survive_a_round_trip_in_batches_and_headers() {
        let context = TraceContext { trace: 1 << 100, span: 7, sampled: true };
        assert_eq!(from_wire(&to_wire(Some(context))), Some(context));
        let mut metadata = MetadataMap::new();
        assert_eq!(from_metadata(&metadata), None);
        into_metadata(None, &mut metadata);
        assert!(metadata.is_empty());
        into_metadata(Some(context), &mut metadata);
        assert_eq!(from_metadata(&metadata), Some(context));
        let unsampled = TraceContext { sampled: false, ..context };
        assert!(to_wire(Some(unsampled)).is_empty() && to_wire(None).is_empty());
        assert_eq!((from_wire(b""), from_wire(b"nonsense")), (None, None));
        let received = from_wire(&unsampled.to_bytes());
        assert_eq!(received, None, "the context of a trace that is not recorded must be ignored");
    }
}

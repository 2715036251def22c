//! The history of a call in the headers of a request. Operations in streams carry it in a field.

use super::v1::CallHistory;
use prost::Message;
use tonic::metadata::{MetadataMap, MetadataValue};

const HEADER: &str = "fulcrum-call-bin";

/// Returns `None` also for a malformed header, because a request must not fail because of its metrics.
#[must_use]
pub fn from_metadata(metadata: &MetadataMap) -> Option<CallHistory> {
    // Most requests are first attempts, which lack the header.
    super::find_header(metadata.as_ref(), HEADER)?;
    CallHistory::decode(metadata.get_bin(HEADER)?.to_bytes().ok()?).ok()
}

/// Adds the history to the metadata of a request.
pub fn into_metadata(history: &CallHistory, metadata: &mut MetadataMap) {
    metadata.insert_bin(HEADER, MetadataValue::from_bytes(&history.encode_to_vec()));
}

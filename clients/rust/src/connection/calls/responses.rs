//! The responses of a call stream. The driver reads only their ids, and each call decodes its own response.

use super::{CallResult, StreamKind};
use bytes::Bytes;
use fulcrum_api::wire::{Malformed, v1};
use fulcrum_types::{AttemptError, Receipt};
use prost::Message;
use std::sync::Arc;

/// The response to one call.
pub(crate) struct EncodedResponse<'a> {
    pub(crate) item: Bytes,
    pub(crate) last_receipt: &'a mut LastReceipt,
}

impl EncodedResponse<'_> {
    pub(crate) fn decode<K: StreamKind>(self) -> CallResult<K> {
        // Decoding into the box saves copies of the response.
        let mut response = Box::<K::Response>::default();
        response.merge(self.item).map_err(|error| AttemptError::Lost(Malformed(error.to_string()).to_string()))?;
        K::result(response)
    }
}

/// The latest receipt of a message. The router puts the responses with identical receipts next to each other.
#[derive(Default)]
pub(crate) struct LastReceipt {
    encoded: Vec<u8>,
    decoded: Option<Arc<Receipt>>,
}

impl LastReceipt {
    /// Decodes a receipt, unless it repeats the last one. Returns `None` if it is malformed.
    pub(crate) fn decode(&mut self, encoded: &[u8]) -> Option<Arc<Receipt>> {
        if self.encoded != encoded {
            let receipt = Receipt::try_from(v1::Receipt::decode(encoded).ok()?).ok()?;
            self.decoded = Some(Arc::new(receipt));
            encoded.clone_into(&mut self.encoded);
        }
        self.decoded.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_types::Level;

    #[test]
    fn only_identical_receipts_are_shared() {
        let level = Some(Level::Session.into());
        let encoded = |index| {
            v1::Receipt { mode: 1, role: 1, asked: level, achieved: level, index, ..Default::default() }.encode_to_vec()
        };
        let mut last = LastReceipt::default();
        assert_eq!(last.decode(b""), None);

        let first = last.decode(&encoded(1)).unwrap();
        assert!(Arc::ptr_eq(&first, &last.decode(&encoded(1)).unwrap()));
        assert_eq!(last.decode(&encoded(2)).unwrap().index.0, 2);
        assert_eq!([last.decode(b"\xff"), last.decode(b"\xff"), last.decode(b"")], [None, None, None]);
    }
}

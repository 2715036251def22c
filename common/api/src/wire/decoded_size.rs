//! Estimates the memory that a request will need after decoding, without decoding it.
//!
//! An empty element of a list takes 2 bytes on the wire and hundreds of bytes in memory. The estimate follows the
//! descriptors of the public API, so it also covers fields and methods that are added later.

mod schema;

use super::Malformed;
use super::batch::{Batch, ITEMS, item_id};
use bytes::Bytes;
use fulcrum_cluster::limits::{MAX_BATCH_OPS, MAX_DECODED_BYTES};
use prost::Message;
use prost::encoding::{self, DecodeContext, WireType, decode_key, decode_varint, skip_field};
use schema::{MessageType, SCHEMA};

/// Deepest nesting of messages that the estimate follows.
const DEPTH_MAX: usize = 16;

/// A method of the public API.
#[derive(Clone, Copy, Debug)]
pub struct Method {
    request: MessageType,
    /// Whether the client sends a stream of [`Batch`] messages.
    pub is_pipeline: bool,
    /// Whether the server answers one request with a stream.
    pub is_long_lived: bool,
}

impl Method {
    /// Returns the method with this gRPC path.
    #[must_use]
    pub fn at(path: &str) -> Option<Self> {
        SCHEMA.method(path)
    }

    /// Returns a hash that is equal for requests of one type to one keyspace. It needs only their first bytes.
    pub fn class(self, beginning: &[u8]) -> usize {
        let keyspace = find_keyspace(self.request, beginning, DEPTH_MAX).unwrap_or_default();
        (xxhash_rust::xxh3::xxh3_64(keyspace) as usize).wrapping_add(self.request)
    }

    /// Returns the request to decode, and the memory that its lists will need.
    ///
    /// An operation of a pipeline that exceeds the limit loses everything but its id. It then fails alone.
    ///
    /// # Errors
    /// The request is malformed, or its lists would need more than [`MAX_DECODED_BYTES`].
    pub fn measure(self, request: Bytes) -> Result<(Bytes, usize), Malformed> {
        let bytes = decoded_bytes(self.request, &request)?;
        if bytes <= MAX_DECODED_BYTES {
            return Ok((request, bytes));
        }
        if self.is_pipeline {
            return self.strip_excess_items(request);
        }

        Err(Malformed(format!(
            "the lists and texts of the request would need more than {MAX_DECODED_BYTES} bytes of memory; it was \
             not applied; a batch has at most {MAX_BATCH_OPS} operations"
        )))
    }

    /// Rebuilds a message of a pipeline that exceeds the limit. Returns it with the memory that it needs.
    ///
    /// An operation that exceeds the limit by itself is reduced to its id. So is the first operation that does not fit
    /// beside the earlier ones, and every operation after that one.
    fn strip_excess_items(self, request: Bytes) -> Result<(Bytes, usize), Malformed> {
        let batch = Batch::<()>::of(request.clone());
        if batch.count() > MAX_BATCH_OPS {
            // The service rejects the message without decoding it.
            return Ok((request, 0));
        }
        let items_field = SCHEMA.field(self.request, ITEMS);
        let item_type = items_field.message.ok_or_else(invalid_encoding)?;

        let mut rebuilt = Vec::with_capacity(request.len());
        let mut total = 0;
        let mut is_full = false;
        let mut items = batch.items();
        while let Some(item) = items.next_encoded() {
            let mut item = item?;
            let bytes = decoded_bytes(item_type, &item)?;

            // Later operations must not overtake one that only lacks room.
            let is_oversized = bytes > MAX_DECODED_BYTES;
            if !is_oversized && total + bytes > MAX_DECODED_BYTES {
                is_full = true;
            }

            if is_full || is_oversized {
                item = item_id(&item)?.encode_to_vec().into();
            } else {
                total += bytes;
            }
            total += items_field.element_bytes;
            encoding::bytes::encode(ITEMS, &item, &mut rebuilt);
        }
        Ok((rebuilt.into(), total))
    }
}

/// Returns the memory of a message's lists and texts. The count stops soon after [`MAX_DECODED_BYTES`].
///
/// The decoder must not see a message for which this fails, because it allocates before it notices the fault.
fn decoded_bytes(message: MessageType, encoded: &[u8]) -> Result<usize, Malformed> {
    let mut total = 0;
    add_decoded_bytes(message, encoded, DEPTH_MAX, &mut total).ok_or_else(invalid_encoding)?;
    Ok(total)
}

/// Returns `None` if the message is malformed or nested too deeply.
fn add_decoded_bytes(message: MessageType, mut rest: &[u8], depth_left: usize, total: &mut usize) -> Option<()> {
    while !rest.is_empty() && *total <= MAX_DECODED_BYTES {
        // Each occurrence of a field costs its element. Only a field with a length can cost more.
        let (number, wire_type) = decode_key(&mut rest).ok()?;
        let field = SCHEMA.field(message, number);
        *total += field.element_bytes;
        if wire_type != WireType::LengthDelimited {
            skip_field(wire_type, number, &mut rest, DecodeContext::default()).ok()?;
            continue;
        }

        // Add the content, and follow a nested message.
        let length = decode_length(&mut rest)?;
        let content = rest.split_off(..length)?;
        *total += length * field.expansion;
        if let Some(nested) = field.message {
            add_decoded_bytes(nested, content, depth_left.checked_sub(1)?, total)?;
        }
    }
    Some(())
}

/// Returns the first keyspace that the beginning of a message names.
fn find_keyspace(message: MessageType, mut rest: &[u8], depth_left: usize) -> Option<&[u8]> {
    loop {
        let (number, wire_type) = decode_key(&mut rest).ok()?;
        if wire_type != WireType::LengthDelimited {
            skip_field(wire_type, number, &mut rest, DecodeContext::default()).ok()?;
            continue;
        }

        // The last field may be cut off.
        let length = decode_length(&mut rest)?.min(rest.len());
        let content = rest.split_off(..length)?;

        let field = SCHEMA.field(message, number);
        if field.is_keyspace {
            return Some(content);
        }
        if let Some(nested) = field.message
            && depth_left > 0
            && let Some(name) = find_keyspace(nested, content, depth_left - 1)
        {
            return Some(name);
        }
    }
}

fn decode_length(rest: &mut &[u8]) -> Option<usize> {
    usize::try_from(decode_varint(rest).ok()?).ok()
}

fn invalid_encoding() -> Malformed {
    Malformed("the request is not a valid protocol buffer".into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::v1;
    use fulcrum_cluster::limits::MAX_CLUSTER_GROUPS;

    fn measure(method: &str, request: impl Into<Bytes>) -> Result<(Bytes, usize), Malformed> {
        Method::at(&format!("/fulcrum.v1.{method}")).unwrap().measure(request.into())
    }

    fn get(options: v1::ReadOptions) -> v1::GetRequest {
        v1::GetRequest { options: Some(options), ..Default::default() }
    }

    #[test]
    fn the_estimate_covers_the_decoded_list() {
        let (_, bytes) = measure("Kv/BatchWrite", b"\x12\x00".repeat(1000)).unwrap();
        assert!(bytes >= 2 * 1000 * size_of::<v1::Write>(), "{bytes}");
    }

    #[test]
    fn long_lists_of_empty_elements_are_rejected_before_decoding() {
        for (method, element) in [
            ("Kv/BatchWrite", b"\x12\x00"),
            ("Kv/BatchGet", b"\x12\x00"),
            ("Transactions/Commit", b"\x2a\x00"),
            ("Backup/Begin", b"\x0a\x00"),
        ] {
            assert!(measure(method, element.repeat(400_000)).is_err(), "{method}");
        }
    }

    #[test]
    fn the_beginning_of_a_request_determines_its_class_and_a_huge_name_is_rejected() {
        let put = |keyspace: String| {
            let value = vec![0; 1000].into();
            v1::PutRequest { keyspace, value, ..Default::default() }.encode_to_vec()
        };
        let class = |encoded: &[u8]| Method::at("/fulcrum.v1.Kv/Put").unwrap().class(encoded);
        assert_eq!(class(&put("a".into())[..20]), class(&put("a".into())));
        assert_ne!(class(&put("a".into())[..20]), class(&put("b".into())[..20]));
        assert!(measure("Kv/Put", put("a".repeat(8 << 20))).is_err());
    }

    #[test]
    fn a_field_that_exceeds_its_message_is_rejected() {
        // `options` claims 2 bytes, and its `session` claims 4 more. The decoder would read the session first.
        assert!(measure("Kv/Get", &b"\x1a\x02\x1a\x04\x12\x00\x12\x00"[..]).is_err());
    }

    #[test]
    fn a_session_that_has_seen_every_group_of_the_largest_cluster_is_accepted() {
        let dots = vec![v1::Dot::default(); 32];
        let groups = 1..=MAX_CLUSTER_GROUPS as u64;
        let session = v1::SessionToken {
            map_version: 1,
            groups: groups.clone().map(|id| (id, v1::LogPosition::default())).collect(),
            clocks: groups.map(|id| (id, v1::VersionVector { dots: dots.clone() })).collect(),
        };
        let request = get(v1::ReadOptions { session: Some(session), ..Default::default() });
        assert!(measure("Kv/Get", request.encode_to_vec()).is_ok());
    }

    #[test]
    #[ignore = "slow"]
    fn an_oversized_operation_of_a_pipeline_loses_its_content_and_the_others_stay() {
        let op = |id, levels| v1::PipelineOp {
            id,
            op: Some(v1::pipeline_op::Op::Get(get(v1::ReadOptions {
                acceptable: vec![v1::Consistency::default(); levels],
                ..Default::default()
            }))),
            ..Default::default()
        };
        let batch: Batch<_> = [op(1, 1), op(2, 1_500_000), op(3, 1)].into_iter().collect();
        let (kept, _) = measure("Kv/Pipeline", batch.encode_to_vec()).unwrap();
        let kept: Vec<v1::PipelineOp> = Batch::of(kept).items().map(Result::unwrap).collect();
        let emptied = v1::PipelineOp { id: 2, ..Default::default() };
        assert_eq!(kept, [op(1, 1), emptied, op(3, 1)]);
    }
}

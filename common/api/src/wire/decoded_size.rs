//! Estimates the memory that a request will need after decoding, without decoding it.
//!
//! An empty element of a list takes 2 bytes on the wire and hundreds of bytes in memory. The estimate follows the
//! descriptors of the public API, so it also covers fields and methods that are added later.

use super::batch::{Batch, item_id};
use super::{DESCRIPTORS, Malformed};
use bytes::{Buf, Bytes};
use fulcrum_cluster::limits::{MAX_BATCH_OPS, MAX_DECODED_BYTES};
use prost::Message;
use prost::encoding::{self, DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorSet};
use std::collections::{BTreeMap, HashMap};
use std::sync::LazyLock;

/// Copies of an element that exist at once: in the decoded list, in its spare capacity, and converted.
const COPIES: usize = 3;
/// Deepest nesting of messages that the estimate follows.
const DEPTH_MAX: usize = 16;

static SCHEMA: LazyLock<Schema> = LazyLock::new(Schema::new);

#[derive(Clone, Copy, Debug, Default)]
struct Field {
    /// The field's type, if it is a message.
    message: Option<usize>,
    /// Memory per element. It is 0 unless the field is a list.
    element_bytes: usize,
    /// Memory per encoded byte. One byte can be an element of a list of numbers, and errors copy texts.
    expansion: usize,
    is_keyspace: bool,
}

struct Schema {
    /// The fields of each message, by field number.
    messages: Vec<Vec<Field>>,
    methods: HashMap<String, Method>,
}

/// A method of the public API.
#[derive(Clone, Copy, Debug)]
pub struct Method {
    request: usize,
    /// Whether the client sends a stream of [`Batch`] messages.
    pub is_pipeline: bool,
    /// Whether the server answers one request with a stream.
    pub is_long_lived: bool,
}

type Descriptors<'a> = BTreeMap<String, &'a DescriptorProto>;

fn collect<'a>(scope: &str, messages: &'a [DescriptorProto], all: &mut Descriptors<'a>) {
    for message in messages {
        let name = format!("{scope}.{}", message.name());
        collect(&name, &message.nested_type, all);
        all.insert(name, message);
    }
}

/// Size of one value of a field, without the memory that it points to.
fn inline_bytes(field: &FieldDescriptorProto, all: &Descriptors<'_>, depth: usize) -> usize {
    let Some(message) = all.get(field.type_name()).filter(|_| depth < DEPTH_MAX) else {
        let is_buffer = matches!(field.r#type(), Type::Bytes | Type::String);
        return if is_buffer { size_of::<Bytes>() } else { 8 };
    };
    let (mut plain, mut variants) = (0, BTreeMap::new());
    for field in &message.field {
        let bytes = match field.label() {
            Label::Repeated => size_of::<Bytes>(),
            _ => inline_bytes(field, all, depth + 1),
        };
        match field.oneof_index {
            None => plain += bytes,
            Some(oneof) => {
                let largest = variants.entry(oneof).or_insert(0);
                *largest = bytes.max(*largest);
            }
        }
    }
    (plain + variants.values().sum::<usize>()).max(8)
}

impl Schema {
    fn new() -> Self {
        let files = FileDescriptorSet::decode(DESCRIPTORS).expect("the build script writes valid descriptors");
        let public = || files.file.iter().filter(|file| file.package() == "fulcrum.v1");
        let mut all = Descriptors::new();
        public().for_each(|file| collect(".fulcrum.v1", &file.message_type, &mut all));
        let index = |name: &str| all.keys().position(|known| known == name);
        let fields = |message: &&DescriptorProto| {
            let highest = message.field.iter().map(FieldDescriptorProto::number).max();
            let mut fields = vec![Field::default(); highest.unwrap_or(0) as usize + 1];
            for field in &message.field {
                let is_list = field.label() == Label::Repeated;
                let element_bytes = usize::from(is_list) * COPIES * inline_bytes(field, &all, 0);
                fields[field.number() as usize] = Field {
                    message: index(field.type_name()),
                    element_bytes,
                    expansion: match field.r#type() {
                        Type::Bytes | Type::Message => 0,
                        Type::String => 2 * COPIES,
                        _ => element_bytes,
                    },
                    is_keyspace: field.name() == "keyspace" && field.r#type() == Type::String,
                };
            }
            fields
        };
        let mut methods = HashMap::new();
        for service in public().flat_map(|file| &file.service) {
            for method in &service.method {
                let path = format!("/fulcrum.v1.{}/{}", service.name(), method.name());
                let is_pipeline = method.client_streaming();
                let is_long_lived = method.server_streaming() && !is_pipeline;
                let of = |request| Method { request, is_pipeline, is_long_lived };
                methods.extend(index(method.input_type()).map(|request| (path, of(request))));
            }
        }
        let messages = all.values().map(fields).collect();
        Self { messages, methods }
    }

    /// Adds the memory of a message's lists to `total`. Stops above [`MAX_DECODED_BYTES`]. Returns `None` if the
    /// message is malformed. The decoder must not see such a message, because it allocates before it notices.
    fn measure(&self, message: usize, mut rest: &[u8], depth: usize, total: &mut usize) -> Option<()> {
        while !rest.is_empty() && *total <= MAX_DECODED_BYTES {
            let (number, wire_type) = decode_key(&mut rest).ok()?;
            let field = self.messages[message].get(number as usize).copied().unwrap_or_default();
            *total += field.element_bytes;
            if wire_type != WireType::LengthDelimited {
                skip_field(wire_type, number, &mut rest, DecodeContext::default()).ok()?;
                continue;
            }
            let length = usize::try_from(decode_varint(&mut rest).ok()?).ok()?;
            let content = rest.get(..length)?;
            rest.advance(length);
            *total += length * field.expansion;
            if let Some(nested) = field.message {
                self.measure(nested, content, depth.checked_sub(1)?, total)?;
            }
        }
        Some(())
    }

    /// Returns the first keyspace that the beginning of a message names.
    fn keyspace<'a>(&self, message: usize, mut rest: &'a [u8], depth: usize) -> Option<&'a [u8]> {
        loop {
            let (number, wire_type) = decode_key(&mut rest).ok()?;
            if wire_type != WireType::LengthDelimited {
                skip_field(wire_type, number, &mut rest, DecodeContext::default()).ok()?;
                continue;
            }
            let length = usize::try_from(decode_varint(&mut rest).ok()?).ok()?;
            let content;
            (content, rest) = rest.split_at(length.min(rest.len()));
            let field = self.messages[message].get(number as usize).copied().unwrap_or_default();
            let nested = || self.keyspace(field.message?, content, depth.checked_sub(1)?);
            if let Some(name) = field.is_keyspace.then_some(content).or_else(nested) {
                return Some(name);
            }
        }
    }
}

fn damaged() -> Malformed {
    Malformed("the request is not a valid protocol buffer".into())
}

impl Method {
    /// Returns the method with this gRPC path.
    #[must_use]
    pub fn at(path: &str) -> Option<Self> {
        SCHEMA.methods.get(path).copied()
    }

    /// Returns a hash of this method and the keyspace, given the beginning of a request.
    pub fn class(self, beginning: &[u8]) -> usize {
        let keyspace = SCHEMA.keyspace(self.request, beginning, DEPTH_MAX).unwrap_or_default();
        (xxhash_rust::xxh3::xxh3_64(keyspace) as usize).wrapping_add(self.request)
    }

    /// Returns the request to decode, and the memory that its lists will need.
    ///
    /// An operation of a pipeline that exceeds the limit loses everything but its id. It then fails alone.
    ///
    /// # Errors
    /// The request is malformed, or its lists would need more than [`MAX_DECODED_BYTES`].
    pub fn measure(self, request: Bytes) -> Result<(Bytes, usize), Malformed> {
        let mut total = 0;
        let measured = SCHEMA.measure(self.request, &request, DEPTH_MAX, &mut total);
        measured.ok_or_else(damaged)?;
        match total {
            ..=MAX_DECODED_BYTES => Ok((request, total)),
            _ if self.is_pipeline => self.empty_large_items(request),
            _ => Err(Malformed(format!(
                "the lists and texts of the request would need more than {MAX_DECODED_BYTES} bytes of memory; it was \
                 not applied; a batch has at most {MAX_BATCH_OPS} operations"
            ))),
        }
    }

    fn empty_large_items(self, request: Bytes) -> Result<(Bytes, usize), Malformed> {
        let (batch, items) = (Batch::<()>::of(request.clone()), SCHEMA.messages[self.request][1]);
        if batch.count() > MAX_BATCH_OPS {
            // The service rejects the message without decoding it.
            return Ok((request, 0));
        }
        let (mut kept, mut total, mut is_full) = (Vec::with_capacity(request.len()), 0, false);
        let mut rest = batch.items();
        while let Some(item) = rest.next_encoded() {
            let (mut item, mut bytes) = (item?, 0);
            let measured = items.message.and_then(|of| SCHEMA.measure(of, &item, DEPTH_MAX, &mut bytes));
            measured.ok_or_else(damaged)?;
            // Later operations must not overtake one that only lacks room.
            is_full |= bytes <= MAX_DECODED_BYTES && total + bytes > MAX_DECODED_BYTES;
            if is_full || bytes > MAX_DECODED_BYTES {
                (item, bytes) = (item_id(&item)?.encode_to_vec().into(), 0);
            }
            total += items.element_bytes + bytes;
            encoding::bytes::encode(1, &item, &mut kept);
        }
        Ok((kept.into(), total))
    }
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

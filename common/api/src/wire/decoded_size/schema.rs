//! The memory that each field of the public API needs after decoding. It is computed once, from the descriptors.
//!
//! One occurrence of a field with `n` encoded bytes costs `element_bytes + n * expansion`, plus the cost of its nested
//! fields. See [`Field`]. The content of a byte string costs nothing, because it shares the buffer of the request.

use super::{DEPTH_MAX, Method};
use crate::wire::DESCRIPTORS;
use bytes::Bytes;
use prost::Message;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorSet};
use std::collections::{BTreeMap, HashMap};
use std::sync::LazyLock;

const PACKAGE: &str = "fulcrum.v1";
/// Copies of an element that exist at once: in the decoded list, in its spare capacity, and converted.
const COPIES: usize = 3;
/// Size of a number, and the least size of a message.
const WORD_BYTES: usize = 8;
/// Size of a string, byte string or list, without its content.
const HANDLE_BYTES: usize = size_of::<Bytes>();

pub(super) static SCHEMA: LazyLock<Schema> = LazyLock::new(Schema::new);

/// The position of a message among all messages, in the order of their names.
pub(super) type MessageType = usize;

/// One field of a message. The default describes an unknown field, which the decoder skips.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Field {
    /// The field's type, if it is a message.
    pub(super) message: Option<MessageType>,
    /// Memory per element. It is 0 unless the field is a list.
    pub(super) element_bytes: usize,
    /// Memory per encoded byte. In a packed list of numbers, each byte can become a whole element. A text counts
    /// several times, because error messages can quote it.
    pub(super) expansion: usize,
    /// Whether the field holds the name of a keyspace.
    pub(super) is_keyspace: bool,
}

/// The messages and methods of the public API.
pub(super) struct Schema {
    /// The fields of each message, by field number.
    messages: Vec<Vec<Field>>,
    /// The methods, by their gRPC paths.
    methods: HashMap<String, Method>,
}

impl Schema {
    fn new() -> Self {
        let mut files = FileDescriptorSet::decode(DESCRIPTORS).expect("the generated descriptors are valid").file;
        files.retain(|file| file.package() == PACKAGE);

        // Describe the fields of each message.
        let mut descriptors = Descriptors::default();
        for file in &files {
            descriptors.add(&format!(".{PACKAGE}"), &file.message_type);
        }
        let messages = descriptors.by_name.values().map(|message| descriptors.fields_of(message)).collect();

        // Find the request message of each method.
        let mut methods = HashMap::new();
        for service in files.iter().flat_map(|file| &file.service) {
            for method in &service.method {
                let Some(request) = descriptors.message_type(method.input_type()) else { continue };
                let path = format!("/{PACKAGE}.{}/{}", service.name(), method.name());
                let is_pipeline = method.client_streaming();
                let is_long_lived = method.server_streaming() && !is_pipeline;
                methods.insert(path, Method { request, is_pipeline, is_long_lived });
            }
        }

        Self { messages, methods }
    }

    pub(super) fn method(&self, path: &str) -> Option<Method> {
        self.methods.get(path).copied()
    }

    pub(super) fn field(&self, message: MessageType, number: u32) -> Field {
        self.messages[message].get(number as usize).copied().unwrap_or_default()
    }
}

/// The descriptors of all messages, including nested ones.
#[derive(Default)]
struct Descriptors<'a> {
    by_name: BTreeMap<String, &'a DescriptorProto>,
}

impl<'a> Descriptors<'a> {
    /// Adds the messages and their nested messages under their full names, such as `.fulcrum.v1.Receipt`.
    fn add(&mut self, scope: &str, messages: &'a [DescriptorProto]) {
        for message in messages {
            let name = format!("{scope}.{}", message.name());
            self.add(&name, &message.nested_type);
            self.by_name.insert(name, message);
        }
    }

    fn message_type(&self, name: &str) -> Option<MessageType> {
        self.by_name.keys().position(|known| known == name)
    }

    /// Returns the fields of a message, indexed by field number. Unused numbers count as unknown fields.
    fn fields_of(&self, message: &DescriptorProto) -> Vec<Field> {
        let highest_number = message.field.iter().map(FieldDescriptorProto::number).max().unwrap_or(0);
        let mut fields = vec![Field::default(); highest_number as usize + 1];
        for field in &message.field {
            fields[field.number() as usize] = self.describe(field);
        }
        fields
    }

    fn describe(&self, field: &FieldDescriptorProto) -> Field {
        let is_list = field.label() == Label::Repeated;
        let element_bytes = if is_list { COPIES * self.inline_bytes(field, 0) } else { 0 };
        let expansion = match field.r#type() {
            Type::Bytes | Type::Message => 0,
            Type::String => 2 * COPIES,
            _ => element_bytes,
        };

        let is_keyspace = field.name() == "keyspace" && field.r#type() == Type::String;
        Field { message: self.message_type(field.type_name()), element_bytes, expansion, is_keyspace }
    }

    /// Size of one value of a field, without the memory that it points to.
    fn inline_bytes(&self, field: &FieldDescriptorProto, depth: usize) -> usize {
        if let Some(message) = self.by_name.get(field.type_name())
            && depth < DEPTH_MAX
        {
            return self.struct_bytes(message, depth);
        }
        match field.r#type() {
            Type::Bytes | Type::String => HANDLE_BYTES,
            _ => WORD_BYTES,
        }
    }

    /// Size of the struct of a message. A `oneof` is as large as its largest variant.
    fn struct_bytes(&self, message: &DescriptorProto, depth: usize) -> usize {
        let mut plain_bytes = 0;
        let mut oneof_bytes = BTreeMap::new();

        for field in &message.field {
            let bytes = match field.label() {
                Label::Repeated => HANDLE_BYTES,
                _ => self.inline_bytes(field, depth + 1),
            };
            match field.oneof_index {
                None => plain_bytes += bytes,
                Some(oneof) => {
                    let largest = oneof_bytes.entry(oneof).or_insert(0);
                    *largest = bytes.max(*largest);
                }
            }
        }

        (plain_bytes + oneof_bytes.values().sum::<usize>()).max(WORD_BYTES)
    }
}

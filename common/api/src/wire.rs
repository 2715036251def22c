//! The wire format and all conversions to and from it. Protocol cores and storage use no wire types.
//!
//! Conversions *from* the wire trust no input. A missing or unknown field results in a [`Malformed`] that names the
//! field.
//!
//! - [`batch`] - messages that carry many items.
//! - [`decoded_size`] - the memory that a request needs after decoding.
//! - [`types`] - types that all services share.
//! - [`leaderless`] - siblings, clocks and quorums.
//! - [`kv`] - requests and responses of the public key-value API.
//! - [`map`] - cluster map and keyspaces.
//! - [`shard`] - requests and responses between routers and shard-nodes.
//! - [`watch`] - watches.
//! - [`transactions`] - transaction types that all services share.
//! - [`transaction_calls`] - the public transaction API.
//! - [`backup`] - consistent cuts.
//! - [`timeout`] - client deadlines.
//! - [`call_history`] - the earlier attempts of a call, for the metrics.
//! - [`status`] - conversion of errors to gRPC statuses with typed details, and back.

mod admin;
pub mod backup;
pub mod batch;
pub mod call_history;
mod codec;
pub mod decoded_size;
mod group_state;
pub mod kv;
pub mod leaderless;
pub mod map;
pub mod shard;
pub mod staleness;
pub mod status;
pub mod timeout;
pub mod trace;
mod traffic;
pub mod transaction_calls;
pub mod transactions;
pub mod types;
mod unary;
pub mod watch;

pub use admin::{NodeAnswers, ProcessKind};

/// The code of `cargo xtask generate`. The modules follow the protobuf packages.
#[allow(missing_docs, clippy::all, clippy::allow_attributes_without_reason, reason = "generated code")]
mod generated {
    pub mod fulcrum {
        pub mod v1 {
            include!("wire/generated/fulcrum.v1.rs");
        }
        pub mod internal {
            pub mod v1 {
                include!("wire/generated/fulcrum.internal.v1.rs");
            }
        }
    }
}

/// Messages between Fulcrum's own services.
pub use generated::fulcrum::internal::v1 as internal;
/// The public API.
pub use generated::fulcrum::v1;

/// Encoded descriptors of all services, for gRPC reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!("wire/generated/fulcrum.descriptors");

/// Finds a header by its name in lower case. A request has few headers, so this costs less than a lookup, which parses
/// and hashes the name.
fn find_header<'a>(headers: &'a http::HeaderMap, name: &str) -> Option<&'a http::HeaderValue> {
    headers.iter().find_map(|(key, value)| (key.as_str() == name).then_some(value))
}

/// Error for an invalid message. Names the field and the reason.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed message: {0}")]
pub struct Malformed(pub String);

impl Malformed {
    /// A required field is missing.
    #[must_use]
    pub fn missing(field: &str) -> Self {
        Self(format!("{field} is missing"))
    }
}

impl From<fulcrum_types::codec::Malformed> for Malformed {
    fn from(malformed: fulcrum_types::codec::Malformed) -> Self {
        Self(malformed.to_string())
    }
}

impl From<Malformed> for fulcrum_types::RequestError {
    fn from(malformed: Malformed) -> Self {
        fulcrum_types::RequestError::Invalid { reason: malformed.to_string() }
    }
}

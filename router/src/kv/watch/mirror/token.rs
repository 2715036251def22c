//! The token of a mirror. It has all that a router needs to continue, so a lost session only costs time.

use bytes::Bytes;
use fulcrum_api::wire::decoded_size::Method;
use fulcrum_api::wire::v1::{self, watch_request::Keys};
use fulcrum_types::RequestError;
use prost::Message;

/// The contents of a token. Clients cannot read them.
#[derive(Clone, PartialEq, Message)]
pub(super) struct MirrorToken {
    /// Names the session that has sent this token. Each response has a new id, so a repeated call finds no session that
    /// is ahead of it.
    #[prost(fixed64, tag = "1")]
    pub(super) session: u64,
    /// An encoded `WatchRequest` that continues the mirror.
    #[prost(bytes = "bytes", tag = "2")]
    pub(super) watch: Bytes,
    /// Whether a response has had a proof since the load began.
    #[prost(bool, tag = "3")]
    pub(super) has_proof: bool,
    /// The encoded ids of the silent groups, which stay silent in a new session until they respond.
    #[prost(bytes = "bytes", tag = "4")]
    pub(super) silent_groups: Bytes,
}

impl MirrorToken {
    /// An empty token decodes to the default, which starts a load.
    pub(super) fn of(request: &v1::MirrorRequest) -> Result<Self, RequestError> {
        Self::decode(request.token.clone()).map_err(|_| invalid())
    }

    /// Returns the request for a watch that continues at this token.
    pub(super) fn watch_request(&self, request: &v1::MirrorRequest) -> Result<v1::WatchRequest, RequestError> {
        let keys = Some(Keys::Prefix(request.prefix.to_vec().into()));
        let new = v1::WatchRequest { keyspace: request.keyspace.clone(), keys, ..v1::WatchRequest::default() };
        if self.watch.is_empty() {
            return Ok(v1::WatchRequest { include_current: true, ..new });
        }

        // The listener has not measured the lists within these bytes. A slice would keep the request in memory.
        let method = Method::at("/fulcrum.v1.Kv/Watch").expect("the API has watches");
        let (encoded, _) = method.measure(self.watch.to_vec().into()).map_err(|_| invalid())?;
        let resumed = v1::WatchRequest::decode(encoded).map_err(|_| invalid())?;
        if resumed.from.is_none() || !is_same_prefix(&resumed, request) {
            return Err(invalid());
        }
        Ok(v1::WatchRequest { from: resumed.from, ..new })
    }

    pub(super) fn silent_groups(&self) -> impl Iterator<Item = u64> {
        self.silent_groups.as_chunks().0.iter().map(|id| u64::from_be_bytes(*id))
    }

    pub(super) fn encode_groups(groups: &[u64]) -> Bytes {
        groups.iter().flat_map(|id| id.to_be_bytes()).collect()
    }
}

/// Whether a watch follows the keys of a mirror. The router has checked the caller's rights only for those.
pub(super) fn is_same_prefix(watch: &v1::WatchRequest, request: &v1::MirrorRequest) -> bool {
    watch.keyspace == request.keyspace && matches!(&watch.keys, Some(Keys::Prefix(prefix)) if *prefix == request.prefix)
}

fn invalid() -> RequestError {
    let reason = "the token does not belong to a mirror of this keyspace and prefix; call again without it".into();
    RequestError::Invalid { reason }
}

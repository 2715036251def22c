//! The JSON bodies of the requests below `lab/`, and their limits.

use crate::fault::{Direction, Fault, Peers};
use crate::lab::faults::{Part, links_of};
use crate::local_cluster::Topology;
use axum::body::Bytes;
use axum::extract::{FromRequest, Request};
use axum::http::StatusCode;
use fulcrum_console::reply::HttpError;
use fulcrum_types::{Epoch, GroupId, NodeId};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use std::fmt::Display;
use std::ops::RangeInclusive;
use std::time::Duration;

const DELAY_MS: RangeInclusive<u64> = 0..=2000;
pub(super) const CLIENTS: RangeInclusive<u32> = 0..=32;
/// The groups that the ring can add to a keyspace.
pub(super) const ADDED: RangeInclusive<u32> = 0..=3;
/// Offsets of a wall clock, up to one day.
pub(super) const CLOCK_S: RangeInclusive<i64> = -86_400..=86_400;

/// Extracts a JSON body. Unlike [`axum::Json`], it needs no content type, and its errors have the console's form.
pub(super) struct JsonBody<T>(pub(super) T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for JsonBody<T> {
    type Rejection = HttpError;

    async fn from_request(request: Request, state: &S) -> Result<Self, HttpError> {
        let Ok(body) = Bytes::from_request(request, state).await else {
            let message = "the request body is incomplete or larger than 64 KiB; the request was not applied";
            return Err(HttpError::new(StatusCode::PAYLOAD_TOO_LARGE, "INVALID_BODY", message));
        };
        serde_json::from_slice(&body).map(Self).map_err(invalid)
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum NodeAction {
    Kill,
    Pause,
    Restart,
    Isolate,
    Reconnect,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum NodeBody {
    Do(NodeAction),
    /// Sets the offset of the node's wall clock, in seconds.
    ClockS(i64),
    /// Sets whether the node reaches the metadata store.
    Metadata(bool),
}

/// Selects links and their new state. A missing `from` or `to` means all other nodes.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct LinksBody {
    from: Option<u64>,
    to: Option<u64>,
    /// Whether the opposite direction changes too.
    both: bool,
    cut: bool,
    flapping: bool,
    delay_ms: u64,
}

#[derive(Deserialize)]
pub(super) struct UpBody {
    pub(super) up: bool,
}

#[derive(Deserialize)]
pub(super) struct TopologyBody {
    pub(super) id: Topology,
}

#[derive(Deserialize)]
pub(super) struct LoadBody {
    pub(super) clients: u32,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RecordBody {
    pub(super) group: Option<GroupId>,
}

#[derive(Deserialize)]
pub(super) struct DismissBody {
    /// The group and the new epoch of each loss certificate.
    pub(super) losses: Vec<(GroupId, Epoch)>,
}

#[derive(Deserialize)]
pub(super) struct EventsBody {
    /// The position of the first event to return.
    pub(super) from: usize,
}

#[derive(Deserialize)]
pub(super) struct WriteBody {
    pub(super) keyspace: String,
    pub(super) key: String,
    pub(super) value: String,
}

#[derive(Deserialize)]
pub(super) struct RingBody {
    pub(super) keyspace: String,
    pub(super) key: String,
    pub(super) added: u32,
}

impl LinksBody {
    /// Returns the fault of the selected links, and its target.
    pub(super) fn fault(&self, nodes: &[NodeId]) -> Result<(Fault, Part), HttpError> {
        let delay = Duration::from_millis(check_range("delay_ms", self.delay_ms, &DELAY_MS)?);
        let senders = self.from.map_or(Part::Nodes, |from| Part::Node(NodeId(from)));
        let receivers = self.to.map_or(Peers::Nodes, |to| Peers::Node(NodeId(to)));
        let direction = if self.both { Direction::Both } else { Direction::Out };
        if links_of(senders, receivers, direction, nodes).is_empty() {
            return Err(invalid("`from` and `to` must be two different nodes of the lab"));
        }

        let fault = if self.cut {
            Fault::Partition(receivers, direction)
        } else if self.flapping {
            Fault::Flap(receivers, direction)
        } else {
            Fault::Delay(receivers, direction, delay)
        };
        Ok((fault, senders))
    }

    /// Whether the request opens the selected links.
    pub(super) fn is_up(&self) -> bool {
        !self.cut && !self.flapping && self.delay_ms == 0
    }
}

/// Decodes a key in the form of the command line.
pub(super) fn parse_key(text: &str) -> Result<Bytes, HttpError> {
    fulcrum_keys::text::parse_key(text).map_err(|why| invalid(format!("the key is {why}")))
}

fn invalid(reason: impl Display) -> HttpError {
    let message = format!("invalid request: {reason}; nothing was changed");
    HttpError::new(StatusCode::BAD_REQUEST, "INVALID_REQUEST", message)
}

/// Returns the `value` of the field `name` if it lies in `range`.
pub(super) fn check_range<T: PartialOrd + Display>(
    name: &str,
    value: T,
    range: &RangeInclusive<T>,
) -> Result<T, HttpError> {
    if range.contains(&value) {
        Ok(value)
    } else {
        Err(invalid(format!("`{name}` must be between {} and {}", range.start(), range.end())))
    }
}

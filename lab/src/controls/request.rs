//! Decodes the path and the JSON body of a request below `lab/`, and checks their limits.

use super::Rejection;
use crate::faults::Link;
use crate::local_cluster::{Topology, Zone};
use crate::scenarios::{self, Scenario};
use fulcrum_types::{GroupId, NodeId};
use http::StatusCode;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use std::fmt::Display;
use std::ops::RangeInclusive;
use std::time::Duration;

const DELAY_MS: RangeInclusive<u64> = 0..=2000;
const CLIENTS: RangeInclusive<u32> = 0..=32;
/// The groups that the ring can add to a keyspace.
const ADDED: RangeInclusive<u32> = 0..=3;
/// Offsets of a wall clock, up to one day.
const CLOCK_S: RangeInclusive<i64> = -86_400..=86_400;

/// A valid request of the page.
pub(super) enum Control {
    Node(NodeId, NodeAction),
    Clock(NodeId, i64),
    NodeMetadata(NodeId, bool),
    Links(Vec<(NodeId, NodeId)>, Link),
    Metadata(bool),
    Zone(Zone, bool),
    Topology(Topology),
    Coordinator,
    Load(u32),
    Heal,
    Write(WriteBody),
    Scenario(&'static Scenario),
    Tradeoff,
    /// Starts a new recording of a group, or stops recording.
    Record(Option<GroupId>),
    /// Reads the events of the recording, from this position on.
    Events(usize),
    Ring(RingBody),
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum NodeAction {
    Kill,
    Pause,
    Restart,
    Isolate,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum NodeBody {
    Do(NodeAction),
    ClockS(i64),
    Metadata(bool),
}

/// Selects links and their new state. A missing `from` or `to` means all other nodes.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct LinksBody {
    from: Option<u64>,
    to: Option<u64>,
    both: bool,
    cut: bool,
    delay_ms: u64,
}

#[derive(Deserialize)]
struct UpBody {
    up: bool,
}

#[derive(Deserialize)]
struct TopologyBody {
    id: Topology,
}

#[derive(Deserialize)]
struct LoadBody {
    clients: u32,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RecordBody {
    group: Option<GroupId>,
}

#[derive(Deserialize)]
struct EventsBody {
    from: usize,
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

impl Control {
    pub(super) fn decode(path: &str, body: &[u8], nodes: &[NodeId]) -> Result<Self, Rejection> {
        let not_found = || Rejection::new(StatusCode::NOT_FOUND, "NOT_FOUND", "the lab has no such control");
        let route = path.strip_prefix("/lab/").ok_or_else(not_found)?;
        Ok(match route.split_once('/').unwrap_or((route, "")) {
            ("nodes", number) => {
                let node = number.parse().ok().map(NodeId).filter(|node| nodes.contains(node));
                let node = node.ok_or_else(not_found)?;
                match parse(body)? {
                    NodeBody::Do(action) => Self::Node(node, action),
                    NodeBody::ClockS(seconds) => Self::Clock(node, within("clock_s", seconds, &CLOCK_S)?),
                    NodeBody::Metadata(up) => Self::NodeMetadata(node, up),
                }
            }
            ("links", "") => parse::<LinksBody>(body)?.control(nodes)?,
            ("metadata", "") => Self::Metadata(parse::<UpBody>(body)?.up),
            ("zones", zone) => Self::Zone(zone.parse().map_err(|_| not_found())?, parse::<UpBody>(body)?.up),
            ("topology", "") => Self::Topology(parse::<TopologyBody>(body)?.id),
            ("coordinator", "") => Self::Coordinator,
            ("load", "") => Self::Load(within("clients", parse::<LoadBody>(body)?.clients, &CLIENTS)?),
            ("heal", "") => Self::Heal,
            ("write", "") => Self::Write(parse(body)?),
            ("scenarios", id) => Self::Scenario(scenarios::find(id).ok_or_else(not_found)?),
            ("record", "") => Self::Record(parse::<RecordBody>(body)?.group),
            ("events", "") => Self::Events(parse::<EventsBody>(body)?.from),
            ("ring", "") => {
                let ring: RingBody = parse(body)?;
                within("added", ring.added, &ADDED)?;
                Self::Ring(ring)
            }
            ("tradeoff", "") => Self::Tradeoff,
            _ => return Err(not_found()),
        })
    }
}

impl LinksBody {
    fn control(&self, nodes: &[NodeId]) -> Result<Control, Rejection> {
        let link = match (self.cut, within("delay_ms", self.delay_ms, &DELAY_MS)?) {
            (true, _) => Link::Cut,
            (false, 0) => Link::Open,
            (false, delay_ms) => Link::Slow(Duration::from_millis(delay_ms)),
        };
        let selects = |from: NodeId, to: NodeId| {
            self.from.is_none_or(|number| number == from.0) && self.to.is_none_or(|number| number == to.0)
        };
        let mut links = crate::faults::all_links(nodes);
        links.retain(|&(from, to)| selects(from, to) || self.both && selects(to, from));
        if links.is_empty() {
            Err(invalid("`from` and `to` must be two different nodes of the lab"))
        } else {
            Ok(Control::Links(links, link))
        }
    }
}

fn invalid(reason: impl Display) -> Rejection {
    let message = format!("invalid request: {reason}; nothing was changed");
    Rejection::new(StatusCode::BAD_REQUEST, "INVALID_REQUEST", message)
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, Rejection> {
    serde_json::from_slice(body).map_err(invalid)
}

fn within<T: PartialOrd + Display>(name: &str, value: T, range: &RangeInclusive<T>) -> Result<T, Rejection> {
    if range.contains(&value) {
        Ok(value)
    } else {
        Err(invalid(format!("`{name}` must be between {} and {}", range.start(), range.end())))
    }
}

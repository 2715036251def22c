//! The three zones of a local cluster, and the round trips between them.

use fulcrum_types::NodeId;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use strum::{Display, EnumString};

/// The routers' setting `latency_goal`. It suits three regions, because the topology can change at any time. A healthy
/// `sync` write takes up to 160 ms there, and the console reports a slow replica from a quarter of the goal.
pub(super) const LATENCY_GOAL: Duration = Duration::from_millis(800);

/// A zone. Each has a router and every third node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Display, EnumString)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum Zone {
    /// The zone of the first router, and of n1, n4 and n7.
    A,
    /// The zone of n2, n5 and n8. It is near `A`.
    B,
    /// The zone of n3, n6 and n9. It is far from both others.
    C,
}

impl Zone {
    /// All zones.
    pub const ALL: [Self; 3] = [Self::A, Self::B, Self::C];

    /// The zone of a node.
    #[must_use]
    pub fn of(node: NodeId) -> Self {
        Self::ALL[(node.0.saturating_sub(1) % 3) as usize]
    }
}

/// The distances between the zones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Display, EnumString)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum Topology {
    /// No delays.
    #[default]
    OneRoom,
    /// Round trips of 3 ms (a-b), 8 ms (a-c) and 6 ms (b-c).
    ThreeZones,
    /// The zones a and b form one region. Round trips of 3 ms (a-b), 80 ms (a-c) and 80 ms (b-c).
    TwoRegions,
    /// Round trips of 30 ms (a-b), 80 ms (a-c) and 60 ms (b-c).
    ThreeRegions,
}

impl Topology {
    /// All topologies, from near to far.
    pub const ALL: [Self; 4] = [Self::OneRoom, Self::ThreeZones, Self::TwoRegions, Self::ThreeRegions];

    /// The round trip between two zones. Each direction takes half of it.
    #[must_use]
    pub fn round_trip(self, from: Zone, to: Zone) -> Duration {
        let [a_b, a_c, b_c] = match self {
            Self::OneRoom => [0, 0, 0],
            Self::ThreeZones => [3, 8, 6],
            Self::TwoRegions => [3, 80, 80],
            Self::ThreeRegions => [30, 80, 60],
        };
        Duration::from_millis(match (from.min(to), from.max(to)) {
            (Zone::A, Zone::B) => a_b,
            (Zone::A, Zone::C) => a_c,
            (Zone::B, Zone::C) => b_c,
            _ => 0,
        })
    }

    /// The round trips in milliseconds, each with the name of its pair of zones, such as `a-b`.
    #[must_use]
    pub fn round_trips_ms(self) -> [(String, u128); 3] {
        [(Zone::A, Zone::B), (Zone::A, Zone::C), (Zone::B, Zone::C)]
            .map(|(from, to)| (format!("{from}-{to}"), self.round_trip(from, to).as_millis()))
    }
}

//! Three zones, with delays between them. Proxies in this process delay all traffic between the servers.

use anyhow::{Result, bail};
use fulcrum_test_support::proxies::Proxies;
use std::str::FromStr;
use std::time::Duration;

/// The number of a zone. Node 1 is in zone 1.
pub(super) type Zone = u64;
pub(super) const A: Zone = 1;
pub(super) const B: Zone = 2;
pub(super) const C: Zone = 3;
/// The zone of the metadata store. The scenarios take away zone a, so the store survives.
pub(super) const STORE_ZONE: Zone = B;

/// Returns the name under which the servers know a zone.
pub(super) fn zone_name(zone: Zone) -> String {
    format!("zone-{zone}")
}

/// The round trips a-b, a-c and b-c, in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RoundTrips([u32; 3]);

impl Default for RoundTrips {
    fn default() -> Self {
        Self([30, 80, 60])
    }
}

impl FromStr for RoundTrips {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let numbers: Vec<u32> = text.split(',').map(str::parse).collect::<Result<_, _>>()?;
        let Ok(round_trips) = numbers.try_into() else {
            bail!("give three numbers, such as 30,80,60");
        };
        Ok(Self(round_trips))
    }
}

impl RoundTrips {
    /// Returns the same round trip between all zones.
    pub(super) const fn equal(milliseconds: u32) -> Self {
        Self([milliseconds; 3])
    }

    /// Returns the round trip between two zones, in milliseconds.
    pub(super) fn between(self, one: Zone, other: Zone) -> u32 {
        match (one.min(other), one.max(other)) {
            (A, B) => self.0[0],
            (A, C) => self.0[1],
            (B, C) => self.0[2],
            _ => 0,
        }
    }

    /// Returns the time until `count` replicas have answered a replica in `zone`, in milliseconds. That replica counts.
    pub(super) fn to_replicas(self, zone: Zone, count: usize) -> u32 {
        let mut round_trips = [A, B, C].map(|other| self.between(zone, other));
        round_trips.sort_unstable();
        round_trips[count - 1]
    }
}

/// The links between the zones.
pub(super) struct Zones {
    pub(super) proxies: Proxies<Zone>,
    round_trips: RoundTrips,
}

impl Zones {
    pub(super) fn new(round_trips: RoundTrips) -> Self {
        let zones = Self { proxies: Proxies::default(), round_trips };
        zones.restore();
        zones
    }

    /// Blocks all links of a zone.
    pub(super) fn cut_off(&self, zone: Zone) {
        for other in [A, B, C].into_iter().filter(|other| *other != zone) {
            self.proxies.partition((zone, other));
            self.proxies.partition((other, zone));
        }
    }

    /// Opens all links. Each direction takes half of its round trip.
    pub(super) fn restore(&self) {
        for link in [(A, B), (B, A), (A, C), (C, A), (B, C), (C, B)] {
            self.proxies.mend(link);
            self.proxies.delay(link, Duration::from_millis(self.round_trips.between(link.0, link.1).into()) / 2);
        }
    }
}

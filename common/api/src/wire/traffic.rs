//! Request rates and hot slots.

use super::v1;
use fulcrum_types::{Rate, SLOTS, Slot, Traffic};

impl From<&Traffic> for v1::Traffic {
    fn from(traffic: &Traffic) -> Self {
        let slots = traffic.hot_slots.iter().map(|(slot, rate)| v1::traffic::Slot {
            slot: slot.0.into(),
            requests_per_second: rate.requests,
            bytes_per_second: rate.bytes,
        });
        Self {
            requests_per_second: traffic.total.requests,
            bytes_per_second: traffic.total.bytes,
            hot_slots: slots.collect(),
        }
    }
}

/// Skips slots that do not exist.
impl From<&v1::Traffic> for Traffic {
    fn from(wire: &v1::Traffic) -> Self {
        let rate = |requests, bytes| Rate { requests, bytes };
        let slots = wire.hot_slots.iter().filter_map(|hot| {
            let slot = u16::try_from(hot.slot).ok().filter(|slot| *slot < SLOTS)?;
            Some((Slot(slot), rate(hot.requests_per_second, hot.bytes_per_second)))
        });
        Self::new(rate(wire.requests_per_second, wire.bytes_per_second), slots)
    }
}

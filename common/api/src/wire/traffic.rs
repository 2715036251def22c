//! Conversions of the request rates and hot slots that replicas report in their status.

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
            wide_scan_rows_per_second: traffic.wide_scans.requests,
            wide_scan_bytes_per_second: traffic.wide_scans.bytes,
        }
    }
}

/// Skips slots that do not exist.
impl From<&v1::Traffic> for Traffic {
    fn from(wire: &v1::Traffic) -> Self {
        let total = Rate { requests: wire.requests_per_second, bytes: wire.bytes_per_second };
        let wide_scans = Rate { requests: wire.wide_scan_rows_per_second, bytes: wire.wide_scan_bytes_per_second };
        Self { wide_scans, ..Self::new(total, wire.hot_slots.iter().filter_map(hot_slot_from_wire)) }
    }
}

fn hot_slot_from_wire(wire: &v1::traffic::Slot) -> Option<(Slot, Rate)> {
    let slot = u16::try_from(wire.slot).ok().filter(|slot| *slot < SLOTS)?;
    Some((Slot(slot), Rate { requests: wire.requests_per_second, bytes: wire.bytes_per_second }))
}

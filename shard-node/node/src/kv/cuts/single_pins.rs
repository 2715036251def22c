//! Pins without a pause. Each serves one reader, so a replica takes them only while it has ample room. Beyond that,
//! the readers share cuts, whose limits are fair to the access tokens.

use super::{Cuts, PinClass, Rate};
use crate::context::NodeContext;
use crate::kv::replica::{LocalReplica, invalid};
use fulcrum_storage::{PinRoom, Store};
use fulcrum_types::{ClusterVersion, CutAnswer, CutPause, CutPin, CutRetention, Mono, RequestError};
use std::time::Duration;

/// Limits the entries that readers can add to the log.
const PIN_RATE: Rate = Rate { every: Duration::from_millis(1), burst: Duration::from_secs(1) };

/// How a primary serves the request for a pin.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum PinPlan {
    /// With a log entry, so that all replicas have the pin.
    Replicated,
    /// Alone. The read ends if this replica is lost.
    Local,
    /// Not at all. The reader must share a cut.
    Crowded,
}

impl Cuts {
    pub(crate) fn plan_pin(
        &mut self,
        replica: &LocalReplica,
        node: &NodeContext,
        now: Mono,
        pin: &CutPin,
    ) -> Result<PinPlan, RequestError> {
        if !replica.log.is_primary() {
            return Err(replica.not_primary(node));
        }
        let room = node.io.store.pin_room();
        let version = replica.machine.cluster_version();
        let is_upgrading = node.map.as_ref().is_some_and(|map| version < map.cluster_version);
        let plan = match pin.retention {
            CutRetention::History => return Err(invalid("a pin must keep the state".into())),
            CutRetention::WholeReads if node.rejects_reader_pins || room == PinRoom::Scarce => PinPlan::Local,
            _ if node.rejects_reader_pins => return Err(invalid("the disk of its primary is almost full".into())),
            _ if version >= ClusterVersion::THIRD => PinPlan::Replicated,
            CutRetention::WholeReads if !is_upgrading => PinPlan::Local,
            _ => return Err(RequestError::NotReady),
        };

        // A local pin is the last resort, so it can also take scarce memory.
        let has_memory = room == PinRoom::Ample || (plan == PinPlan::Local && room == PinRoom::Scarce);
        let has_room = has_memory && !self.is_crowded(PinClass::of(&pause_of(pin)), now);
        Ok(if has_room && PIN_RATE.take(&mut self.pins_covered_at, now) { plan } else { PinPlan::Crowded })
    }

    /// Pins the applied state.
    pub(crate) fn pin_applied(
        &mut self,
        replica: &LocalReplica,
        store: &mut Store,
        now: Mono,
        pin: &CutPin,
    ) -> CutAnswer {
        let pause = pause_of(pin);
        let class = PinClass::of(&pause);
        // A burst passes `plan_pin` before its first entry is applied. Backups allow more, so that they have every pin
        // of their primary.
        let is_full = if replica.log.is_primary() {
            self.is_crowded(class, now)
        } else {
            self.in_use(class, now) >= class.most()
        };
        match replica.machine.describe_pin(&pin.scope) {
            Some(pinned) if !is_full && self.pin(replica, store, now, pause, &pin.scope) => CutAnswer::Pinned(pinned),
            _ => CutAnswer::Resting(Duration::ZERO),
        }
    }
}

/// Returns the label of a pin, which has the form of a pause.
fn pause_of(pin: &CutPin) -> CutPause {
    CutPause {
        id: pin.reader,
        duration: Duration::ZERO,
        readers: vec![pin.reader],
        is_limited: true,
        retention: pin.retention,
    }
}

//! The waits that must outlast a failover of a keyspace with the default timing.

use std::time::Duration;

/// How long the metadata store stays down after the voting groups have recovered.
pub(crate) const OUTAGE_CONTINUES: Duration = Duration::from_millis(1500);
/// Deadline of a write at an isolated node.
pub(crate) const ISOLATED_WRITE_WITHIN: Duration = Duration::from_secs(2);
/// The delay of messages that arrive in a later epoch, in every topology.
pub(crate) const OLD_EPOCH_DELAY: Duration = Duration::from_secs(3);
/// Maximum duration of a failover in a scenario, from the moment at which the faults allow it.
pub(crate) const FAILOVER_WITHIN: Duration = Duration::from_secs(10);
/// Shortest wait of the trade-off matrix for the failovers after a fault.
pub(crate) const FAILOVER_WAIT_MIN: Duration = Duration::from_secs(2);
/// Longest such wait, for an overloaded machine.
pub(crate) const FAILOVER_WAIT_MAX: Duration = Duration::from_secs(15);

const _: () = assert!(FAILOVER_WAIT_MIN.as_millis() < FAILOVER_WAIT_MAX.as_millis());

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checked_load::bank;
    use fulcrum_cluster::Timing;

    #[test]
    fn each_wait_outlasts_the_grace_period() {
        let waits = [
            OUTAGE_CONTINUES,
            ISOLATED_WRITE_WITHIN,
            OLD_EPOCH_DELAY,
            FAILOVER_WITHIN,
            FAILOVER_WAIT_MIN,
            bank::DEADLINE,
        ];
        let Timing { heartbeat, grace, .. } = Timing::default();
        assert!(waits.iter().all(|wait| *wait > heartbeat + grace), "{waits:?}");
    }
}

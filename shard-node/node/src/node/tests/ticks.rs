//! Tests which ticks of the node reach a replica.

use super::fake::*;
use crate::event::Event;
use fulcrum_replication::Input;
use fulcrum_types::*;
use std::ops::Range;

impl Bench {
    /// Ticks the node every 25 ms. Returns the times of the ticks that the core has received.
    fn received_ticks(&mut self, period_ms: Range<u64>, disk_healthy: bool) -> Vec<u64> {
        let is_received = |ms: &u64| {
            self.handle(*ms, Event::Tick { disk_healthy });
            self.iterate(*ms);
            self.inputs().iter().any(|input| matches!(input, Input::Tick { .. }))
        };
        period_ms.step_by(25).filter(is_received).collect()
    }
}

#[test]
fn a_replica_gets_a_tick_only_for_a_timer_an_unhealthy_disk_or_after_500_ms() {
    let mut bench = Bench::new(options(Mode::Sync, Fsync::Always));
    *bench.stage.next_tick.lock().unwrap() = at(60_000).mono;
    assert_eq!(bench.received_ticks(0..1_100, true), [0, 500, 1_000]);
    assert_eq!(bench.received_ticks(1_100..1_150, false), [1_100, 1_125]);
    assert!(bench.received_ticks(1_150..1_200, true).is_empty());

    // An event starts an earlier timer.
    *bench.stage.next_tick.lock().unwrap() = at(1_250).mono;
    bench.handle(1_200, Event::LeaseGone { group: GROUP, node: NodeId(2) });
    bench.iterate(1_200);
    assert_eq!(bench.received_ticks(1_200..1_275, true), [1_250]);
}

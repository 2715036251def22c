//! Creates random fault schedules from a seed. Several faults can be present at the same time.
//!
//! At most two of five nodes have a fault at the same time, so a majority always works. In addition, a router or etcd
//! is killed once.

use crate::faults::FaultTarget;
use crate::scenario::{Event, Plan};
use fastrand::Rng;
use fulcrum_lab::fault::{Direction, Fault, Peers};
use std::time::Duration;

const FIRST_AT: u64 = 800;
/// Length of the final period of a schedule, in milliseconds. No new fault starts in this period, so that the load also
/// runs while the cluster recovers.
const CALM: u64 = 3_000;

/// Creates a schedule for a load of this duration.
#[must_use]
pub fn random(rng: &mut Rng, load: Duration) -> Plan {
    let end = u64::try_from(load.as_millis()).unwrap_or(u64::MAX).saturating_sub(CALM);
    let mut events = Vec::new();
    // Create two sequences of faults. Within each, only one fault is present at a time.
    for target in [FaultTarget::Primary, FaultTarget::Backup] {
        let mut at = FIRST_AT + rng.u64(..1_500);
        while at < end {
            let lasts = 300 + rng.u64(..3_200);
            events.push(Event {
                at: Duration::from_millis(at),
                fault: fault(rng),
                target,
                lasts: Some(Duration::from_millis(lasts.min(end + CALM / 2 - at))),
            });
            at += lasts + 400 + rng.u64(..2_500);
        }
    }
    let target = [FaultTarget::Router, FaultTarget::Etcd][rng.usize(..2)];
    events.push(Event {
        at: Duration::from_millis(FIRST_AT + rng.u64(..end.saturating_sub(FIRST_AT).max(1))),
        fault: Fault::Kill,
        target,
        lasts: Some(Duration::from_millis(500 + rng.u64(..1_500))),
    });
    Plan { events, load }
}

/// Creates a schedule of single faults, with 3 to 6 s between them. A split needs all replicas of its group, so splits
/// resume in these gaps, and the next fault hits them.
#[must_use]
pub fn with_gaps(rng: &mut Rng, load: Duration) -> Plan {
    let mut events = Vec::new();
    let mut at = Duration::from_millis(FIRST_AT + rng.u64(..1_500));
    while at + Duration::from_millis(CALM) < load {
        let (target, fault) = match rng.u8(..6) {
            0 => (FaultTarget::Etcd, Fault::Kill),
            1 | 2 => (FaultTarget::Backup, fault(rng)),
            _ => (FaultTarget::Primary, fault(rng)),
        };
        let lasts = Duration::from_millis(rng.u64(300..CALM));
        events.push(Event { at, fault, target, lasts: Some(lasts) });
        at += lasts + Duration::from_millis(rng.u64(3_000..6_000));
    }
    Plan { events, load }
}

fn fault(rng: &mut Rng) -> Fault {
    let way = [Direction::Both, Direction::In, Direction::Out][rng.usize(..3)];
    match rng.u64(..11) {
        0 | 1 => Fault::Kill,
        2 | 3 => Fault::Pause,
        4 => Fault::Partition(Peers::All, way),
        5 => Fault::Partition(Peers::Nodes, way),
        6 => Fault::Partition(Peers::SomeNodes, way),
        7 => Fault::Partition(Peers::Etcd, way),
        8 => Fault::StallSync,
        9 => Fault::Drain,
        _ => Fault::KillUnheard,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn at_most_two_nodes_have_a_fault_at_once_and_all_faults_end_before_the_load() {
        let load = Duration::from_secs(14);
        for seed in 0..200 {
            let plan = random(&mut Rng::with_seed(seed), load);
            let end = |event: &Event| event.at + event.lasts.unwrap_or(load);
            assert!(plan.events.iter().all(|event| end(event) < load), "{seed}");
            for event in &plan.events {
                let nodes = plan
                    .events
                    .iter()
                    .filter(|other| matches!(other.target, FaultTarget::Primary | FaultTarget::Backup));
                let at_once = nodes.filter(|other| other.at <= event.at && event.at < end(other));
                assert!(at_once.count() <= 2, "{seed}: {event:?}");
            }
        }
    }
}

//! The plan of each scenario: which faults it injects, and when.

use super::{Event, Plan, PlanParameters, ms};
use crate::faults::FaultTarget;
use crate::schedule;
use fastrand::Rng;
use fulcrum_lab::fault::{Direction, FLAP, Fault, MachineFault, Peers};
use fulcrum_types::NodeId;
use std::time::Duration;

/// Returns `time` plus a random delay of less than 600 ms. The seed determines the delay.
fn about(rng: &mut Rng, time: Duration) -> Duration {
    time + ms(rng.u64(..600))
}

fn once(rng: &mut Rng, fault: Fault, target: FaultTarget, lasts: Duration, load: Duration) -> Plan {
    let event = Event { at: about(rng, ms(1_200)), fault, target, lasts: Some(lasts) };
    Plan { events: vec![event], load }
}

pub(super) fn kill_primary(rng: &mut Rng, _: &PlanParameters) -> Plan {
    once(rng, Fault::Kill, FaultTarget::Primary, ms(4_000), ms(8_000))
}

pub(super) fn pause_long(rng: &mut Rng, _: &PlanParameters) -> Plan {
    once(rng, Fault::Pause, FaultTarget::Primary, ms(4_500), ms(8_500))
}

pub(super) fn short_stalls(rng: &mut Rng, parameters: &PlanParameters) -> Plan {
    let load = parameters.run_time.unwrap_or(ms(10_000));
    let mut events = Vec::new();
    let mut at = about(rng, ms(500));
    let mut turn = rng.u64(..parameters.nodes);
    while at + ms(1_500) < load {
        events.push(Event {
            at,
            fault: Fault::Pause,
            target: FaultTarget::Node(NodeId(turn % parameters.nodes + 1)),
            lasts: Some(ms(200 + rng.u64(..200))),
        });
        turn += 1;
        at += ms(1_000 + rng.u64(..600));
    }
    Plan { events, load }
}

pub(super) fn blackhole(rng: &mut Rng, _: &PlanParameters) -> Plan {
    once(rng, Fault::ISOLATE, FaultTarget::Primary, ms(4_500), ms(8_500))
}

pub(super) fn partition_peers(rng: &mut Rng, _: &PlanParameters) -> Plan {
    once(rng, Fault::Partition(Peers::Nodes, Direction::Both), FaultTarget::Primary, ms(4_500), ms(8_500))
}

pub(super) fn partition_some(rng: &mut Rng, _: &PlanParameters) -> Plan {
    once(rng, Fault::Partition(Peers::SomeNodes, Direction::Both), FaultTarget::Primary, ms(4_500), ms(8_500))
}

pub(super) fn one_way(rng: &mut Rng, _: &PlanParameters) -> Plan {
    let way = match rng.u64(..2) {
        0 => Direction::Out,
        _ => Direction::In,
    };
    once(rng, Fault::Partition(Peers::Nodes, way), FaultTarget::Primary, ms(4_500), ms(8_500))
}

pub(super) fn flapping_link(rng: &mut Rng, parameters: &PlanParameters) -> Plan {
    const FLAPS: u32 = 6;
    let period = 2 * FLAP;
    let first = about(rng, ms(1_200));
    let target = FaultTarget::Node(NodeId(rng.u64(1..=parameters.nodes)));
    let fault = Fault::Partition(Peers::Nodes, Direction::Both);
    let events = (0..FLAPS).map(|flap| Event { at: first + period * flap, fault, target, lasts: Some(FLAP) });
    Plan { events: events.collect(), load: first + period * FLAPS }
}

pub(super) fn partition_etcd(rng: &mut Rng, _: &PlanParameters) -> Plan {
    // The partition lasts 12 s, which is longer than the node's 10 s lease in the metadata store.
    once(rng, Fault::Partition(Peers::Etcd, Direction::Both), FaultTarget::Primary, ms(12_000), ms(15_000))
}

pub(super) fn partition_routers(rng: &mut Rng, _: &PlanParameters) -> Plan {
    once(rng, Fault::Partition(Peers::Routers, Direction::Both), FaultTarget::Primary, ms(3_500), ms(8_000))
}

pub(super) fn cut_off_router(rng: &mut Rng, _: &PlanParameters) -> Plan {
    // The fault outlasts the 10 s in which all clients must leave the router.
    once(rng, Fault::ISOLATE, FaultTarget::Router, ms(15_000), ms(20_000))
}

pub(super) fn etcd_down(rng: &mut Rng, parameters: &PlanParameters) -> Plan {
    let lasts = parameters.run_time.unwrap_or(ms(60_000));
    once(rng, Fault::Kill, FaultTarget::Etcd, lasts, lasts + ms(5_000))
}

/// Kills etcd, then kills two primaries while etcd is down. A group of five replicas tolerates the loss of both nodes.
pub(super) fn etcd_down_failover(rng: &mut Rng, _: &PlanParameters) -> Plan {
    let mut plan = once(rng, Fault::Kill, FaultTarget::Etcd, ms(60_000), ms(68_000));
    // The first kill comes after the leases of the nodes in etcd have expired, which takes 10 s.
    let kills = [15_000, 35_000].map(|at| Event {
        at: about(rng, ms(at)),
        fault: Fault::Kill,
        target: FaultTarget::Primary,
        lasts: Some(ms(64_000 - at)),
    });
    plan.events.extend(kills);
    plan
}

/// How long the links of `partial-links` stay blocked.
pub const PARTIAL_LINKS_LAST: Duration = ms(7_000);

pub(super) fn partial_links(rng: &mut Rng, _: &PlanParameters) -> Plan {
    let fault = Fault::KillLeavingHub;
    once(rng, fault, FaultTarget::Primary, PARTIAL_LINKS_LAST, ms(15_000))
}

pub(super) fn minority_side(rng: &mut Rng, _: &PlanParameters) -> Plan {
    once(rng, Fault::Minority, FaultTarget::Primary, ms(7_000), ms(11_000))
}

pub(super) fn disk_full(rng: &mut Rng, _: &PlanParameters) -> Plan {
    // The fault outlasts the 10 s in which the groups must continue without the node.
    once(rng, Fault::FillDisk, FaultTarget::Primary, ms(13_000), ms(18_000))
}

pub(super) fn fsync_stall(rng: &mut Rng, _: &PlanParameters) -> Plan {
    once(rng, Fault::StallSync, FaultTarget::Primary, ms(4_000), ms(8_000))
}

pub(super) fn fsync_error(rng: &mut Rng, _: &PlanParameters) -> Plan {
    once(rng, Fault::FailSync, FaultTarget::Primary, ms(4_000), ms(8_000))
}

pub(super) fn slow_links(rng: &mut Rng, _: &PlanParameters) -> Plan {
    let by = ms(30 + rng.u64(..90));
    once(rng, Fault::Delay(Peers::All, Direction::Both, by), FaultTarget::Primary, ms(6_000), ms(12_000))
}

pub(super) fn clock_jump(rng: &mut Rng, _: &PlanParameters) -> Plan {
    let hours = i64::try_from(1 + rng.u64(..5)).unwrap_or(1) * 3_600;
    let seconds = if rng.bool() { hours } else { -hours };
    once(rng, Fault::JumpClock(seconds), FaultTarget::Primary, ms(4_000), ms(8_000))
}

pub(super) fn drain(rng: &mut Rng, _: &PlanParameters) -> Plan {
    once(rng, Fault::Drain, FaultTarget::Primary, ms(3_000), ms(8_000))
}

pub(super) fn rolling_restart(rng: &mut Rng, parameters: &PlanParameters) -> Plan {
    let (down, apart) = (ms(400), ms(4_000));
    let first = about(rng, ms(1_000));
    let events = (0..parameters.nodes).map(|node| Event {
        at: first + apart * u32::try_from(node).unwrap_or(0),
        fault: Fault::Drain,
        target: FaultTarget::Node(NodeId(node + 1)),
        lasts: Some(down),
    });
    Plan { events: events.collect(), load: first + apart * u32::try_from(parameters.nodes).unwrap_or(1) }
}

pub(super) fn kill_catching_up(rng: &mut Rng, _: &PlanParameters) -> Plan {
    let first = about(rng, ms(1_000));
    let back = first + ms(3_000);
    let event = |at, target, lasts| Event { at, fault: Fault::Kill, target, lasts: Some(lasts) };
    let again = back + ms(150 + rng.u64(..700));
    let events = vec![
        event(first, FaultTarget::Backup, ms(3_000)),
        event(again, FaultTarget::Same, ms(1_000)),
        event(again + ms(1_300 + rng.u64(..500)), FaultTarget::Primary, ms(2_500)),
    ];
    Plan { events, load: ms(12_000) }
}

pub(super) fn kill_router(rng: &mut Rng, _: &PlanParameters) -> Plan {
    let mut plan = once(rng, Fault::Kill, FaultTarget::Router, ms(1_500), ms(9_000));
    plan.events.push(Event { at: about(rng, ms(4_500)), lasts: Some(ms(1_500)), ..plan.events[0] });
    plan
}

pub(super) fn async_tail(rng: &mut Rng, _: &PlanParameters) -> Plan {
    once(rng, Fault::KillUnheard, FaultTarget::Primary, ms(4_000), ms(8_000))
}

pub(super) fn lost_disk(rng: &mut Rng, _: &PlanParameters) -> Plan {
    once(rng, Fault::LoseDisk, FaultTarget::Primary, ms(4_000), ms(14_000))
}

pub(super) fn machine_pause(rng: &mut Rng, _: &PlanParameters) -> Plan {
    let fault = Fault::Machine(MachineFault::Pause);
    once(rng, fault, FaultTarget::Primary, ms(8_000), ms(14_000))
}

pub(super) fn machine_restart(rng: &mut Rng, _: &PlanParameters) -> Plan {
    let fault = Fault::Machine(MachineFault::Restart);
    once(rng, fault, FaultTarget::Primary, ms(4_000), ms(14_000))
}

pub(super) fn machine_drain(rng: &mut Rng, _: &PlanParameters) -> Plan {
    let fault = Fault::Machine(MachineFault::Drain);
    once(rng, fault, FaultTarget::Primary, ms(4_000), ms(14_000))
}

pub(super) fn rollout(rng: &mut Rng, _: &PlanParameters) -> Plan {
    let mut plan = once(rng, Fault::RollOut, FaultTarget::Nodes, ms(1_000), ms(14_000));
    // Also replace the routers. The tool injects one fault at a time, so the router rollout starts only after all nodes
    // have been replaced.
    plan.events.push(Event { at: about(rng, ms(4_000)), target: FaultTarget::Router, ..plan.events[0] });
    plan
}

pub(super) fn random(rng: &mut Rng, parameters: &PlanParameters) -> Plan {
    let load = parameters.run_time.unwrap_or(ms(14_000));
    schedule::random(rng, load)
}

pub(super) fn random_with_gaps(rng: &mut Rng, parameters: &PlanParameters) -> Plan {
    schedule::with_gaps(rng, parameters.run_time.unwrap_or(ms(40_000)))
}

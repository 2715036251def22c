//! Measures availability, failures, pauses in writes, and the time from a fault to the first acknowledged write.

use crate::faults::{InjectedFault, replaces_target};
use fulcrum_lab::checked_load::{OperationKind, Sample};
use fulcrum_types::GroupId;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Number of successful operations and of all operations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Share {
    /// Operations that succeeded before their deadline.
    pub succeeded: u64,
    /// All operations.
    pub all: u64,
}

impl Share {
    fn add(&mut self, succeeded: bool) {
        self.all += 1;
        self.succeeded += u64::from(succeeded);
    }

    /// Adds the counts of `other` to the counts of `self`, and returns the result.
    #[must_use]
    pub fn and(self, other: Share) -> Share {
        Share { succeeded: self.succeeded + other.succeeded, all: self.all + other.all }
    }

    /// Returns the fraction of operations that succeeded, from 0 to 1. Returns `None` if there were no operations.
    #[must_use]
    pub fn ratio(self) -> Option<f64> {
        (self.all > 0).then(|| self.succeeded as f64 / self.all as f64)
    }
}

/// Availability from the first fault to the end of the load. Groups whose primary had a fault are counted separately.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Availability {
    /// Reads of groups whose primary had a fault.
    pub hit_reads: Share,
    /// Writes to groups whose primary had a fault.
    pub hit_writes: Share,
    /// Reads of groups whose primary had no fault.
    pub other_reads: Share,
    /// Writes to groups whose primary had no fault.
    pub other_writes: Share,
}

impl Availability {
    /// Returns the availability of all operations.
    #[must_use]
    pub fn all(self) -> Share {
        self.hit_reads.and(self.hit_writes).and(self.other_reads).and(self.other_writes)
    }

    /// Adds the numbers of another run.
    #[must_use]
    pub fn and(self, other: Availability) -> Availability {
        Availability {
            hit_reads: self.hit_reads.and(other.hit_reads),
            hit_writes: self.hit_writes.and(other.hit_writes),
            other_reads: self.other_reads.and(other.other_reads),
            other_writes: self.other_writes.and(other.other_writes),
        }
    }
}

/// The measurements of one run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Measurements {
    /// Number of operations of probes and clients.
    pub operations: u64,
    /// Time from a fault to the first acknowledged write, in milliseconds. Has one entry for each group whose primary
    /// the fault took out of service.
    pub first_acks_ms: Vec<u64>,
    /// Groups that never acknowledged a write again after a fault.
    pub never_again: Vec<u64>,
    /// Longest time that any one group went without an acknowledged write, in milliseconds.
    pub longest_pause_ms: u64,
    /// The group with the longest pause.
    #[serde(default)]
    pub paused_group: u64,
    /// Start of the longest pause, in milliseconds after the start of the load.
    #[serde(default)]
    pub paused_at_ms: u64,
    /// The longest pause from the start of the last fault on, in milliseconds.
    #[serde(default)]
    pub last_pause_ms: u64,
    /// Time from the first fault to the start of the last operation that failed, in milliseconds.
    #[serde(default)]
    pub last_failure_ms: u64,
    /// Availability after the first fault.
    pub availability: Availability,
    /// Number of failed operations, by error code.
    pub failures: BTreeMap<String, u64>,
    /// Number of failed transactions, by error code.
    #[serde(default)]
    pub transaction_failures: BTreeMap<String, u64>,
}

/// Computes the measurements. `from` and `to` are the start and the end of the load.
#[must_use]
pub fn measure(samples: &[Sample], injected: &[InjectedFault], from: u64, to: u64) -> Measurements {
    let hit: BTreeSet<GroupId> = injected.iter().flat_map(|injected| injected.led.iter().copied()).collect();
    let first_fault = injected.iter().map(|injected| injected.at).min().unwrap_or(from);
    let last_fault = injected.iter().map(|injected| injected.at).max().unwrap_or(from);
    let pause = longest_pause(samples, from, to);
    let mut measured = Measurements {
        operations: samples.len() as u64,
        longest_pause_ms: millis(pause.length),
        last_pause_ms: millis(longest_pause(samples, last_fault, to).length),
        paused_group: pause.group.number(),
        paused_at_ms: millis(pause.at.saturating_sub(from)),
        ..Measurements::default()
    };
    for sample in samples {
        if let Some(error) = sample.error {
            *measured.failures.entry(error.to_owned()).or_default() += 1;
            measured.last_failure_ms = measured.last_failure_ms.max(millis(sample.began.saturating_sub(first_fault)));
        }
        if sample.ended < first_fault {
            continue;
        }
        let availability = &mut measured.availability;
        let share = match (hit.contains(&sample.group), sample.kind) {
            (true, OperationKind::Read) => &mut availability.hit_reads,
            (true, OperationKind::Write) => &mut availability.hit_writes,
            (false, OperationKind::Read) => &mut availability.other_reads,
            (false, OperationKind::Write) => &mut availability.other_writes,
        };
        share.add(sample.error.is_none());
    }
    // Skip groups without probe clients, such as the groups of the bank keyspace. They have no samples to measure.
    let sampled_groups: BTreeSet<GroupId> = samples.iter().map(|sample| sample.group).collect();
    for injected in injected.iter().filter(|injected| replaces_target(injected.fault)) {
        for group in injected.led.intersection(&sampled_groups) {
            match first_ack(samples, injected, *group) {
                Some(after) => measured.first_acks_ms.push(after),
                None => measured.never_again.push(group.0),
            }
        }
    }
    measured.first_acks_ms.sort_unstable();
    measured
}

/// Counts the `seen` epochs that are newer than the epoch of their group `before` the run.
///
/// The difference between two epochs would be too high, because a restarted voter can skip 100 of them.
#[must_use]
pub fn count_failovers(before: &BTreeMap<GroupId, u64>, seen: &BTreeSet<(GroupId, u64)>) -> u64 {
    seen.iter().filter(|(group, epoch)| before.get(group).is_some_and(|first| epoch > first)).count() as u64
}

fn is_ack(sample: &Sample) -> bool {
    sample.kind == OperationKind::Write && sample.error.is_none()
}

/// Returns the milliseconds from a fault to the first write acknowledged by a node that does not have the fault.
fn first_ack(samples: &[Sample], injected: &InjectedFault, group: GroupId) -> Option<u64> {
    let by_another = |sample: &&Sample| sample.replica.is_none_or(|replica| !injected.nodes.contains(&replica));
    let acks = samples.iter().filter(|sample| is_ack(sample) && sample.group == group);
    let after = acks.filter(by_another).filter(|sample| sample.ended >= injected.at);
    after.map(|sample| millis(sample.ended - injected.at)).min()
}

/// An interval in which a group acknowledged no write.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Pause {
    length: u64,
    at: u64,
    group: GroupId,
}

/// Returns the longest interval in which a group acknowledged no write. Considers only groups that clients wrote to.
fn longest_pause(samples: &[Sample], from: u64, to: u64) -> Pause {
    let mut acks: BTreeMap<GroupId, Vec<u64>> = BTreeMap::new();
    for sample in samples.iter().filter(|sample| sample.kind == OperationKind::Write) {
        let acks = acks.entry(sample.group).or_default();
        if is_ack(sample) {
            acks.push(sample.ended);
        }
    }
    let longest = acks.into_iter().filter_map(|(group, mut acks)| {
        acks.extend([from, to]);
        acks.retain(|at| (from..=to).contains(at));
        acks.sort_unstable();
        let pause = |pair: &[u64]| Pause { length: pair[1] - pair[0], at: pair[0], group };
        acks.windows(2).map(pause).max()
    });
    longest.max().unwrap_or_default()
}

fn millis(nanos: u64) -> u64 {
    u64::try_from(Duration::from_nanos(nanos).as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::Member;
    use fulcrum_lab::fault::Fault;
    use fulcrum_types::NodeId;

    const MS: u64 = 1_000_000;

    fn write(began: u64, ended: u64, replica: u64, error: Option<&'static str>) -> Sample {
        Sample {
            kind: OperationKind::Write,
            group: GroupId(1),
            began: began * MS,
            ended: ended * MS,
            replica: error.is_none().then_some(NodeId(replica)),
            error,
        }
    }

    fn injected(fault: Fault, at: u64) -> InjectedFault {
        InjectedFault {
            fault,
            member: Member::Node(NodeId(1)),
            at: at * MS,
            nodes: [NodeId(1), NodeId(101)].into(),
            led: [GroupId(1), GroupId(2), GroupId(3)].into(),
            links: Vec::new(),
        }
    }

    #[test]
    fn only_an_acknowledgement_from_another_node_ends_a_failover() {
        let samples = [
            write(80, 90, 1, None),
            // This request was in flight when the fault was injected.
            write(99, 101, 1, None),
            // The other node of the pod has the fault too.
            write(100, 102, 101, None),
            write(110, 2_110, 1, Some("UNAVAILABLE")),
            write(2_120, 2_130, 2, None),
            write(2_140, 2_150, 2, None),
            Sample { group: GroupId(2), ..write(110, 1_110, 1, Some("UNAVAILABLE")) },
        ];
        let measured = measure(&samples, &[injected(Fault::Kill, 100)], 0, 2_200 * MS);
        assert_eq!(measured.first_acks_ms, [2_030]);
        assert_eq!(measured.never_again, [2]);
        assert_eq!(measured.longest_pause_ms, 2_200, "the second group acknowledges no write");
        assert_eq!(measured.failures, BTreeMap::from([("UNAVAILABLE".to_owned(), 2)]));
        assert_eq!(measured.last_failure_ms, 10);
        let writes = measured.availability.hit_writes;
        assert_eq!((writes.succeeded, writes.all), (4, 6), "operations that ended before the fault do not count");
        let drained = measure(&samples, &[injected(Fault::Drain, 100)], 0, 2_200 * MS);
        assert!(drained.first_acks_ms.is_empty() && drained.never_again.is_empty());
    }

    #[test]
    fn skipped_epochs_and_new_groups_are_no_failovers() {
        let before = BTreeMap::from([(GroupId(1), 1), (GroupId(2), 4)]);
        let seen = [(1, 1), (1, 2), (1, 103), (2, 4), (3, 1)].map(|(group, epoch)| (GroupId(group), epoch));
        assert_eq!(count_failovers(&before, &seen.into()), 2);
    }

    #[test]
    fn a_pause_can_last_until_the_end_of_the_load() {
        let measured = measure(&[write(0, 10, 1, None)], &[], 0, 500 * MS);
        assert_eq!(measured.longest_pause_ms, 490);
        assert_eq!(Share::default().ratio(), None);
    }
}

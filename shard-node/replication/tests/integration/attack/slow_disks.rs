//! Replicas whose disks are slow but have not failed.

use super::rig::{Rig, new_group};
use fulcrum_replication::ordered::Body;
use fulcrum_replication::{Effect, Input, Proposal, ProposalId};
use fulcrum_types::{Mode, Mono, NodeId};
use std::collections::BTreeSet;
use std::time::Duration;

/// A primary under load. Each backup has its own delay for acknowledging entries.
struct Load {
    rig: Rig,
    /// Time at which each entry was appended, in milliseconds.
    ordered: Vec<u64>,
    /// Milliseconds that the disks of nodes 1, 2 and 3 need for a write.
    disks: [u64; 3],
    /// Milliseconds between two writes.
    write_every: u64,
    /// A node that does not answer.
    silent: Option<usize>,
    handed_over_to: Option<NodeId>,
    /// Times at which the primary gave up its lease for a successor.
    hand_overs: BTreeSet<Mono>,
}

impl Load {
    fn new() -> Self {
        Self::with_min_in_sync(2)
    }

    fn with_min_in_sync(min_in_sync: usize) -> Self {
        let mut rig = Rig::new(Mode::Sync, |options, _| options.min_in_sync = min_in_sync);
        rig.configure(new_group(&[1, 2, 3]));
        rig.found_with(&[2, 3]);
        let mut load = Self {
            ordered: vec![0; rig.status().last.index.0 as usize],
            rig,
            disks: [5, 5, 5],
            write_every: 100,
            silent: None,
            handed_over_to: None,
            hand_overs: BTreeSet::new(),
        };
        load.run(1_000);
        assert_eq!(load.in_sync(), 3);
        load
    }

    fn in_sync(&self) -> usize {
        self.rig.status().configuration.in_sync.len()
    }

    fn persisted(&self, node: usize) -> u64 {
        let until = self.rig.ms - self.disks[node];
        self.ordered.iter().filter(|at| **at <= until).count() as u64
    }

    fn run(&mut self, ms: u64) {
        for step in 0..ms / 25 {
            self.rig.ms += 25;
            if step * 25 % self.write_every == 0 {
                let commands = vec![Proposal::new(ProposalId(0), "put".into())];
                let before = self.rig.status().last.index;
                self.rig.give(Input::Propose { commands });
                if self.rig.status().last.index > before {
                    self.ordered.push(self.rig.ms);
                }
            }
            let all_durable = self.persisted(0) == self.ordered.len() as u64;
            self.rig.disk_is_busy = !all_durable;
            let mut effects = self.rig.take(Input::Tick { disk_healthy: true });
            for node in [2, 3].into_iter().filter(|node| Some(*node) != self.silent) {
                let version = self.rig.status().version.0;
                let persisted = self.persisted(node - 1);
                effects.extend(self.rig.acknowledge(node as u64, version, persisted));
            }
            self.rig.grant(&effects);
            for effect in &effects {
                if let Effect::Send { to, message, .. } = effect
                    && let Body::TakeOver { given_up_at, .. } = &message.body
                {
                    self.handed_over_to.get_or_insert(*to);
                    self.hand_overs.insert(*given_up_at);
                }
            }
        }
    }
}

#[test]
#[ignore = "slow"]
fn a_slow_backup_leaves_the_in_sync_set_until_it_has_been_fast_for_30_seconds() {
    let mut load = Load::new();
    load.disks = [5, 5, 400];
    load.run(4_000);
    assert_eq!(load.in_sync(), 3, "a backup that is slow for only 4 s must stay");
    load.run(3_000);
    assert_eq!(load.in_sync(), 2);
    load.run(60_000);
    assert_eq!(load.in_sync(), 2, "the backup must stay out while it is slow");
    load.disks = [5, 5, 5];
    load.run(25_000);
    assert_eq!(load.in_sync(), 2);
    load.run(10_000);
    assert_eq!(load.in_sync(), 3);
}

#[test]
#[ignore = "slow"]
fn a_slow_backup_that_is_soon_slow_again_stays_out_for_longer() {
    let mut load = Load::new();
    for out_for in [30_000, 60_000] {
        load.disks = [5, 5, 400];
        load.run(8_000);
        load.disks = [5, 5, 5];
        load.run(out_for - 5_000);
        assert_eq!(load.in_sync(), 2, "{out_for} ms");
        load.run(10_000);
        assert_eq!(load.in_sync(), 3, "{out_for} ms");
    }
}

#[test]
fn a_slow_backup_returns_at_once_if_writes_need_it() {
    let mut load = Load::new();
    load.disks = [5, 5, 400];
    load.run(8_000);
    assert_eq!(load.in_sync(), 2);
    load.silent = Some(2);
    load.run(2_000);
    assert!(load.rig.status().configuration.is_in_sync(NodeId(3)));
    assert_eq!(load.in_sync(), 2);
}

#[test]
fn short_delays_of_a_backup_on_probation_do_not_leave_a_single_member() {
    let mut load = Load::with_min_in_sync(1);
    load.disks = [5, 5, 400];
    load.run(8_000);
    load.disks = [5, 5, 5];
    load.silent = Some(2);
    load.run(3_000);

    load.disks = [5, 5, 400];
    let version = load.rig.status().version;
    load.run(3_000);
    assert!(load.rig.status().configuration.is_in_sync(NodeId(3)));
    assert_eq!(load.rig.status().version, version);
}

#[test]
fn starved_nodes_lose_only_a_disk_that_is_slower_than_their_stalls() {
    let mut load = Load::new();
    load.rig.give(Input::Stall { length: Duration::from_millis(200), replicas: 1 });
    load.disks = [5, 5, 400];
    load.run(8_000);
    assert_eq!(load.in_sync(), 3);
    load.disks = [5, 5, 700];
    load.run(7_000);
    assert_eq!(load.in_sync(), 2);
}

#[test]
#[ignore = "slow"]
fn one_slow_write_of_a_quiet_group_removes_no_replica() {
    for write_every in [1_600, 2_500, 5_000, 7_000] {
        let mut load = Load::new();
        load.write_every = write_every;
        load.disks = [5, 5, 975];
        load.run(write_every);
        load.disks = [5, 5, 5];
        load.run(12_000);
        assert_eq!(load.in_sync(), 3, "a write in {write_every} ms");
        load.disks = [975, 5, 5];
        load.run(write_every);
        load.disks = [5, 5, 5];
        load.run(12_000);
        assert_eq!(load.handed_over_to, None, "a write in {write_every} ms");
    }
}

#[test]
fn a_backup_returns_soon_after_a_partition() {
    let mut load = Load::new();
    load.write_every = 1_000;
    load.silent = Some(3);
    load.run(60_000);
    assert_eq!(load.in_sync(), 2);
    load.silent = None;
    load.run(2_000);
    for _ in 0..10 {
        load.run(1_000);
        assert_eq!(load.in_sync(), 3);
    }
}

#[test]
fn backups_that_are_equally_slow_stay() {
    let mut load = Load::new();
    load.disks = [5, 400, 425];
    load.run(60_000);
    assert_eq!(load.in_sync(), 3);
    assert_eq!(load.handed_over_to, None);
}

#[test]
fn a_slow_primary_hands_over() {
    let mut load = Load::new();
    load.write_every = 400;
    load.disks = [300, 5, 5];
    load.run(4_000);
    assert_eq!(load.handed_over_to, None);
    load.disks = [300, 30, 5];
    load.run(3_000);
    load.disks = [5, 5, 5];
    load.run(500);
    assert_eq!(load.handed_over_to, Some(NodeId(3)), "the fastest backup");
}

#[test]
fn a_slow_primary_rarely_repeats_a_hand_over_that_fails() {
    let mut load = Load::new();
    load.write_every = 400;
    load.disks = [300, 5, 5];
    load.run(60_000);
    let attempts = load.hand_overs.len();
    assert!((1..=3).contains(&attempts), "expected 1 to 3 attempts, each of which stops writes: {attempts}");
}

/// A backup acknowledges a heartbeat only when all earlier entries are durable, so a backup with a slow disk
/// acknowledges late. The primary must not release the backups' promises because of that delay.
#[test]
fn a_primary_with_a_slow_backup_does_not_release_its_promises() {
    let mut rig = Load::new().rig;
    let (version, last) = (rig.status().version.0, rig.status().last.index.0);
    let releases = |effect: &Effect| match effect {
        Effect::Send { message, .. } => matches!(&message.body, Body::Append { heartbeat, .. } if heartbeat.unleased),
        _ => false,
    };
    for step in 1..=200 {
        let effects = rig.pass(25);
        assert!(!effects.iter().any(releases), "after {} ms", step * 25);
        rig.acknowledge(2, version, last);
        if step % 28 == 0 {
            rig.acknowledge_late(3, version, last, 650);
        }
    }
}

#[test]
fn a_far_backup_with_a_fast_disk_stays() {
    let mut load = Load::new();
    load.rig.reported_disk_time = Duration::from_millis(5);
    load.disks = [5, 5, 175];
    load.run(20_000);
    assert_eq!(load.in_sync(), 3);
    load.rig.reported_disk_time = Duration::from_millis(175);
    load.run(7_000);
    assert_eq!(load.in_sync(), 2, "the same delay from a disk must remove the backup");
}

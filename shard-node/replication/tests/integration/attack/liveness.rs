//! Regressions in which no replica was elected, or a learner never joined the in-sync set.

use super::rig::{ME, Rig, append, at, configuration, entries, heartbeat, new_group};
use fulcrum_replication::ordered::{Body, LogExtent};
use fulcrum_replication::{Effect, Header, Input, Proposal, ProposalId};
use fulcrum_types::{BootId, ConfigVersion, DataId, Epoch, Mode, Mono, NodeId};

fn campaigns(effects: &[Effect]) -> bool {
    effects.iter().any(|e| matches!(e, Effect::CompareAndSwap { proposal, .. } if proposal.primary == Some(NodeId(ME))))
}

#[test]
fn an_old_clock_difference_does_not_keep_the_last_member_from_campaigning() {
    let mut rig = Rig::new(Mode::Sync, |_, _| {});
    rig.configure(configuration(3, 1, 2, &[1, 2, 3]));
    for (from, body) in
        [(2, append(at(0, 0), Vec::new(), 0, heartbeat(10))), (3, Body::Canvass { extent: LogExtent::default() })]
    {
        let header = Header {
            mode_change: 0,
            epoch: Epoch(1),
            version: ConfigVersion(3),
            boot: BootId(from * 100),
            data: DataId(from),
            wall_ms: 0,
        };
        rig.hear_as(from, header, body);
    }
    assert!(!campaigns(&rig.pass(2_000)), "both peers report another time, so this clock may be wrong");
    assert!(campaigns(&rig.pass(20_000)), "old clock readings must not count");
}

#[test]
fn a_chosen_successor_with_a_wrong_clock_leads_if_no_other_member_can() {
    let mut rig = Rig::new(Mode::Sync, |_, _| {});
    rig.configure(configuration(3, 1, 2, &[1, 2]));
    let with_other_clock = |from: u64, data: u64| Header {
        mode_change: 0,
        epoch: Epoch(1),
        version: ConfigVersion(3),
        boot: BootId(from * 100),
        data: DataId(data),
        wall_ms: 0,
    };
    let canvass = || Body::Canvass { extent: LogExtent::default() };
    let take_over = Body::TakeOver { last: at(1, 1), given_up_at: Mono(10) };
    rig.hear_as(3, with_other_clock(3, 3), canvass());
    let first_entry = append(at(0, 0), entries(1..=1, 1), 0, heartbeat(10));
    rig.hear_as(2, with_other_clock(2, 2), first_entry);
    let chosen = rig.hear_as(2, with_other_clock(2, 2), take_over);
    assert!(!campaigns(&chosen), "n2 continues to lead if this replica does not take over");
    let leads = (0..40).any(|_| {
        // n2 has lost its disk, and n3 is not a member of the in-sync set.
        rig.hear_as(2, with_other_clock(2, 22), canvass());
        rig.hear_as(3, with_other_clock(3, 3), canvass());
        campaigns(&rig.pass(250))
    });
    assert!(leads);
}

#[test]
fn a_learner_that_is_always_a_little_behind_joins_under_load() {
    let mut rig = Rig::new(Mode::Sync, |_, _| {});
    rig.configure(new_group(&[1, 2, 3]));
    rig.win();
    rig.ms += 250;
    let effects = rig.acknowledge(3, 2, 1);
    rig.grant(&effects).expect("node 3 holds all entries and must join");
    for _ in 0..400 {
        rig.ms += 5;
        let commands = vec![Proposal::new(ProposalId(0), "put".into())];
        rig.take(Input::Propose { commands });
        let last = rig.status().last.index.0;
        // Node 3 is always one entry ahead of node 2.
        rig.acknowledge(3, 3, last);
        let effects = rig.acknowledge(2, 3, last - 1);
        let status = rig.status();
        assert!(status.commit.0 + 50 > last, "commits wait too long for the learner: {status:?}");
        if rig.grant(&effects).is_some() {
            return;
        }
    }
    panic!("the learner never joined: {:?}", rig.status());
}

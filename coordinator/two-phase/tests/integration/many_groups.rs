//! The bytes that a commit with ranges exchanges with its groups.

use crate::world::receipt;
use fulcrum_cluster::{ClusterId, ClusterMap, KeyspaceOptions, NodeInfo};
use fulcrum_placement::AddKeyspace;
use fulcrum_two_phase::{Effect, Input, Options, Reply, RequestId, TwoPhase, plan};
use fulcrum_types::*;
use std::time::Duration;

/// Commits one write and an empty range in each keyspace. Returns the size of all requests and answers.
fn bytes_of_commit(version: ClusterVersion, keyspaces: usize, groups: u32) -> usize {
    let mut map = ClusterMap::new(ClusterId::of_number(1));
    map.cluster_version = version;
    map.set_node(NodeId(1), NodeInfo::new("127.0.0.1:1"));
    let write = InKeyspace { keyspace: "k0".into(), what: KeyWrite::new("name/ada", Mutation::put("")) };
    let mut request = CommitRequest { writes: vec![write], ..CommitRequest::default() };
    for keyspace in (0..keyspaces).map(|number| format!("k{number}")) {
        map.add_keyspace(&keyspace, KeyspaceOptions { groups, ..KeyspaceOptions::of(Mode::Sync, 1) }).unwrap();
        let token = RangeToken { range: KeyRange::prefix(b"name/"), ..RangeToken::default() };
        request.ranges.push(InKeyspace { keyspace, what: codec::encode_versioned(&token) });
    }
    let plan = plan(&map, request).unwrap();
    assert_eq!(plan.parts.len(), keyspaces * groups as usize);

    let mut core = TwoPhase::new(Options::default());
    let mut effects = Vec::new();
    let deadline = Mono(0) + Duration::from_secs(5);
    core.step(Mono(0), Input::Commit { request: RequestId(1), plan, deadline }, &mut effects);
    let mut bytes = 0;
    let mut reply = None;
    while let Some(effect) = effects.pop() {
        match effect {
            Effect::Call { call, to, operation, .. } => {
                let answer = answer(to, &operation);
                bytes += codec::size(&operation) + codec::size(&answer);
                let result = Ok(Answered { answer: Answer::Transaction(answer), receipt: receipt(to.group.0, 1) });
                core.step(Mono(0), Input::Answered { call, result }, &mut effects);
            }
            Effect::Reply { result, .. } => reply = Some(result),
            Effect::Observed(_) => {}
        }
    }
    assert!(matches!(reply, Some(Ok(Reply::Committed { .. }))), "{reply:?}");
    bytes
}

fn answer(to: Participant, operation: &TransactionOperation) -> TransactionAnswer {
    match operation {
        TransactionOperation::Prepare(prepare) if prepare.decides() => {
            let parts = [&prepare.votes[..], &[CommittedPart::new(to, Version(1))]].concat();
            TransactionAnswer::Vote(Vote::Decided(Decision::Committed { fingerprint: prepare.fingerprint, parts }))
        }
        TransactionOperation::Prepare(_) => TransactionAnswer::Vote(Vote::Prepared { version: Version(1) }),
        TransactionOperation::Resolve(all) => TransactionAnswer::Resolved(vec![Resolved::Now; all.len()]),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_commit_grows_linearly_with_its_groups_from_version_2() {
    let growth = |version| bytes_of_commit(version, 1, 64) / bytes_of_commit(version, 1, 8);
    assert!(growth(ClusterVersion::SECOND) <= 8);
    assert!(growth(ClusterVersion::FIRST) > 8, "version 1 must keep the lists");
}

#[test]
#[ignore = "slow"]
fn a_commit_on_1024_groups_takes_less_than_256_bytes_for_each() {
    let [lists, digests] =
        [ClusterVersion::FIRST, ClusterVersion::SECOND].map(|version| bytes_of_commit(version, 8, 128));
    println!("1,024 groups: {lists} bytes with lists, {digests} with digests");
    assert!(digests < 1_024 * 256, "{digests}");
}

//! `even-replicas`: a partition can leave 4 voters without a majority on either side, but never 3 or 5.
//!
//! `raft` refuses an even number of replicas. A group has 4 voters only while it grows from 3 to 5, so the script
//! keeps the fifth replica from catching up.

use super::stage::{Failure, Stage, Wait};
use super::target::Target;
use super::words::{self, list, span};
use super::{Chapter, Scenario};
use crate::fault::{Direction, Fault, Peers};
use crate::lab::spec;
use crate::message_recorder::{Kind, Message, Party};
use fulcrum_client::KeyspaceSpec;
use fulcrum_types::{Mode, NodeId, Role};
use std::time::Duration;
use tokio::time::Instant;

pub(super) const SCENARIO: Scenario = Scenario {
    id: "even-replicas",
    title: "Four replicas are no better than three",
    chapter: Chapter::Replication,
    concept: "Majorities",
    text: "A candidate needs the votes of a majority. That is 3 of 4, so 4 voters survive only one failure, as 3 do. \
           They can also split into two halves, and then neither side has a majority. Fulcrum therefore refuses 4 \
           replicas in raft. A group has 4 voters only while its members change.",
    steps: &[
        "Create a raft group with 3 voters, and split it into 1 and 2",
        "Heal, and grow the group to 5 replicas. Keep the fifth from joining",
        "Split the 4 voters into 2 and 2",
        "Heal, let the fifth voter join, and split the group into 2 and 3",
    ],
    expected: "With 3 or 5 voters, the larger side elects a primary. With 4, a candidate finds only 2 votes, and \
               neither side accepts writes.",
    nodes: 5,
    script: |stage| Box::pin(script(stage)),
};

const KEYSPACE: &str = "council";
/// How long the script tries to write at the side without the primary, after its first pre-vote.
const TIE_CONTINUES: Duration = Duration::from_secs(2);

async fn script(stage: &Stage<'_>) -> Result<String, Failure> {
    // 3 voters: the side with 2 has a majority.
    stage.next_step();
    stage.create(KEYSPACE, spec(Mode::Raft, 1)).await?;
    let of_three = elect_on_larger_side(stage).await?;

    stage.next_step();
    stage.recover().await?;
    let mut council = grow_to_four_voters(stage).await?;

    // 4 voters: neither half has one.
    stage.next_step();
    stage.open_diagram_here();
    check_tie(stage, &mut council).await?;

    // 5 voters: the side with 3 has a majority.
    stage.next_step();
    stage.lab.heal().await?;
    until_voters(stage, 5).await?;
    let of_five = elect_on_larger_side(stage).await?;

    Ok(format!(
        "2 of 3 votes elected a primary after {}, and 3 of 5 after {}. 2 of 4 votes elected none, and neither half \
         accepted a write.",
        span(of_three),
        span(of_five)
    ))
}

/// Cuts half of the voters off, rounded down and including the primary. Only the others stay in `backups`.
fn split(stage: &Stage<'_>, council: &mut Target) {
    let mut side = council.backups.split_off(council.backups.len() / 2 + 1);
    side.push(council.primary);
    stage.lab.cut_links(|from, to| side.contains(&from) != side.contains(&to));
    stage.note(format!("the sides are {} and {}", list(&side), list(&council.backups)));
}

/// Splits an odd number of voters. Returns the time until the larger side accepts writes.
async fn elect_on_larger_side(stage: &Stage<'_>) -> Result<Duration, Failure> {
    let (_, [mut council]) = stage.arrange([(KEYSPACE, Role::Primary)]).await?;
    split(stage, &mut council);
    council.lossless_failover(stage, Instant::now(), "1").await
}

/// Splits 4 voters, and checks that neither side accepts a write.
async fn check_tie(stage: &Stage<'_>, council: &mut Target) -> Result<(), Failure> {
    split(stage, council);

    // The side without the primary begins an election, and finds only its own 2 votes.
    let voters: Vec<Party> = council.backups.iter().copied().map(Party::Node).collect();
    let is_pre_vote = |message: &Message| {
        message.kind == Kind::CanvassReply && message.text == "yes" && voters.contains(&message.from)
    };
    let pre_vote = stage.arrival_since(Instant::now(), "an answer to a pre-vote", is_pre_vote).await?;
    stage.conclude(pre_vote.to, "no majority: 3 of 4 votes are needed");

    let write = council.write_at(council.primary, &council.key, "2");
    let (written, other_side) = tokio::join!(write, council.stays_without_primary(TIE_CONTINUES));
    let Err(error) = written else {
        return Err(Failure::broken("2 of 4 voters acknowledged a write"));
    };
    stage.note(format!("the write at {} fails with {}", council.primary, words::error(&error)));
    other_side
}

/// Adds two replicas, of which the primary reaches only one. The other one stays a learner, which has no vote.
async fn grow_to_four_voters(stage: &Stage<'_>) -> Result<Target, Failure> {
    let lab = stage.lab;
    let (primary, [mut council]) = stage.arrange([(KEYSPACE, Role::Primary)]).await?;

    // Placement chooses the new nodes, so first cut the links to all candidates.
    let is_new = |node: &NodeId| *node != primary && !council.backups.contains(node);
    lab.cut_links(|from, to| from == primary && is_new(&to));
    let five = KeyspaceSpec { replication_factor: Some(5), ..KeyspaceSpec::default() };
    lab.client().admin().alter_keyspace(KEYSPACE, five).await?;

    // Let only the first new replica catch up.
    let wait = Wait::new("a fourth replica");
    let fourth = loop {
        if let Some(node) = lab.map().await?.replicas(council.group).iter().copied().find(is_new) {
            break node;
        }
        wait.pause().await?;
    };
    lab.end(Fault::Partition(Peers::Node(fourth), Direction::Out), primary);
    until_voters(stage, 4).await?;
    council.backups.push(fourth);

    // A backup knows the new voter once it has a later entry.
    council.key = council.new_key("x");
    council.write_everywhere().await?;
    Ok(council)
}

/// Waits until the group has exactly so many voters.
async fn until_voters(stage: &Stage<'_>, voters: usize) -> Result<(), Failure> {
    let wait = Wait::new(format!("{voters} voters"));
    loop {
        let groups = stage.lab.status().await?.groups;
        if groups.iter().any(|group| group.keyspace == KEYSPACE && group.in_sync.len() == voters) {
            return Ok(());
        }
        wait.pause().await?;
    }
}

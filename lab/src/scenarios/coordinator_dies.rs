//! `coordinator-dies`: the groups finish the transaction of a coordinator that was killed.

use super::bank::{A, Accounts, B};
use super::stage::{Failure, Stage, Wait};
use super::words::span;
use super::{Chapter, Scenario};
use crate::fault::{Direction, Fault, Peers};
use crate::lab::faults::Part;
use crate::message_recorder::{Kind, Message};
use fulcrum_types::GroupId;
use std::time::Duration;
use tokio::time::Instant;

pub(super) const SCENARIO: Scenario = Scenario {
    id: "coordinator-dies",
    title: "The coordinator dies",
    chapter: Chapter::Transactions,
    concept: "2PC",
    text: "In two-phase commit (2PC), a participant first prepares: it locks its keys and promises to follow the \
           decision. Until it learns the decision, it is in doubt. In Fulcrum, the votes are the \
           decision, and each group replicates its own. The groups can therefore finish without the coordinator.",
    steps: &[
        "Open the accounts A and B in different groups, and start a coordinator",
        "Move 10 from A to B over slow links",
        "Move 10 more, and kill the coordinator during the commit",
        "Read the balances, once the groups have finished",
    ],
    expected: "The second transfer is in doubt for less than 5 s. It then takes effect in both accounts.",
    nodes: 3,
    script: |stage| Box::pin(script(stage)),
};

/// The delay of every link. The coordinator dies while the groups replicate their votes, which takes twice as long.
const DELAY: Duration = Duration::from_millis(200);
const SLOW_LINKS: Fault = Fault::Delay(Peers::Nodes, Direction::Both, DELAY);
/// The limit that `internals/transactions.md` states for a transaction in doubt.
const DECIDED_WITHIN: Duration = Duration::from_secs(5);
/// The balances of A and B after each transfer.
const AFTER_FIRST: [i64; 2] = [90, 110];
const AFTER_SECOND: [i64; 2] = [80, 120];

async fn script(stage: &Stage<'_>) -> Result<String, Failure> {
    let lab = stage.lab;
    stage.next_step();
    let accounts = Accounts::open(stage, 3).await?;
    let coordinator = lab.start_coordinator().await?;
    lab.recorder().hide_replication();

    stage.next_step();
    lab.begin(SLOW_LINKS, Part::Nodes).await;
    let first = accounts.commit(&coordinator, AFTER_FIRST).await?;
    stage.note(format!("the transfer commits after {}, in one round of replication", span(first.took.committing)));
    // Otherwise the last replies of this transfer would appear among the lost votes of the next.
    for group in accounts.groups {
        until_forgotten(stage, group).await?;
    }

    stage.next_step();
    // Run the transfer until its prepares have reached both groups.
    let is_prepare_of = |account: usize| {
        let write = format!(" = {}", AFTER_SECOND[account]);
        move |message: &Message| message.kind == Kind::Prepare && message.text.ends_with(&write)
    };
    let prepares = async {
        stage.open_diagram_at("the prepare of A", is_prepare_of(A)).await?;
        stage.arrival("the prepare of B", is_prepare_of(B)).await
    };
    tokio::select! {
        arrived = prepares => drop(arrived?),
        ended = accounts.commit(&coordinator, AFTER_SECOND) => {
            let _ = ended?;
            return Err(Failure::not_shown("the second transfer ended before the coordinator died"));
        }
    }

    lab.kill_coordinator().await;
    let killed = Instant::now();
    lab.end(SLOW_LINKS, Part::Nodes);
    let wait = Wait::new("the vote of B");
    while !accounts.is_in_doubt(B).await? {
        wait.pause().await?;
    }
    stage.mark(accounts.primaries[B], "in doubt: B stays locked");

    accounts.until_unlocked().await?;
    let took = killed.elapsed();
    if took > DECIDED_WITHIN {
        return Err(Failure::not_shown(format!("the transfer stayed in doubt for {}", span(took))));
    }
    stage.conclude(accounts.primaries[B], "finished without the coordinator");

    stage.next_step();
    // Both groups have voted yes for the second transfer, so both accounts must show it.
    let balances = accounts.balances().await?;
    let found = format!("A and B have {} and {}", balances[0], balances[1]);
    match balances {
        AFTER_SECOND => Ok(format!(
            "B was in doubt for {} after the coordinator died. Its group then found that all votes were yes, so the \
             transfer had committed. {found}.",
            span(took)
        )),
        AFTER_FIRST => Err(Failure::not_shown("a group voted against the second transfer")),
        _ => Err(Failure::broken(format!("after two transfers of 10, {found}"))),
    }
}

/// Waits until `group` has answered the `Forget` that ends a transfer.
async fn until_forgotten(stage: &Stage<'_>, group: GroupId) -> Result<(), Failure> {
    let is_forget = |message: &Message| message.kind == Kind::Forget && message.group == group;
    let forget = stage.arrival("the end of the first transfer", is_forget).await?;

    let is_reply = |message: &Message| message.kind == Kind::Reply && message.group == group;
    let follows = |message: &Message| message.to == forget.from && message.sent.at_us > forget.sent.at_us;
    stage.arrival("the reply to `Forget`", |message| is_reply(message) && follows(message)).await?;
    Ok(())
}

//! `blocked-commit`: a prepared participant keeps its locks for as long as the decision is out of reach.

use super::bank::{Accounts, B, KEYSPACE, OPENING_BALANCE};
use super::stage::{Failure, Stage};
use super::words::{self, span};
use super::{Chapter, Scenario};
use crate::fault::Fault;
use crate::message_recorder::{Kind, Message};
use fulcrum_types::Level;
use std::time::Duration;
use tokio::time::Instant;

pub(super) const SCENARIO: Scenario = Scenario {
    id: "blocked-commit",
    title: "Two-phase commit blocks",
    chapter: Chapter::Transactions,
    concept: "Blocking",
    text: "A participant that has voted yes may neither commit nor abort by itself. It needs the other votes, and this \
           keyspace keeps each of them on one machine. While that machine is down, the participant blocks, although \
           its own node is healthy. Replicating each group makes this rare.",
    steps: &[
        "Open the accounts A and B in two groups with 1 replica each",
        "Freeze the node of A, begin a transfer, and kill that node and the coordinator",
        "Try to read B for 3 s",
        "Restart the node, and read the balances",
    ],
    expected: "B stays locked and unreadable until the node of A returns. Then the transfer is aborted in both \
               accounts.",
    nodes: 3,
    script: |stage| Box::pin(script(stage)),
};

/// Deadline of the read. A participant asks for the decision after 1 s without its coordinator.
const READ_WITHIN: Duration = Duration::from_secs(3);

async fn script(stage: &Stage<'_>) -> Result<String, Failure> {
    let lab = stage.lab;
    stage.next_step();
    let accounts = Accounts::open(stage, 1).await?;
    let [home, participant] = accounts.primaries;
    if home == participant {
        return Err(Failure::not_shown(format!("both groups of {KEYSPACE} are on {home}")));
    }
    let coordinator = lab.start_coordinator().await?;

    stage.next_step();
    stage.open_diagram_here();
    // The coordinator would notice a killed node at once, and send no prepare.
    lab.begin(Fault::Pause, home).await;

    // Run the transfer until B has voted. It cannot commit, because the vote of A is missing.
    let is_vote = |message: &Message| message.kind == Kind::Reply && message.text == "yes";
    tokio::select! {
        arrived = stage.arrival("the vote of the participant", is_vote) => drop(arrived?),
        ended = accounts.commit(&coordinator, [OPENING_BALANCE - 10, OPENING_BALANCE + 10]) => {
            let _ = ended?;
            return Err(Failure::broken("a transfer committed while its home group was down"));
        }
    }
    let prepared = Instant::now();
    lab.kill_coordinator().await;
    lab.begin(Fault::Kill, home).await;
    stage.mark(participant, "in doubt: B stays locked");

    stage.next_step();
    let asked = Instant::now();
    let read = lab.read_at(participant, KEYSPACE, &accounts.keys[B], Level::Linearizable, None, READ_WITHIN).await;
    let error = match read {
        Ok(got) => return Err(Failure::broken(format!("without the decision, a {}", words::read(&got)))),
        Err(error) => error,
    };
    // The node sends `LOCKED` just before the deadline, so the call can time out first on a busy machine. The
    // participant must then report the transaction that holds the lock.
    let timed_out = asked.elapsed() >= READ_WITHIN;
    let is_locked = error.code() == "LOCKED" || (timed_out && accounts.is_in_doubt(B).await?);
    if !is_locked {
        return Err(error.into());
    }
    stage.note(format!("the read at {participant} fails with {}", words::error(&error)));
    let blocked = span(prepared.elapsed());
    stage.conclude(participant, format!("blocked for {blocked}"));

    stage.next_step();
    lab.restart(home).await?;
    let restarted = Instant::now();
    accounts.until_unlocked().await?;
    let took = span(restarted.elapsed());

    let [a, b] = accounts.balances().await?;
    if [a, b] != [OPENING_BALANCE; 2] {
        return Err(Failure::broken(format!("the home group never committed, but A and B have {a} and {b}")));
    }

    Ok(format!(
        "{participant} kept B locked for the {blocked} in which {home} was down. It learned of the abort {took} after \
         the restart. A and B still have {a} each."
    ))
}

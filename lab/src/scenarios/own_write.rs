//! `own-write`: an eventual read misses the client's own write, and a session read does not.

use super::stage::{Failure, Stage, Wait};
use super::target::Target;
use super::words::{self, span};
use super::{Chapter, Scenario};
use crate::fault::{Direction, Fault, Peers};
use fulcrum_client::{GetResult, Session};
use fulcrum_types::{Level, NodeId, Role};
use std::time::Duration;
use tokio::time::Instant;

pub(super) const SCENARIO: Scenario = Scenario {
    id: "own-write",
    title: "Read your own write",
    chapter: Chapter::TimeAndOrder,
    concept: "Sessions",
    text: "An eventual read may miss the write that the same client just made. A session read sends a token with the \
           log index of that write. A replica answers only after it has applied that index.",
    steps: &[
        "Delay the link to a backup of feed (async) by 300 ms",
        "Write a key, and read it from that backup at the level eventual",
        "Read it from the same backup with the session token",
    ],
    expected: "The eventual read returns the old value. The session read returns the new one.",
    nodes: 3,
    script: |stage| Box::pin(script(stage)),
};

const DELAY: Duration = Duration::from_millis(300);

async fn script(stage: &Stage<'_>) -> Result<String, Failure> {
    // The backup gets each write late.
    stage.next_step();
    let (backup, [feed]) = stage.arrange([("feed", Role::Backup)]).await?;
    stage.open_diagram_here();
    stage.lab.begin(Fault::Delay(Peers::Node(backup), Direction::Out, DELAY), feed.primary).await;

    // Without a token, the backup answers with what it has.
    stage.next_step();
    let stale = feed.stale_read(backup, Level::Eventual, 1, Duration::ZERO).await?;
    let new = stale.new_value;
    let receipt = &stale.write_receipt;
    stage.note(format!("the client sets {} to {new} ({})", feed.key, words::write_receipt(receipt)));
    stage.note(words::read(&stale.got));

    // The receipt of the write becomes the session's token.
    stage.next_step();
    let session = Session::new();
    session.observe(receipt);
    stage.note(format!("the token names index {} of {}", receipt.index.0, receipt.group));

    // With the token, the same backup must not return the old value.
    let asked = Instant::now();
    let got = read_in_session(stage, &feed, backup, &session).await?;
    let took = span(asked.elapsed());
    if words::value(&got) != new.to_string() {
        return Err(Failure::broken(format!("after the client wrote {new}, its {}", words::read(&got))));
    }
    stage.note(format!("{took} later, a {}", words::read(&got)));
    stage.conclude(backup, "the session read returns the own write");

    let old = words::value(&stale.got);
    Ok(format!(
        "The client wrote {new}. The eventual read returned the old value {old}. The session read at the same backup \
         returned {new} after {took}."
    ))
}

/// Repeats a session read at `backup` until it succeeds. Adds a note if the first attempt fails.
async fn read_in_session(
    stage: &Stage<'_>,
    feed: &Target,
    backup: NodeId,
    session: &Session,
) -> Result<GetResult, Failure> {
    let wait = Wait::new(format!("a session read at {backup}"));
    let mut response = feed.read_at(backup, Level::Session, Some(session)).await;
    if let Err(error) = &response {
        let code = error.code();
        stage.note(format!("{backup} lacks that index and answers {code}; a router would now ask the primary"));
    }

    while response.is_err() {
        wait.pause().await?;
        response = feed.read_at(backup, Level::Session, Some(session)).await;
    }
    Ok(response?)
}

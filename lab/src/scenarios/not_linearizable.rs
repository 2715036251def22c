//! `not-linearizable`: the checker rejects a history with an eventual read, and accepts one with linearizable reads.

use super::stage::{Failure, Stage, Wait};
use super::target::Target;
use super::words;
use super::{Chapter, Scenario};
use crate::checked_load::now;
use crate::fault::{Direction, Fault, Peers};
use fulcrum_checker::linearizability::{self, Verdict};
use fulcrum_checker::{Call, ClientLog, History, ObservedValue, Outcome, ValueId};
use fulcrum_types::{ClientId, Level, NodeId, Role};
use std::time::Duration;

pub(super) const SCENARIO: Scenario = Scenario {
    id: "not-linearizable",
    title: "A history that is not linearizable",
    chapter: Chapter::Cap,
    concept: "Linearizability",
    text: "A history is linearizable if each operation seems to happen at one instant between its request and its \
           response. Once a read has returned a new value, no later read may return the old one. The checker of \
           Fulcrum's own tests searches for such an order of the recorded operations.",
    steps: &[
        "Delay the link to a backup of ledger (raft) by 300 ms",
        "Write a new key. Read it at the primary, then at that backup (eventual)",
        "Repeat this with two linearizable reads",
    ],
    expected: "The checker rejects the first history because of its last read, and accepts the second.",
    nodes: 3,
    script: |stage| Box::pin(script(stage)),
};

const DELAY: Duration = Duration::from_millis(300);
const VALUE: &str = "new";
/// The index of the read at the backup in the history. It follows the write and the read at the primary.
const BACKUP_READ: usize = 2;

async fn script(stage: &Stage<'_>) -> Result<String, Failure> {
    stage.next_step();
    let (backup, [mut ledger]) = stage.arrange([("ledger", Role::Backup)]).await?;
    stage.open_diagram_here();
    stage.lab.begin(Fault::Delay(Peers::Node(backup), Direction::Out, DELAY), ledger.primary).await;

    stage.next_step();
    // A busy machine can delay the read more than the link delays the write.
    let wait = Wait::new("a history that is not linearizable");
    let violation = loop {
        if let Verdict::Violation(violation) = record_and_check(stage, &mut ledger, backup, Level::Eventual).await? {
            break violation;
        }
        wait.pause().await?;
    };
    if violation.operations.first() != Some(&BACKUP_READ) {
        return Err(Failure::broken(format!("the primary of {ledger} violated {violation}")));
    }
    stage.conclude(backup, "checker: not linearizable");

    stage.next_step();
    match record_and_check(stage, &mut ledger, backup, Level::Linearizable).await? {
        Verdict::Linearizable => stage.mark(ledger.primary, "checker: linearizable"),
        Verdict::Violation(violation) => return Err(Failure::broken(format!("{ledger} violated {violation}"))),
        Verdict::Undecided { why } => return Err(Failure::not_shown(why)),
    }

    Ok(format!(
        "One read returned the new value, and a later read at {backup} returned none. The checker found no order \
         that explains this. It accepted the history with linearizable reads."
    ))
}

/// Writes a new key, reads it at the primary, and then reads it at `backup`. Returns the verdict of the checker.
async fn record_and_check(
    stage: &Stage<'_>,
    ledger: &mut Target,
    backup: NodeId,
    level: Level,
) -> Result<Verdict, Failure> {
    ledger.key = ledger.new_key("x");
    let mut log = ClientLog::new(ClientId(1));
    let write = log.begin(now(), ledger.key.clone().into(), Call::Put(ValueId::of(VALUE.as_bytes())));
    let receipt = ledger.write_at(ledger.primary, &ledger.key, VALUE).await?;
    log.end(write, now(), Outcome::Written { version: None }, None);
    stage.note(format!("{} sets {} to {VALUE} ({})", ledger.primary, ledger.key, words::write_receipt(&receipt)));

    for (node, level) in [(ledger.primary, Level::Linearizable), (backup, level)] {
        // Record every read as linearizable, because the checker skips the reads at weaker levels.
        let read = log.begin(now(), ledger.key.clone().into(), Call::Get(Level::Linearizable));
        let got = match ledger.read_at(node, level, None).await {
            Ok(got) => got,
            Err(error) => {
                stage.note(format!("{node} answers {}, so the client asks the primary", error.code()));
                ledger.read_at(ledger.primary, level, None).await?
            }
        };

        let value = got.value.as_ref().map(|found| ValueId::of(&found.value));
        let seen = value.map_or(ObservedValue::Absent, |value| ObservedValue::Present { value, version: None });
        log.end(read, now(), Outcome::Read(seen), None);
        stage.note(words::read(&got));
    }

    Ok(linearizability::check(&History::merge([log])).verdict())
}

//! `local-read`: a `sync` backup serves linearizable reads under a read lease, and never returns an old value.

use super::stage::{Caller, Failure, Stage, Wait};
use super::target::{POLL, Target};
use super::words::{self, span};
use super::{Chapter, Scenario};
use crate::fault::{Direction, Fault, Peers};
use crate::local_cluster::{Topology, Zone};
use fulcrum_types::{Level, NodeId, Role, StalenessBasis};
use std::time::Duration;
use tokio::time::Instant;

pub(super) const SCENARIO: Scenario = Scenario {
    id: "local-read",
    title: "A linearizable read in every region",
    chapter: Chapter::Cap,
    concept: "Read lease",
    text: "A sync write waits for every replica, so a backup knows which keys are changing. It serves linearizable \
           reads of all other keys. Its read lease guarantees that the primary does not continue without it. A raft \
           backup can miss a write, so its clients must ask the primary.",
    steps: &[
        "Move the zones 30 to 80 ms apart, with primaries of orders (sync) and ledger (raft) in b",
        "Read both from c at the level linearizable",
        "Write the key of orders in b, and read it from c at once",
        "Cut the link between the primary and the backup in c, and repeat both",
    ],
    expected: "Only the sync read stays in c. The primary serves it while the key is dirty, and after the lease has \
               ended. No read returns an old value.",
    nodes: 3,
    script: |stage| Box::pin(script(stage)),
};

/// A linearizable read that has returned the newest value.
struct CheckedRead {
    replica: NodeId,
    is_local: bool,
    took: Duration,
}

async fn script(stage: &Stage<'_>) -> Result<String, Failure> {
    let lab = stage.lab;
    stage.next_step();
    // After a drain, the two keyspaces can share no node in b.
    let (primary, [orders]) = stage.arrange_among(&lab.nodes_in(Zone::B), [("orders", Role::Primary)]).await?;
    let (_, [ledger]) = stage.arrange_among(&lab.nodes_in(Zone::B), [("ledger", Role::Primary)]).await?;
    let [writer, reader] = stage.callers(["writer in b", "reader in c"]).await?;
    lab.set_topology(Topology::ThreeRegions);

    stage.next_step();
    await_read_lease(&reader, &orders).await?;
    let in_raft = read(stage, &reader, &ledger, 1).await?;
    stage.open_diagram_here();
    let local = read_locally(stage, &reader, &orders, 1, in_raft.took).await?;
    let backup = local.replica;
    if Zone::of(backup) != Zone::C || in_raft.replica != ledger.primary {
        return Err(Failure::not_shown(format!(
            "{backup} served the sync read, and {} the raft read",
            in_raft.replica
        )));
    }
    stage.mark(backup, "serves under its read lease");

    // The backup learns of a commit 30 ms after the writer. A busy machine can delay the read for longer.
    stage.next_step();
    let mut value = 1;
    let wait = Wait::new("a read of a dirty key");
    let dirty = loop {
        value += 1;
        writer.client.keyspace(&orders.keyspace).put(&orders.key, value.to_string()).await?;
        let got = read(stage, &reader, &orders, value).await?;
        if !got.is_local {
            break got;
        }
        wait.pause().await?;
    };
    stage.conclude(reader.party, "dirty key: the primary answers");

    // The primary acknowledges this write only after it has removed the backup, whose lease has ended by then.
    stage.next_step();
    read_locally(stage, &reader, &orders, value, in_raft.took).await?;
    lab.begin(Fault::Partition(Peers::Node(backup), Direction::Both), primary).await;
    let receipt = orders.write(&(value + 1).to_string()).await?;
    stage.note(format!("{primary} acknowledges a write without {backup} ({})", words::write_receipt(&receipt)));
    let cut_off = read(stage, &reader, &orders, value + 1).await?;
    stage.mark(backup, "no read lease");

    Ok(format!(
        "From c, a linearizable read took {} in sync and {} in raft. With a dirty key, sync took {}. After {backup} \
         was cut off, {} returned the new value.",
        span(local.took),
        span(in_raft.took),
        span(dirty.took),
        cut_off.replica
    ))
}

/// Waits until the router has measured its distances, and the backup has a read lease. The diagram hides these reads.
async fn await_read_lease(reader: &Caller, target: &Target) -> Result<(), Failure> {
    let keyspace = reader.client.keyspace(&target.keyspace).at(Level::Linearizable);
    let key = target.new_key(POLL);
    let wait = Wait::new("a read lease");
    while keyspace.get(&key).await?.receipt.basis != StalenessBasis::ReadLease {
        wait.pause().await?;
    }
    Ok(())
}

/// Repeats [`read`] until a backup serves it within `limit`. A busy machine can delay the read or the next lease.
async fn read_locally(
    stage: &Stage<'_>,
    reader: &Caller,
    target: &Target,
    newest: u64,
    limit: Duration,
) -> Result<CheckedRead, Failure> {
    let wait = Wait::new("a local read");
    loop {
        let got = read(stage, reader, target, newest).await?;
        if got.is_local && got.took < limit {
            return Ok(got);
        }
        wait.pause().await?;
    }
}

/// Reads [`Target::key`], checks that it has the value `newest`, and adds a note.
async fn read(stage: &Stage<'_>, reader: &Caller, target: &Target, newest: u64) -> Result<CheckedRead, Failure> {
    let began = Instant::now();
    let got = reader.client.keyspace(&target.keyspace).get(&target.key).at(Level::Linearizable).await?;
    let took = began.elapsed();
    let value = words::value(&got);
    if value != newest.to_string() {
        return Err(Failure::broken(format!("{target} acknowledged {newest}, and then a {}", words::read(&got))));
    }

    let replica = got.receipt.replica;
    let role = got.receipt.role;
    let proof = got.receipt.basis.name();
    stage.note(format!("{target}: {replica} returns {value} in {} (receipt: {role}, {proof})", span(took)));
    Ok(CheckedRead { replica, is_local: got.receipt.basis == StalenessBasis::ReadLease, took })
}

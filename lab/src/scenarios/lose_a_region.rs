//! `lose-a-region`: a keyspace in one region writes faster than a global one, and stops when that region fails.
//!
//! The lab has only three zones, so one region has two of them. A single zone can take over only with `min_in_sync` 1.

use super::stage::{Caller, Failure, Stage, Wait};
use super::target::{POLL, Target};
use super::words::{self, list, span};
use super::{Chapter, Scenario};
use crate::fault::{Fault, ZoneFault};
use crate::lab::faults::Part;
use crate::lab::spec;
use crate::local_cluster::{Topology, Zone};
use fulcrum_client::KeyspaceSpec;
use fulcrum_types::{Level, Mode, Role};
use std::time::Duration;
use tokio::time::Instant;

pub(super) const SCENARIO: Scenario = Scenario {
    id: "lose-a-region",
    title: "One region or two",
    chapter: Chapter::Replication,
    concept: "Placement",
    text: "The option zones decides where a keyspace has its replicas. Replicas in one region are near each other, so \
           writes are fast. They survive the loss of a zone, but fail together with their region. A replica in \
           another region survives that too, and every write waits for it. Both keyspaces here are sync with \
           min_in_sync 1, so that one replica can take over. The metadata store is at a third site.",
    steps: &[
        "Make a and b one region, 80 ms from c. Create regional with --zones a,b, and global in all zones",
        "Write to both from b",
        "Zone a fails, with both primaries. Write from b again",
        "Zone b fails too, so the region is lost. Write from c",
        "The region returns. Read both from c",
    ],
    expected: "Only global writes wait for the other region. Both keyspaces survive the loss of a zone, and only \
               global that of the region. Neither loses a write.",
    nodes: 3,
    script: |stage| Box::pin(script(stage)),
};

/// Minimum number of timed writes per keyspace.
const MIN_ROUNDS: usize = 5;
/// How long the script tries to write to the keyspace whose region is lost. A failover is faster.
const OUTAGE_CONTINUES: Duration = Duration::from_secs(3);

async fn script(stage: &Stage<'_>) -> Result<String, Failure> {
    let lab = stage.lab;
    stage.next_step();
    let regional = create(stage, "regional", &[Zone::A, Zone::B]).await?;
    let global = create(stage, "global", &Zone::ALL).await?;
    let [near, far] = stage.callers(["client in b", "client in c"]).await?;
    lab.set_topology(Topology::TwoRegions);

    stage.next_step();
    let [fast, slow] = compare_writes(stage, &near, [&regional, &global]).await?;

    stage.next_step();
    lab.begin(Fault::Zone(ZoneFault::Lost), Part::Zone(Zone::A)).await;
    let pauses = tokio::try_join!(resume(stage, &near, &regional), resume(stage, &near, &global))?;
    for target in [&regional, &global] {
        write(stage, &near, target, "3").await?;
    }

    stage.open_diagram_here();
    stage.next_step();
    lab.begin(Fault::Zone(ZoneFault::Lost), Part::Zone(Zone::B)).await;
    let global_pause = resume(stage, &far, &global).await?;
    write(stage, &far, &global, "4").await?;
    stage.mark(far.party, "a write to global succeeds");
    check_outage(stage, &far, &regional).await?;

    stage.next_step();
    stage.recover().await?;
    check_value(stage, &far, &regional, "3").await?;
    check_value(stage, &far, &global, "4").await?;

    Ok(format!(
        "A write took {} in regional and {} in global. Without zone a, both accepted writes after {}. Without the \
         region, global accepted writes after {}, and regional none. No write was lost.",
        span(fast),
        span(slow),
        span(pauses.0.max(pauses.1)),
        span(global_pause)
    ))
}

/// Creates a keyspace with one replica in each of `zones`, and its primary in zone a.
async fn create(stage: &Stage<'_>, name: &'static str, zones: &[Zone]) -> Result<Target, Failure> {
    let spec = KeyspaceSpec {
        zones: Some(list(zones)),
        replication_factor: u32::try_from(zones.len()).ok(),
        min_in_sync: Some(1),
        ..spec(Mode::Sync, 1)
    };
    stage.create(name, spec).await?;
    let (_, [target]) = stage.arrange_among(&stage.lab.nodes_in(Zone::A), [(name, Role::Primary)]).await?;
    let backups = target.backups.iter().map(|node| format!("{node} in {}", Zone::of(*node)));
    stage.note(format!("backups: {}", list(backups)));
    Ok(target)
}

/// Returns the fastest regional and global write. Other load on the machine has delayed these least.
async fn compare_writes(stage: &Stage<'_>, caller: &Caller, targets: [&Target; 2]) -> Result<[Duration; 2], Failure> {
    let round_trip = Topology::TwoRegions.round_trip(Zone::A, Zone::C);
    let wait = Wait::new("a regional write that is faster than a global one; the machine may be overloaded");
    let mut fastest = [Duration::MAX; 2];
    let mut rounds = 0;
    while rounds < MIN_ROUNDS || fastest[1].saturating_sub(fastest[0]) < round_trip / 2 {
        for (target, fastest) in targets.iter().zip(&mut fastest) {
            let began = Instant::now();
            caller.client.keyspace(&target.keyspace).put(&target.key, "2").await?;
            *fastest = began.elapsed().min(*fastest);
        }
        rounds += 1;
        wait.pause().await?;
    }

    for (target, took) in targets.iter().zip(fastest) {
        stage.note(format!("{target}: the fastest of {rounds} writes takes {}", span(took)));
    }
    Ok(fastest)
}

/// Sets [`Target::key`], and adds a note.
async fn write(stage: &Stage<'_>, caller: &Caller, target: &Target, value: &str) -> Result<(), Failure> {
    let written = caller.client.keyspace(&target.keyspace).put(&target.key, value.to_owned()).await?;
    stage.note(format!("{target} stores {value} ({})", words::write_receipt(&written.receipt)));
    Ok(())
}

/// Waits until the keyspace accepts a write again, and returns the length of the pause.
async fn resume(stage: &Stage<'_>, caller: &Caller, target: &Target) -> Result<Duration, Failure> {
    let began = Instant::now();
    let keyspace = caller.client.keyspace(&target.keyspace);
    let wait = Wait::new(format!("an acknowledged write to {target}"));
    while keyspace.put(target.new_key(POLL), "1").await.is_err() {
        wait.pause().await?;
    }
    let took = began.elapsed();
    stage.note(format!("{target} accepts writes again after {}", span(took)));
    Ok(took)
}

/// Checks that a write fails. It has a key of its own, because it can still arrive when the region returns.
async fn check_outage(stage: &Stage<'_>, caller: &Caller, target: &Target) -> Result<(), Failure> {
    let keyspace = caller.client.keyspace(&target.keyspace);
    let Err(error) = keyspace.within(OUTAGE_CONTINUES).put(target.new_key("y"), "1").await else {
        return Err(Failure::not_shown(format!("{target} accepted a write without its region")));
    };
    stage.note(format!("{target}: the write fails with {}", words::error(&error)));
    stage.conclude(caller.party, "the write to regional fails");
    Ok(())
}

/// Checks that [`Target::key`] has the value of its last write.
async fn check_value(stage: &Stage<'_>, caller: &Caller, target: &Target, value: &str) -> Result<(), Failure> {
    let got = caller.client.keyspace(&target.keyspace).get(&target.key).at(Level::Linearizable).await?;
    if words::value(&got) != value {
        return Err(Failure::broken(format!("{target} acknowledged {value}, and then a {}", words::read(&got))));
    }
    stage.note(format!("{target}: {}", words::read(&got)));
    Ok(())
}

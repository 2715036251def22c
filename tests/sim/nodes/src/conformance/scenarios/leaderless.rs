//! Scenarios of the mode `leaderless`. Each has its own quorums.

use super::describe::{describe_response, describe_value, describe_write};
use super::harness::{Harness, KEY, RECOVERY_TIMEOUT};
use super::{Anomaly, Outcome, SLOW_CLOCK_PPM, Scenario};
use crate::environment::time::{MS, SEC};
use crate::world::World;
use bytes::Bytes;
use fulcrum_types::{Answer, Level, Mutation, NodeId, Operation, Receipt, RequestError, WriteOp, WriteRequest};
use std::time::Duration;

const N1: NodeId = NodeId(1);
const N2: NodeId = NodeId(2);
const N3: NodeId = NodeId(3);

/// All scenarios of the mode.
pub(super) static ALL: [Scenario; 9] = [
    Scenario {
        id: "lost-disk",
        title: "the only replica that has a write loses its disk",
        replicas: 3,
        quorums: Some((1, 3)),
        script: lost_disk,
    },
    Scenario {
        id: "missed-write",
        title: "a read misses an acknowledged write, because R + W <= N",
        replicas: 3,
        quorums: Some((2, 1)),
        script: missed_write,
    },
    Scenario {
        id: "both-sides",
        title: "clients write on both sides of a partition, with W = 1",
        replicas: 3,
        quorums: Some((1, 1)),
        script: both_sides,
    },
    Scenario {
        id: "one-side",
        title: "clients write on both sides of a partition, with W = 2",
        replicas: 3,
        quorums: Some((2, 2)),
        script: both_sides,
    },
    Scenario {
        id: "store-outage",
        title: "a replica crashes while the metadata store is down",
        replicas: 3,
        quorums: Some((2, 2)),
        script: store_outage,
    },
    Scenario {
        id: "partial-links",
        title: "only one replica reaches the others",
        replicas: 5,
        quorums: Some((3, 3)),
        script: partial_links,
    },
    Scenario {
        id: "two-of-four",
        title: "two of four replicas crash, with W = 2",
        replicas: 4,
        quorums: Some((2, 2)),
        script: two_of_four,
    },
    Scenario {
        id: "no-quorum",
        title: "two of four replicas crash, with W = 3",
        replicas: 4,
        quorums: Some((3, 2)),
        script: two_of_four,
    },
    Scenario {
        id: "slow-clock",
        title: "the clock of a partitioned replica is slower than the drift bound allows",
        replicas: 3,
        quorums: Some((2, 2)),
        script: slow_clock,
    },
];

impl Harness {
    /// Prints the group, and writes the first value.
    pub(super) fn start_leaderless(&mut self) -> Result<(), String> {
        let plan = &self.world.plan;
        let options = &plan.map.keyspaces()[&plan.groups[0].keyspace].options;
        let w = options.write_quorum;
        let r = options.read_quorum;
        self.describe_group(&format!("leaderless, W {w}, R {r}"));

        self.write(N1, "1")?;
        self.await_repair();
        Ok(())
    }

    fn await_repair(&mut self) {
        let due = self.world.now + RECOVERY_TIMEOUT;
        self.world.wait("repair", due, World::is_settled);
        self.world.wait("repair", due, World::is_quiet);
        self.log("all replicas are equal");
    }

    /// Reads the key at one replica, and writes it there with the context of the read.
    fn overwrite(&mut self, node: NodeId, value: &str) -> Result<Receipt, String> {
        let context = match self.try_read(node, Level::Eventual, None).map(|answered| answered.answer) {
            Ok(Answer::Objects(objects)) if objects.len() == 1 => objects[0].context.clone(),
            other => return Err(format!("a read at {node} failed: {other:?}")),
        };

        let since = self.world.now;
        let request = format!("{}, with that context", describe_write(value, node));
        let op = WriteOp::new(KEY, Mutation::put(Bytes::from(value.to_owned()))).with_context(context);
        let response = self.retry_until_done(node, &Operation::Write(vec![WriteRequest::new(None, vec![op])]));
        self.log_request(since, &request, &describe_response(&response));
        let answered = response.map_err(|error| format!("a write at {node} failed: {error}"))?;
        Ok(answered.receipt)
    }

    /// Sends one write. Returns its failure as the anomaly `what`.
    fn write_anomaly(&mut self, node: NodeId, what: &str) -> Option<Anomaly> {
        let error = self.try_write(node, "3", 2 * SEC).err()?;
        Some(Anomaly { what: what.into(), reported_by: format!("the error {} to the client", error.code()) })
    }
}

/// An isolated replica acknowledges a write alone, and then loses its disk.
fn lost_disk(harness: &mut Harness) -> Outcome {
    harness.isolate(N1);
    let receipt = harness.overwrite(N1, "2")?;
    harness.world.wipe_disk(N1, 100 * MS);
    harness.log("n1 loses its disk");
    harness.heal_links();
    harness.await_repair();
    let (value, _) = harness.read(N2, Level::Session)?;
    let copies = receipt.acknowledged_by.len();
    Ok((value != "2").then(|| Anomaly {
        what: format!("the value is {value}, although a client was told that 2 is written"),
        reported_by: format!("only the receipt of the write, which names {copies} replica; no certificate lists it"),
    }))
}

/// A client reads at an isolated replica, which the write quorum did not include.
fn missed_write(harness: &mut Harness) -> Outcome {
    harness.isolate(N3);
    harness.overwrite(N1, "2")?;
    let (value, receipt) = harness.read(N3, Level::Session)?;
    let Err(level_error @ RequestError::IllegalLevel { .. }) = harness.try_read(N1, Level::Linearizable, None) else {
        return Err("a linearizable read was not rejected, although the mode cannot promise it".into());
    };
    let answered = receipt.acknowledged_by.len();
    let code = level_error.code();
    Ok((value != "2").then(|| Anomaly {
        what: format!("another client reads {value} after the write of 2 was acknowledged"),
        reported_by: format!("receipt: {answered} replica has answered; {code} for linearizable reads"),
    }))
}

/// A client writes at the majority of a partition, and then at the isolated replica.
fn both_sides(harness: &mut Harness) -> Outcome {
    harness.isolate(N3);
    harness.run_for(5 * SEC);
    let majority = harness.write_anomaly(N1, "the majority accepts no writes");
    if let Some(anomaly) = majority {
        return Err(anomaly.what);
    }
    Ok(harness.write_anomaly(N3, "only the side with W replicas accepts writes"))
}

/// A replica crashes while no node reaches the metadata store. Clients write at once and after 10 s.
fn store_outage(harness: &mut Harness) -> Outcome {
    harness.log("the metadata store fails");
    harness.world.metadata.is_unreachable = true;
    harness.crash(N1);
    let early_anomaly = harness.write_anomaly(N2, "a write fails right after the crash");
    harness.run_for(10 * SEC);
    Ok(early_anomaly.or(harness.write_anomaly(N3, "a write fails without the metadata store")))
}

/// One of five replicas crashes. Of the other four, only n5 still reaches the rest.
fn partial_links(harness: &mut Harness) -> Outcome {
    for (a, b) in [(2, 3), (2, 4), (3, 4)] {
        harness.cut_link(NodeId(a), NodeId(b));
    }
    harness.log("of n2 to n5, only n5 reaches all others");
    harness.crash(N1);
    harness.run_for(5 * SEC);
    Ok(harness.write_anomaly(NodeId(5), "the replica that reaches the others accepts no writes"))
}

/// Two of four replicas crash, and a client writes at a third.
fn two_of_four(harness: &mut Harness) -> Outcome {
    harness.crash(N1);
    harness.crash(N2);
    harness.run_for(5 * SEC);
    Ok(harness.write_anomaly(N3, "two replicas are fewer than W"))
}

/// A replica measures the age of its last repair on its own monotonic clock.
fn slow_clock(harness: &mut Harness) -> Outcome {
    let bounded = Level::Bounded(Duration::from_secs(1));
    harness.read(N3, Level::Bounded(Duration::from_millis(100)))?;
    harness.isolate(N3);
    if let Some(host) = harness.world.hosts.get_mut(&N3) {
        host.clock.set_rate(harness.world.now, SLOW_CLOCK_PPM);
    }
    harness.log("the clock of n3 runs at a tenth of its speed");
    harness.overwrite(N1, "2")?;
    harness.run_for(2 * SEC);
    let Ok(answered) = harness.try_read(N3, bounded, None) else {
        return Ok(None);
    };
    let value = describe_value(&answered.answer);
    Ok((value != "2").then(|| Anomaly {
        what: format!("a read with a bound of 1 s returns {value}, 2 s after 2 was written"),
        reported_by: "nothing: the bound assumes that clock rates differ by at most 1 %".into(),
    }))
}

//! Scenarios with transactions.

use super::stage::Stage;
use super::{Anomaly, Outcome};
use crate::sim::time::SEC;
use fulcrum_two_phase::Reply;
use fulcrum_types::{NodeId, RequestError};

/// A client commits a transaction in a keyspace that may not support transactions.
pub(super) fn txn_rejected(stage: &mut Stage) -> Outcome {
    let key = stage.key(0);
    match stage.commit("client", &[key], None) {
        Some(Ok(Reply::Committed { .. })) => Ok(None),
        Some(Err(error @ RequestError::NoTransactions { .. })) => Ok(Some(Anomaly {
            what: "the keyspace rejects transactions".into(),
            reported_by: format!("the error {}", error.code()),
        })),
        other => Err(format!("unexpected response: {other:?}")),
    }
}

/// A participant prepares a transaction and is then partitioned from the home group. The participant can learn the
/// decision only from the home group.
pub(super) fn blocked_2pc(stage: &mut Stage) -> Outcome {
    let keys = [stage.key(0), stage.key(1)];
    stage.commit("client", &keys, Some("decide commit"));
    for home in 1..=3 {
        for participant in 4..=6 {
            stage.cut(NodeId(home), NodeId(participant));
        }
    }
    stage.say("the nodes of g1, the home group, are partitioned from those of g2");
    stage.pass(10 * SEC);
    let primary = stage.primary_of(1).ok_or("g2 has no primary")?;
    let response = stage.try_write_to(1, primary, "3", SEC);
    stage.mend();
    stage.write_to(1, primary, "4")?;
    match response {
        Ok(_) => Ok(None),
        Err(error @ RequestError::Locked { .. }) => Ok(Some(Anomaly {
            what: "g2 keeps the lock until it reaches g1 again".into(),
            reported_by: format!("the error {}, which names the transaction", error.code()),
        })),
        Err(error) => Err(format!("the write failed for another reason: {error}")),
    }
}

/// Shows a phantom: a transaction commits although another transaction inserted a key into the range that it scanned.
/// Commits validate only the keys that were read, not scanned ranges.
pub(super) fn phantom(stage: &mut Stage) -> Outcome {
    let (new, other) = (stage.world.plan.groups[0].keys[1].clone(), stage.key(1));
    let before = stage.scan("first client")?;
    stage.commit("second client", &[new], None);
    let after = stage.scan("first client")?;
    match stage.commit("first client", &[other], None) {
        Some(Ok(Reply::Committed { .. })) if before != after => Ok(Some(Anomaly {
            what: format!("a transaction commits after it has found {before} keys and then {after}"),
            reported_by: "nothing: scans are not part of a commit request".into(),
        })),
        Some(Ok(Reply::Committed { .. }) | Err(RequestError::Aborted { .. })) => Ok(None),
        other => Err(format!("unexpected response: {other:?}")),
    }
}

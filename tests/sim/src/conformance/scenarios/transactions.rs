//! Scenarios with transactions.

use super::stage::{KEYSPACE, Stage};
use super::{Anomaly, Outcome};
use crate::environment::time::SEC;
use fulcrum_two_phase::Reply;
use fulcrum_types::{AbortCause, NodeId, RequestError};

/// A client commits a transaction in a keyspace that may not support transactions.
pub(super) fn txn_rejected(stage: &mut Stage) -> Outcome {
    let key = stage.key(0);
    match stage.commit("client", None, &[key], None) {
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
    stage.commit("client", None, &keys, Some("decide commit"));
    for home in 1..=3 {
        for participant in 4..=6 {
            stage.cut(NodeId(home), NodeId(participant));
        }
    }
    stage.log("the nodes of g1, the home group, are partitioned from those of g2");
    stage.pass(10 * SEC);
    let primary = stage.primary_of(1).ok_or("g2 has no primary")?;
    let response = stage.try_write_to(1, primary, "3", SEC);
    stage.restore();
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

/// Another client inserts a key into a range that a transaction has read. The transaction must abort.
pub(super) fn phantom(stage: &mut Stage) -> Outcome {
    if !stage.world.plan.mode.is_strict() {
        stage.log("the mode has no transactions");
        return Ok(None);
    }
    let plan = &stage.world.plan;
    let is_own = |prefix: &String| plan.map.group_of(KEYSPACE, prefix.as_bytes()) == Some(plan.groups[0].group);
    let prefix = (1..).map(|number| format!("{{{number}}}/")).find(is_own).unwrap_or_default();
    let (new, other) = (format!("{prefix}new").into(), stage.key(1));
    let range = stage.read_range("first client", &prefix)?;
    stage.commit("second client", None, &[new], None);
    match stage.commit("first client", Some(range), &[other], None) {
        Some(Ok(Reply::Committed { .. })) => Ok(Some(Anomaly {
            what: "a transaction commits although a key has appeared in its range".into(),
            reported_by: "nothing".into(),
        })),
        Some(Err(RequestError::Aborted { cause: AbortCause::ReadInvalidated { .. }, .. })) => Ok(None),
        other => Err(format!("unexpected response: {other:?}")),
    }
}

//! Scenarios with transactions.

use super::harness::{Harness, KEYSPACE};
use super::{Anomaly, Outcome};
use crate::environment::time::SEC;
use fulcrum_two_phase::Reply;
use fulcrum_types::{AbortCause, NodeId, RequestError};

/// A client commits a transaction in a keyspace that may not support transactions.
pub(super) fn txn_rejected(harness: &mut Harness) -> Outcome {
    let key = harness.key(0);
    match harness.commit("client", None, &[key], None) {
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
pub(super) fn blocked_2pc(harness: &mut Harness) -> Outcome {
    let keys = [harness.key(0), harness.key(1)];
    harness.commit("client", None, &keys, Some("decide commit"));

    for home in 1..=3 {
        for participant in 4..=6 {
            harness.cut_link(NodeId(home), NodeId(participant));
        }
    }
    harness.log("the nodes of g1, the home group, are partitioned from those of g2");
    harness.run_for(10 * SEC);

    let primary = harness.primary_of(1).ok_or("g2 has no primary")?;
    let response = harness.try_write_to(1, primary, "3", SEC);
    harness.heal_links();
    harness.write_to(1, primary, "4")?;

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
pub(super) fn phantom(harness: &mut Harness) -> Outcome {
    if !harness.world.plan.mode.is_strict() {
        harness.log("the mode has no transactions");
        return Ok(None);
    }

    let plan = &harness.world.plan;
    let is_in_first_group =
        |prefix: &String| plan.map.group_of(KEYSPACE, prefix.as_bytes()) == Some(plan.groups[0].group);
    let prefix = (1..).map(|number| format!("{{{number}}}/")).find(is_in_first_group).unwrap_or_default();
    let key_in_range = format!("{prefix}new").into();
    let other_key = harness.key(1);

    let range = harness.read_range("first client", &prefix)?;
    harness.commit("second client", None, &[key_in_range], None);
    match harness.commit("first client", Some(range), &[other_key], None) {
        Some(Ok(Reply::Committed { .. })) => Ok(Some(Anomaly {
            what: "a transaction commits although a key has appeared in its range".into(),
            reported_by: "nothing".into(),
        })),
        Some(Err(RequestError::Aborted { cause: AbortCause::ReadInvalidated { .. }, .. })) => Ok(None),
        other => Err(format!("unexpected response: {other:?}")),
    }
}

//! Compares loss certificates with the recorded operations of the clients.
//!
//! The [`durability`](fulcrum_checker::durability) checker verifies that the certificates list every lost write. This
//! module verifies three other rules:
//!
//! - A certificate lists only values that a client has written.
//! - A certificate lists no write that was reported as failed. A write whose condition did not hold may be listed,
//!   because it is a normal log entry.
//! - If a primary lost its disk, the certificate must not claim to know what that disk contained.

use super::Check;
use fulcrum_checker::{History, Outcome, ValueId};
use fulcrum_client::Certificate;
use fulcrum_types::GroupId;
use std::collections::{BTreeMap, BTreeSet};

/// Checks the certificates of one keyspace. `gone` contains the groups whose primary has lost its disk.
#[must_use]
pub fn certified(name: &str, history: &History, all: &[Certificate], gone: &BTreeSet<GroupId>) -> Check {
    let ours: Vec<&Certificate> = all.iter().filter(|c| c.keyspace == name).collect();
    let mut written: BTreeMap<ValueId, Outcome> = BTreeMap::new();
    for operation in history.operations() {
        if let Some(Some(value)) = operation.call.writes() {
            written.insert(value, operation.outcome);
        }
    }
    let mut shown = Vec::new();
    let mut judged = 0;
    for certificate in &ours {
        for entry in &certificate.entries {
            for write in &entry.writes {
                judged += 1;
                let Some(value) = write.mutation.value() else {
                    continue;
                };
                let id = ValueId::of(value);
                let at = format!("{} {}", certificate.group, entry.position);
                match written.get(&id) {
                    None => shown
                        .push(format!("a certificate lists {at} as lost, but no client wrote its value: {value:?}")),
                    Some(Outcome::Failed) => {
                        shown.push(format!(
                            "a certificate lists {at} as lost, but the write had failed without being applied: {value:?}"
                        ));
                    }
                    Some(_) => {}
                }
            }
        }
    }
    for group in gone {
        judged += 1;
        let open = ours.iter().any(|c| c.group == *group && !c.extent_known);
        if !open {
            shown.push(format!(
                "{group}: the disk of the primary was lost, but no certificate states that the extent of the loss is unknown"
            ));
        }
    }
    Check::new("certificates list only writes of clients", judged, "writes").with_violations(shown.into_iter())
}

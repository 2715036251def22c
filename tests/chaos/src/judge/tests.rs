//! Tests that the checks detect violations in certificates and lists.

use super::*;
use fulcrum_checker::{Call, ClientLog, History, Outcome, ValueId};
use fulcrum_client::{Certificate, LostEntry};
use fulcrum_types::{ClientId, Epoch, GroupId, LogPosition, Mutation, NodeId, WriteOp};

const GROUP: GroupId = GroupId(1);

fn certificate(value: &str, extent_known: bool) -> Certificate {
    let position = LogPosition::new(1, 6);
    let write = WriteOp::new("key", Mutation::put(value.to_owned()));
    Certificate {
        group: GROUP,
        keyspace: "k".to_owned(),
        old_epoch: Epoch(1),
        new_epoch: Epoch(2),
        promotion: Some(position),
        version_base: 0,
        extent_known,
        acknowledged_lost: 1,
        never_acknowledged: 0,
        entries: vec![LostEntry {
            position,
            acknowledged: true,
            time_ms: 0,
            writes: vec![write],
            idempotency: vec![None],
        }],
        loss_id: 1,
        closed: false,
        seen_on: Some(NodeId(1)),
        common: Some(position),
    }
}

#[test]
fn certificates_list_only_written_values_and_state_an_unknown_extent() {
    let mut log = ClientLog::new(ClientId(1));
    for (value, outcome) in [("unknown", Outcome::Unknown), ("failed", Outcome::Failed)] {
        let ticket = log.begin(1, "key".into(), Call::Put(ValueId::of(value.as_bytes())));
        log.end(ticket, 2, outcome, None);
    }
    let history = History::merge([log]);
    let violations = |value, known, gone: &[GroupId]| {
        let gone = gone.iter().copied().collect();
        certified("k", &history, &[certificate(value, known)], &gone).violations
    };
    assert_eq!(violations("unknown", true, &[]), 0);
    assert_eq!(violations("failed", true, &[]), 1);
    assert_eq!(violations("never written", true, &[]), 1);
    assert_eq!(violations("unknown", true, &[GROUP]), 1);
    assert_eq!(violations("unknown", false, &[GROUP]), 0);
}

#[test]
fn a_list_that_lost_an_append_is_not_serializable() {
    use fulcrum_checker::{Element, Step, TransactionKey, TransactionLog, TransactionOutcome};
    let key = TransactionKey { keyspace: fulcrum_types::KeyspaceId(1), key: "list".into() };
    for (seen, broken) in [(vec![Element(1)], 0), (Vec::new(), 1)] {
        let mut log = TransactionLog::new(ClientId(1));
        let (key, element) = (key.clone(), Element(1));
        let append = log.begin(10);
        log.step(&append, Step::Append { key: key.clone(), element });
        log.end(append, 20, TransactionOutcome::Committed);
        let read = log.begin(30);
        log.step(&read, Step::Read { key, seen });
        log.end(read, 40, TransactionOutcome::Committed);
        let check = lists(&TransactionHistory::merge([log]));
        assert_eq!((check.judged, check.violations), (2, broken));
        assert_eq!(check.holds(), broken == 0);
        assert_eq!(check.shown.len(), broken);
    }
}

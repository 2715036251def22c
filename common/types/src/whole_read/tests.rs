//! Tests the rule of whole reads on receipts.

use super::LastTransaction::{NoneInGroupAfter, NoneInKeysAfter, Unresolved};
use super::*;
use crate::{Epoch, MapVersion, Mode, NodeId, Role};
use std::time::Duration;

/// The receipt of a primary in epoch 2 that has applied entry 90.
fn receipt(group: u64, last: LastTransaction) -> Receipt {
    Receipt {
        mode: Mode::Sync,
        asked: Level::Linearizable,
        achieved: Level::Linearizable,
        lowered: None,
        group: GroupId(group),
        replica: NodeId(1),
        zone: None,
        role: Role::Primary,
        epoch: Epoch(2),
        index: Index(90),
        acknowledged_by: Vec::new(),
        durable: false,
        staleness: Some(Duration::ZERO),
        basis: StalenessBasis::Lease,
        map_version: MapVersion(1),
        rounds: 0,
        elapsed: Duration::ZERO,
        quorum: None,
        is_whole: false,
        last_transaction: Some(last),
    }
}

/// A read that knows entry 70 of group 1.
fn read_with(receipts: &[Receipt]) -> WholeRead {
    let mut read = WholeRead::begin([(GroupId(1), LogPosition::new(2, 70))].into());
    receipts.iter().for_each(|receipt| read.add(receipt));
    read
}

#[test]
fn a_read_is_whole_only_if_it_knew_the_last_transaction_of_each_group() {
    let idle = receipt(2, NoneInGroupAfter(Index::ZERO));
    let known = receipt(1, NoneInKeysAfter(Index(70)));
    for (other, is_whole) in [
        (known.clone(), true),
        (receipt(1, NoneInKeysAfter(Index(71))), false),
        (receipt(1, Unresolved), false),
        // The positions of a parent say nothing about its child.
        (receipt(3, NoneInKeysAfter(Index(5))), false),
        (receipt(3, NoneInKeysAfter(Index::ZERO)), true),
        // This group was upgraded, perhaps after the begin.
        (receipt(3, NoneInGroupAfter(Index(5))), false),
        (Receipt { last_transaction: None, ..known.clone() }, false),
        (Receipt { epoch: Epoch(3), ..known.clone() }, false),
        (Receipt { achieved: Level::Session, ..known.clone() }, false),
    ] {
        let read = read_with(&[other.clone(), idle.clone()]);
        assert_eq!((read.is_whole(), read.is_whole_part()), (is_whole, is_whole), "{other:?}");
    }
}

#[test]
fn a_single_response_is_whole_unless_it_has_an_intent_or_is_only_a_part() {
    let later = receipt(1, NoneInKeysAfter(Index(80)));
    let mut read = read_with(std::slice::from_ref(&later));
    assert!(read.is_whole() && !read.is_whole_part());
    read.add(&later);
    assert!(!read.is_whole(), "a transaction can lie between two pages of one group");

    assert!(!read_with(&[receipt(1, Unresolved)]).is_whole());
    assert!(!read_with(&[Receipt { achieved: Level::Eventual, ..later.clone() }]).is_whole());
    let mut continued = read_with(&[]);
    continued.continue_after_part();
    continued.add(&later);
    assert!(!continued.is_whole());
}

#[test]
fn a_continued_read_needs_no_position_until_the_first_transaction() {
    let mut read = read_with(&[]);
    read.continue_after_part();
    read.add(&receipt(3, NoneInGroupAfter(Index(88))));
    assert!(read.is_whole_part() && !read.has_transactions());
    read.add(&receipt(3, NoneInKeysAfter(Index(89))));
    assert!(!read.is_whole_part() && read.has_transactions());
}

#[test]
fn a_local_read_proves_only_that_its_last_transaction_is_applied() {
    let at_primary = receipt(1, NoneInKeysAfter(Index(60)));
    assert_eq!(applied_position(&at_primary), LogPosition::new(2, 90));
    assert_eq!(applied_position(&Receipt { basis: StalenessBasis::ReadLease, ..at_primary }), LogPosition::new(2, 60));
}

#[test]
fn a_moment_survives_its_encoding_and_other_bytes_are_invalid() {
    let moment = read_with(&[]).moment();
    assert_eq!(ReadMoment::decode(&moment.encode()), Ok(moment));
    assert_eq!(ReadMoment::decode(b"another form").unwrap_err().code(), "INVALID");
}

#[cfg(planted)]
#[test]
fn the_planted_bugs_of_the_rule_are_found() {
    for bug in ["ParentPositionCoversChild", "PositionOfAnotherEpoch", "LoweredReadIsWhole"] {
        let _active = crate::planted::activate(bug);
        let test = a_read_is_whole_only_if_it_knew_the_last_transaction_of_each_group;
        assert!(std::panic::catch_unwind(test).is_err(), "{bug}");
    }
}

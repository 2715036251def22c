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
        assert_eq!(read.is_whole(), is_whole, "{other:?}");
    }
}

#[test]
fn a_single_group_is_whole_unless_it_has_an_intent() {
    let later = receipt(1, NoneInKeysAfter(Index(80)));
    assert!(read_with(&[later.clone(), later.clone()]).is_whole());
    assert_eq!(read_with(&[receipt(1, Unresolved)]).wholeness(), Wholeness::Busy);
    assert_eq!(read_with(&[Receipt { achieved: Level::Eventual, ..later }]).wholeness(), Wholeness::Lowered);
}

#[test]
fn a_group_must_respond_at_one_position_even_without_transactions() {
    let first = receipt(1, NoneInGroupAfter(Index::ZERO));
    let second = Receipt { index: Index(91), ..first.clone() };
    assert_eq!(read_with(&[first, second]).wholeness(), Wholeness::Raced);
}

#[test]
fn pins_are_whole_only_without_intents_and_later_transactions() {
    for (lasts, expected) in [
        ([NoneInKeysAfter(Index(70)), NoneInKeysAfter(Index::ZERO)], Wholeness::Whole),
        ([NoneInKeysAfter(Index(71)), NoneInKeysAfter(Index::ZERO)], Wholeness::Raced),
        ([NoneInKeysAfter(Index(70)), Unresolved], Wholeness::Raced),
        ([Unresolved, Unresolved], Wholeness::Busy),
    ] {
        let mut read = read_with(&[]);
        for (group, last_transaction) in (1..).zip(lasts) {
            read.add_pin(
                GroupId(group),
                &PinnedGroup { position: LogPosition::new(2, 90), slots: None, last_transaction },
            );
        }
        assert_eq!(read.wholeness(), expected, "{lasts:?}");
    }
}

#[test]
fn a_read_of_the_previous_release_goes_on_until_the_first_transaction() {
    let mut read = WholeRead::continue_at_begin(AppliedPositions::new());
    read.add(&receipt(3, NoneInGroupAfter(Index(88))));
    read.add(&Receipt { index: Index(95), ..receipt(3, NoneInGroupAfter(Index(88))) });
    assert!(read.is_whole());
    read.add(&receipt(3, NoneInKeysAfter(Index(89))));
    assert!(!read.is_whole());
}

#[test]
fn a_local_read_proves_only_that_its_last_transaction_is_applied() {
    let at_primary = receipt(1, NoneInKeysAfter(Index(60)));
    assert_eq!(applied_position(&at_primary), LogPosition::new(2, 90));
    assert_eq!(applied_position(&Receipt { basis: StalenessBasis::ReadLease, ..at_primary }), LogPosition::new(2, 60));
}

#[test]
fn a_moment_survives_its_encoding_and_other_bytes_are_invalid() {
    let moment = ReadMoment::Begin([(GroupId(1), LogPosition::new(2, 70))].into());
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
    let _active = crate::planted::activate("ContinuedReadIgnoresTransactions");
    assert!(std::panic::catch_unwind(a_read_of_the_previous_release_goes_on_until_the_first_transaction).is_err());
}

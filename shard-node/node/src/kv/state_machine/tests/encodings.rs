//! The encodings of commands, internal requests, messages between replicas and stored records.

use crate::kv::state_machine::annotation::EntryAnnotation;
use crate::kv::state_machine::cut::Pauses;
use crate::kv::state_machine::expiry_clock::Leases;
use crate::kv::state_machine::ownership::OwnershipRecord;
use crate::kv::state_machine::retry::{Client, RequestOutcomes};
use crate::kv::state_machine::tombstone_sizes::TombstoneSizes;
use crate::kv::state_machine::transactions::TransactionRecord;
use crate::kv::state_machine::value::{Content, ValueRecord};
use bytes::Bytes;
use fulcrum_replication::Message;
use fulcrum_replication::contract::{Divergence, HardState};
use fulcrum_storage::{Applied, EpochNeverLed, LogBase, Opening};
use fulcrum_test_support::encodings::{Encodings, check_decoder};
use fulcrum_types::{
    Answered, Command, CommittedPart, Decision, Fingerprint, GroupRequest, LockPurpose, Participant, PlanDigest,
    RequestError, Version, codec,
};

#[test]
fn encodings_match_the_golden_file() {
    Encodings::default()
        .with::<fulcrum_types::LastTransaction>("LastTransaction")
        .with::<Command>("Command")
        .with::<GroupRequest>("Request")
        .with::<Result<Answered, RequestError>>("Response")
        .with::<Message>("Message")
        .with::<HardState>("HardState")
        .with::<LogBase>("LogBase")
        .with::<Applied>("Applied")
        .with::<Opening>("Opening")
        .with::<Divergence>("Divergence")
        .with::<EpochNeverLed>("EpochNeverLed")
        .with::<EntryAnnotation>("EntryAnnotation")
        .with::<Pauses>("Pauses")
        .with::<OwnershipRecord>("Ownership")
        .with::<Client>("Client")
        .with::<RequestOutcomes>("RequestOutcomes")
        .with::<TransactionRecord>("TransactionRecord")
        .with::<Leases>("Leases")
        .with::<TombstoneSizes>("TombstoneSizes")
        .with::<crate::kv::BackfillMessage>("BackfillMessage")
        .with::<crate::context::ReplicaSize>("ReplicaSize")
        .assert_golden(env!("CARGO_MANIFEST_DIR"), "encodings");
}

/// The sampled lists have one element, so they cover only read locks.
#[test]
fn each_purpose_of_a_prepare_keeps_its_bytes() {
    let groups = [Participant::new(1, 2), Participant::new(3, 4)];
    let digest = LockPurpose::VoteByDigest(PlanDigest::of(&groups));
    assert_eq!(codec::encode(&LockPurpose::ReadLocks(groups[0])), &[1, 1, 2][..]);
    assert_eq!(codec::encode(&LockPurpose::Vote(groups.into())), &[2, 1, 2, 3, 4][..]);
    Encodings::default()
        .with_bytes("Purpose::VoteByDigest", &codec::encode(&digest))
        .assert_golden(env!("CARGO_MANIFEST_DIR"), "plan_digest");

    for purpose in [LockPurpose::ReadLocks(groups[0]), LockPurpose::Vote(groups.into()), digest] {
        let bytes = codec::encode(&purpose);
        assert_eq!(codec::decode(&bytes), Ok(purpose));
        check_decoder(&bytes, |bytes| codec::decode::<LockPurpose>(bytes).is_ok());
    }
}

/// The samples omit them, because they are no fields of the released formats.
#[test]
fn the_numbers_of_appends_keep_their_bytes() {
    let annotation = EntryAnnotation { first_appended: Some(9), ..EntryAnnotation::default() };
    let part = CommittedPart { participant: Participant::new(1, 2), version: Version(3), first_appended: Some(9) };
    let decision = Decision::Committed { fingerprint: Fingerprint(4), parts: vec![part] };
    Encodings::default()
        .with_bytes("EntryAnnotation", &annotation.encode())
        .with_bytes("Decision", &codec::encode(&decision))
        .assert_golden(env!("CARGO_MANIFEST_DIR"), "appends");

    assert_eq!(EntryAnnotation::decode(&annotation.encode()), Ok(annotation));
}

#[test]
fn stored_values_keep_their_bytes() {
    let value = |expires_at_ms| Content::Value { value: "v".into(), expires_at_ms };
    let tombstone = Content::Tombstone { until_ms: 5 };
    for (content, bytes) in [(value(0), "\x01\x09v"), (value(5), "\x02\x09\x05v"), (tombstone, "\x03\x09\x05")] {
        let record = ValueRecord { version: Version(9), content };
        assert_eq!(record.encode(), bytes);
        assert_eq!(ValueRecord::decode(bytes.into()), Ok(record));
    }
    check_decoder(b"\x03\x09\x05", |bytes| ValueRecord::decode(Bytes::copy_from_slice(bytes)).is_ok());
}

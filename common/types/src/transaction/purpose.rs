//! What a prepare takes its locks for, and how it names the other participants.

use super::Participant;
use crate::codec;
use serde::de::{Error, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;
use xxhash_rust::xxh3::xxh3_128;

/// What a prepare takes its locks for. Requests, records and the answers of groups all contain it.
///
/// Its format is a list of groups, whose length selects the variant. A digest follows an empty list, which cluster
/// version 1 never writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LockPurpose {
    /// Read locks in this group. The group checks no reads, and the locks always end with an abort. No result depends
    /// on them, so the group can release them without a coordinator.
    ReadLocks(Participant),
    /// A vote on the commit of these participants. They are at least two, and include the home group.
    Vote(Vec<Participant>),
    /// A vote whose sender asks the home group last. Only the home group then gets the list. Needs cluster version 2.
    VoteByDigest(PlanDigest),
}

/// Hash of the participants of a plan. It tells that plan from another one of the same transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanDigest([u8; 16]);

impl PlanDigest {
    /// Hashes the participants, in the order of the plan.
    #[must_use]
    pub fn of(participants: &[Participant]) -> Self {
        Self(xxh3_128(&codec::encode(participants)).to_be_bytes())
    }
}

impl LockPurpose {
    /// Whether the locks are read locks.
    #[must_use]
    pub const fn is_read_locks(&self) -> bool {
        matches!(self, Self::ReadLocks(_))
    }

    /// The groups that it lists. A digest lists none.
    #[must_use]
    pub fn participants(&self) -> &[Participant] {
        match self {
            Self::ReadLocks(group) => std::slice::from_ref(group),
            Self::Vote(participants) => participants,
            Self::VoteByDigest(_) => &[],
        }
    }

    /// Whether both are equal except for their form. Two coordinators can run one plan with a list and with a digest.
    #[must_use]
    pub fn matches(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Vote(list), Self::VoteByDigest(digest)) | (Self::VoteByDigest(digest), Self::Vote(list)) => {
                PlanDigest::of(list) == *digest
            }
            _ => self == other,
        }
    }
}

impl Serialize for LockPurpose {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::VoteByDigest(digest) => (self.participants(), digest).serialize(to),
            Self::ReadLocks(_) | Self::Vote(_) => self.participants().serialize(to),
        }
    }
}

impl<'de> Deserialize<'de> for LockPurpose {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_tuple(2, LockPurposeVisitor)
    }
}

struct LockPurposeVisitor;

impl<'de> Visitor<'de> for LockPurposeVisitor {
    type Value = LockPurpose;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list of groups, or an empty list and a digest")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut fields: A) -> Result<LockPurpose, A::Error> {
        let groups: Vec<Participant> = fields.next_element()?.ok_or_else(|| Error::invalid_length(0, &self))?;
        match groups[..] {
            [] => fields.next_element()?.map(LockPurpose::VoteByDigest).ok_or_else(|| Error::invalid_length(1, &self)),
            [group] => Ok(LockPurpose::ReadLocks(group)),
            _ => Ok(LockPurpose::Vote(groups)),
        }
    }
}

//! What a prepare takes its locks for.

use super::Participant;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// What a prepare takes its locks for. Requests, records and the answers of groups all contain it.
///
/// Its format is a list of groups, whose length selects the variant. Only the decoder looks at that length.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// Read locks in this group. The group checks no reads, and the locks always end with an abort. No result depends
    /// on them, so the group can release them without a coordinator.
    ReadLocks(Participant),
    /// A vote on the commit of these participants. They are at least two, and include the home group.
    Vote(Vec<Participant>),
}

impl Purpose {
    /// Whether the locks are read locks.
    #[must_use]
    pub const fn is_read_locks(&self) -> bool {
        matches!(self, Self::ReadLocks(_))
    }

    /// The groups that it names.
    #[must_use]
    pub fn participants(&self) -> &[Participant] {
        match self {
            Self::ReadLocks(group) => std::slice::from_ref(group),
            Self::Vote(participants) => participants,
        }
    }
}

impl Serialize for Purpose {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        self.participants().serialize(to)
    }
}

impl<'de> Deserialize<'de> for Purpose {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let groups = Vec::deserialize(from)?;
        Ok(if let [group] = groups[..] { Self::ReadLocks(group) } else { Self::Vote(groups) })
    }
}

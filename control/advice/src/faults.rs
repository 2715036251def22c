//! The model of the faults of one group: which of them stop writes, and which can lose them.

use crate::latency::GroupModel;
use crate::survival::members_needed;
use fulcrum_cluster::keyspace::ZoneList;
use fulcrum_types::Mode;
use serde::{Deserialize, Serialize};
use strum::Display;

/// What happens to the writes of a client during a fault, from the best case to the worst.
#[derive(Clone, Copy, Debug, Default, Display, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "lowercase")]
pub enum Writes {
    /// They need no failover.
    #[default]
    Continue,
    /// They pause until another replica is the primary.
    FailOver,
    /// They fail until the fault ends.
    Stop,
}

/// The effects of a fault that separates one zone from the other zones and from the metadata store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CutOff {
    /// The writes of the clients in that zone.
    pub inside: Writes,
    /// The writes of all other clients.
    pub outside: Writes,
    /// Whether acknowledged writes are missing afterwards.
    pub loses_writes: bool,
    /// Whether both sides write different values to one key.
    pub conflicts: bool,
}

impl CutOff {
    /// Combines the worst effects of both.
    pub(crate) fn worst(self, other: Self) -> Self {
        Self {
            inside: self.inside.max(other.inside),
            outside: self.outside.max(other.outside),
            loses_writes: self.loses_writes || other.loses_writes,
            conflicts: self.conflicts || other.conflicts,
        }
    }
}

/// What one side of a fault has left of a group.
struct Side {
    replicas: usize,
    has_primary: bool,
    has_etcd: bool,
}

impl GroupModel<'_> {
    pub(crate) fn cut_off(&self, zone: &str) -> CutOff {
        let replicas = self.layout.replicas_in(zone);
        let has_primary = self.layout.0[self.primary()] == zone;
        let inside = self.writes(Side { replicas, has_primary, has_etcd: false });
        let outside =
            self.writes(Side { replicas: self.layout.0.len() - replicas, has_primary: !has_primary, has_etcd: true });
        CutOff {
            inside,
            outside,
            loses_writes: self.options.mode.may_lose_writes() && outside == Writes::FailOver,
            conflicts: inside != Writes::Stop && outside != Writes::Stop,
        }
    }

    /// Whether writes continue after all these zones have failed.
    pub(crate) fn survives_loss_of(&self, zones: &ZoneList) -> bool {
        let replicas = self.layout.0.iter().filter(|zone| !zones.allows(Some(zone))).count();
        self.writes(Side { replicas, has_primary: false, has_etcd: true }) != Writes::Stop
    }

    /// The writes after the primary has failed during an outage of the metadata store.
    pub(crate) fn without_etcd(&self) -> Writes {
        self.writes(Side { replicas: self.layout.0.len() - 1, has_primary: false, has_etcd: false })
    }

    /// Whether one zone can have all copies of an acknowledged write.
    pub(crate) fn depends_on_one_zone(&self) -> bool {
        let has_all_copies = |zone: &String| self.layout.replicas_in(zone) >= self.copies();
        if self.options.mode.is_ordered() {
            has_all_copies(&self.layout.0[self.primary()])
        } else {
            self.layout.0.iter().any(has_all_copies)
        }
    }

    fn writes(&self, side: Side) -> Writes {
        let needed = match self.options.mode {
            // The lease needs the whole in-sync set, which changes only in the metadata store.
            Mode::Sync | Mode::Async if !side.has_etcd => self.layout.0.len(),
            mode => members_needed(mode, self.options, self.layout.0.len()),
        };
        if side.replicas < needed {
            Writes::Stop
        } else if side.has_primary || !self.options.mode.is_ordered() {
            Writes::Continue
        } else {
            Writes::FailOver
        }
    }
}

//! The features of a run: optional faults, clients and settings.
//!
//! The seed and the name of a feature determine whether a run draws it. A new feature therefore changes no other draw.

use super::{PlanOptions, Profile, Workload};
use crate::environment::rng::Rng;
use fulcrum_types::Mode;
use std::fmt;
use std::str::FromStr;
use strum::VariantArray;

/// A feature. If two drawn features exclude each other, the earlier one stays, so add new ones at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[derive(strum::Display, strum::EnumString, strum::VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum Feature {
    /// The first keyspace uses `raft`, if the caller selects no mode.
    Raft,
    /// The first keyspace uses `paxos`, if the caller selects no mode.
    Paxos,
    /// The processes are spread over three [zones](super::zones).
    Zones,
    /// Several writes of a group reach a node as one request.
    CoalescedWrites,
    /// A quarter of the faults are drains.
    Drains,
    /// One node [loses its connection](crate::faults::without_store) to the metadata store for good.
    StoreLoss,
    /// Many compare-and-swaps time out, although the store answers reads.
    SwapTimeouts,
    /// The nodes always lack memory, so they evict the entries that only lagging peers need.
    LogEviction,
    /// A crash tears a write of a leaderless replica. The replica then recovers its last writes from its peers, which
    /// would hide a missing fsync. Ordered replicas always have torn writes.
    TornWrites,
    /// All clients pause for the first 1.2 s of every 2 s, so that groups become quiescent.
    IdleClients,
    /// Some faults [remain](crate::faults::lasting) after the safety phase.
    LastingFaults,
    /// The first keyspace changes between `raft`, `paxos` and `sync`.
    ModeChanges,
    /// Two [watches](crate::workloads::watches) follow each group.
    Watches,
    /// All wall clocks jump together by hours. They are corrected when all faults end.
    ClockSteps,
    /// The scrub of ordered groups runs almost without a pause.
    Scrubs,
    /// A run with splits has transactions.
    Transactions,
    /// A run with splits lasts four times as long. Seals time out, and tombstones expire.
    LongRun,
    /// [Backups](crate::workloads::cuts) run beside the transactions.
    Backups,
    /// The cut of another router competes with that of each second backup.
    CompetingCuts,
    /// Each cut has only one keyspace, so home groups can lie outside of it.
    PartialCuts,
    /// Some reads of transactions ask for read locks.
    ReadLocks,
    /// Some callers may not write, so their locks are [limited](crate::workloads::transactions::limited_locks).
    LimitedLocks,
    /// No group splits in a run with applications.
    FixedSlots,
    /// Most applications transfer between counters.
    Counters,
    /// All applications hold leases.
    Leases,
    /// All applications read and write ranges.
    Ranges,
    /// Two watches follow the first keyspace across its splits.
    KeyspaceWatches,
    /// Placement relocates replicas of ordered groups before, during and after their splits.
    Relocation,
    /// Nodes send commit notices. Other runs lose all of them, so that faults more often meet backups that lag.
    CommitNotices,
    /// Two routers take [snapshots](crate::workloads::cuts). With `keyspace-watches`, further watches begin at them.
    Snapshots,
    /// The keyspaces keep a day of history. A quarter of these runs also limit its bytes.
    History,
    /// The disks are [small](crate::faults::limited_disks), and another program fills and frees them.
    LimitedDisks,
    /// The metadata store stays down from a random stage of a split.
    SplitOutage,
    /// A run with limited disks waits for the end of all retentions, and checks the bytes of each node.
    Footprint,
    /// Backups serve [local reads](crate::workloads::local_reads). No seed draws this, but a kind of run forces it.
    LocalReads,
    /// The coordinators queue the reads of contended keys.
    KeyQueues,
    /// One node stalls or loses its links again and again, beside the other faults.
    FlappingMembers,
    /// The nodes report stalls of changing length, so that timeouts and promises grow and shrink during the faults.
    StarvedNodes,
    /// Some ranges of applications span partition keys, and thus all groups of their keyspace.
    WideRanges,
    /// Routers send [whole reads](crate::workloads::whole_reads) beside the transactions, in cluster version 2.
    WholeReads,
}

/// A run draws at most one feature of each set. They contradict each other, or the checks of one do not allow for the
/// other.
const EXCLUSIVE: &[&[Feature]] = {
    use Feature::*;
    &[
        &[Raft, Paxos, LocalReads],
        &[Counters, Leases, Ranges],
        &[Counters, Leases, WideRanges],
        &[IdleClients, LastingFaults, ModeChanges, Watches, ClockSteps, Scrubs],
        &[Zones, ModeChanges, Watches, ClockSteps, Scrubs],
        &[Zones, ReadLocks],
        &[Zones, LimitedLocks],
        &[StoreLoss, LastingFaults],
        &[Relocation, LastingFaults],
        &[Relocation, Zones],
        &[IdleClients, Snapshots],
        &[SplitOutage, ModeChanges],
        &[LimitedDisks, ModeChanges, ClockSteps, Scrubs],
    ]
};

impl Feature {
    /// Returns the probability of the feature in percent, among the runs to which it applies.
    fn percent(self) -> u32 {
        match self {
            Self::Raft => 11,
            Self::Paxos => 9,
            Self::Zones => 10,
            Self::CoalescedWrites => 20,
            Self::Drains => 10,
            Self::StoreLoss => 7,
            Self::SwapTimeouts => 60,
            Self::LogEviction => 7,
            Self::TornWrites => 50,
            Self::IdleClients => 10,
            Self::LastingFaults => 4,
            Self::ModeChanges => 10,
            Self::Watches => 7,
            Self::ClockSteps => 7,
            Self::Scrubs => 5,
            Self::Transactions => 33,
            Self::LongRun => 4,
            Self::Backups => 36,
            Self::CompetingCuts => 25,
            Self::PartialCuts => 20,
            Self::ReadLocks => 35,
            Self::LimitedLocks => 25,
            Self::FixedSlots => 25,
            Self::Counters => 40,
            Self::Leases => 50,
            Self::Ranges => 100,
            Self::WideRanges => 50,
            Self::KeyspaceWatches => 40,
            Self::Relocation => 25,
            Self::CommitNotices => 50,
            Self::Snapshots => 20,
            Self::History => 15,
            Self::LimitedDisks => 8,
            Self::SplitOutage => 15,
            Self::Footprint => 25,
            Self::LocalReads => 0,
            Self::KeyQueues | Self::WholeReads => 25,
            Self::FlappingMembers | Self::StarvedNodes => 5,
        }
    }

    /// Returns whether a run with these options can have the feature. The plan may still have no use for it.
    fn applies_to(self, options: &PlanOptions) -> bool {
        let workload = options.workload;
        let is_ordered = options.mode != Some(Mode::Leaderless);
        let has_fixed_groups = matches!(workload, Workload::SingleKeys | Workload::Transactions);
        match self {
            Self::CoalescedWrites | Self::Drains | Self::StoreLoss | Self::SwapTimeouts => true,
            Self::LimitedDisks | Self::Footprint => true,
            Self::Raft | Self::Paxos => has_fixed_groups && options.mode.is_none(),
            Self::Zones | Self::LastingFaults => workload != Workload::Applications,
            Self::SplitOutage => workload == Workload::Splits,
            Self::LocalReads => {
                options.mode.is_none_or(|mode| mode == Mode::Sync) && options.profile != Profile::BeyondBound
            }
            Self::TornWrites => !is_ordered,
            Self::LogEviction | Self::IdleClients | Self::Scrubs | Self::CommitNotices => is_ordered,
            Self::Snapshots | Self::History | Self::FlappingMembers | Self::StarvedNodes => is_ordered,
            Self::ModeChanges => is_ordered && workload != Workload::Applications,
            Self::ClockSteps => is_ordered && has_fixed_groups,
            Self::KeyspaceWatches => is_ordered && !has_fixed_groups,
            Self::Watches => is_ordered && workload == Workload::SingleKeys,
            Self::Transactions => is_ordered && workload == Workload::Splits && options.mode != Some(Mode::Async),
            Self::LongRun | Self::Relocation => is_ordered && workload == Workload::Splits,
            Self::Backups | Self::CompetingCuts | Self::WholeReads => {
                matches!(workload, Workload::Transactions | Workload::Splits)
            }
            Self::PartialCuts => workload == Workload::Transactions,
            Self::ReadLocks | Self::LimitedLocks | Self::KeyQueues => workload != Workload::SingleKeys,
            Self::FixedSlots | Self::Counters | Self::Leases | Self::Ranges => workload == Workload::Applications,
            Self::WideRanges => workload == Workload::Applications,
        }
    }

    /// Returns the random numbers of this feature. The first one decides whether the seed has it.
    pub(crate) fn rng(self, seed: u64) -> Rng {
        Rng::named(seed, &self.to_string())
    }
}

/// A set of features. Its text form has the names, separated by commas or spaces.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct Features(u64);

impl Features {
    /// Returns the set of these features.
    #[must_use]
    pub fn of(features: &[Feature]) -> Self {
        Self(features.iter().fold(0, |bits, feature| bits | 1 << *feature as u32))
    }

    /// Returns all features that this set lacks.
    #[must_use]
    pub fn complement(self) -> Self {
        Self(Self::of(Feature::VARIANTS).0 & !self.0)
    }

    /// Returns whether the set has a feature.
    #[must_use]
    pub fn contains(self, feature: Feature) -> bool {
        self.0 & 1 << feature as u32 != 0
    }

    /// Adds a feature.
    pub fn insert(&mut self, feature: Feature) {
        self.0 |= 1 << feature as u32;
    }

    /// Removes a feature.
    pub fn remove(&mut self, feature: Feature) {
        self.0 &= !(1 << feature as u32);
    }

    /// Returns the features of the set.
    pub fn iter(self) -> impl Iterator<Item = Feature> {
        Feature::VARIANTS.iter().copied().filter(move |feature| self.contains(*feature))
    }

    /// Draws the features of a seed. A forced feature displaces the drawn ones that it excludes.
    pub(super) fn draw(seed: u64, options: &PlanOptions) -> Self {
        let mut features = Self::default();
        for feature in options.with.iter().filter(|feature| feature.applies_to(options)) {
            features.insert(feature);
        }

        for feature in options.without.complement().iter().filter(|feature| feature.applies_to(options)) {
            if feature.rng(seed).percent(feature.percent()) && !features.excludes(feature) {
                features.insert(feature);
            }
        }
        features
    }

    fn excludes(self, feature: Feature) -> bool {
        EXCLUSIVE.iter().any(|set| set.contains(&feature) && set.iter().any(|other| self.contains(*other)))
    }
}

fn names(features: impl Iterator<Item = Feature>) -> Vec<String> {
    features.map(|feature| feature.to_string()).collect()
}

impl fmt::Display for Features {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&names(self.iter()).join(","))
    }
}

impl fmt::Debug for Features {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "[{self}]")
    }
}

impl FromStr for Features {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut features = Self::default();
        for name in text.split([',', ' ']).filter(|name| !name.is_empty()) {
            let Ok(feature) = name.parse() else {
                let known = names(Feature::VARIANTS.iter().copied()).join(", ");
                return Err(format!("unknown feature '{name}'; use one of {known}"));
            };
            features.insert(feature);
        }
        Ok(features)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forcing_a_feature_changes_only_the_features_that_it_excludes() {
        let options = PlanOptions::of(Workload::Transactions);
        for seed in 0..300 {
            let mut expected = Features::draw(seed, &options);
            expected.insert(Feature::Backups);
            expected.remove(Feature::Drains);
            assert_eq!(Features::draw(seed, &options.with(Feature::Backups).without(Feature::Drains)), expected);

            let with_locks = Features::draw(seed, &options.with(Feature::ReadLocks));
            assert!(with_locks.contains(Feature::ReadLocks) && !with_locks.contains(Feature::Zones));
        }
    }

    #[test]
    fn two_features_are_drawn_independently() {
        let both = [Feature::SwapTimeouts, Feature::Backups];
        let has_both = |seed: &u64| both.iter().all(|feature| feature.rng(*seed).percent(50));
        let count = (0..2_000).filter(has_both).count();
        assert!((430..570).contains(&count), "{count}");
    }

    #[test]
    fn a_set_is_parsed_from_its_names() {
        assert_eq!("drains, store-loss".parse(), Ok(Features::of(&[Feature::Drains, Feature::StoreLoss])));
        assert!("drain".parse::<Features>().is_err());
    }
}

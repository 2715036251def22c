//! The variations that a seed draws by name.

use fulcrum_test_support::Rng;

/// A variation of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Feature {
    /// A `raft` or `paxos` group has five replicas.
    FiveVoters,
    /// It has seven. This takes priority over `FiveVoters`.
    SevenVoters,
    /// The nodes lack memory, and evict their logs.
    LogEviction,
}

/// Each feature, and the percentage of the seeds that draw it.
const PERCENTAGES: [(Feature, u64); 3] =
    [(Feature::FiveVoters, 11), (Feature::SevenVoters, 5), (Feature::LogEviction, 14)];

/// A seed with its features. A recorded seed lists them, so that it does not depend on the draw.
#[derive(Clone, Debug)]
pub(super) struct Plan {
    pub(super) seed: u64,
    features: Vec<Feature>,
}

impl Plan {
    pub(super) fn draw(seed: u64) -> Self {
        let is_drawn = |(feature, percent): &(Feature, u64)| Rng::named(seed, &format!("{feature:?}")).chance(*percent);
        let features = PERCENTAGES.into_iter().filter(is_drawn).map(|(feature, _)| feature).collect();
        Self { seed, features }
    }

    pub(super) fn recorded(seed: u64, features: &[Feature]) -> Self {
        Self { seed, features: features.to_vec() }
    }

    pub(super) fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }
}

/// Returns the number of plans with each feature.
pub(super) fn frequencies(plans: &[Plan]) -> [(Feature, usize); 3] {
    PERCENTAGES.map(|(feature, _)| (feature, plans.iter().filter(|plan| plan.has(feature)).count()))
}

#[test]
fn a_search_draws_each_feature_about_as_often_as_intended() {
    let plans: Vec<Plan> = (1..=1_000).map(Plan::draw).collect();
    for ((feature, count), (_, percent)) in frequencies(&plans).into_iter().zip(PERCENTAGES) {
        assert!((count as u64).abs_diff(10 * percent) < 4 * percent, "{count} seeds have {feature:?}");
    }
}

//! The simulated metadata store: one linearizable copy of each group's configuration. The connection to the store can
//! lose a request or its response. A request can also take effect long after the node has timed out with an unknown
//! outcome.

use super::rng::Rng;
use super::time::{MS, Time};
use fulcrum_types::{ConfigVersion, GroupConfiguration, GroupId, NodeId};
use std::collections::BTreeMap;

/// A successful change of a group's configuration.
#[derive(Clone, Debug)]
pub struct Change {
    /// When it happened.
    pub at: Time,
    /// The node that requested it.
    pub by: NodeId,
    /// The group.
    pub group: GroupId,
    /// The configuration before the change.
    pub before: GroupConfiguration,
    /// The configuration after the change.
    pub after: GroupConfiguration,
}

/// The delivery outcome of a request, chosen when the request is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestDelivery {
    /// When the request reaches the store, if it does.
    pub lands: Option<Time>,
    /// The time at which the node receives the result. The result is "unknown" unless `answered` is set.
    pub ends: Time,
    /// Whether the response arrives.
    pub answered: bool,
}

impl RequestDelivery {
    /// Adds the delays of the way to the store and of the way back.
    #[must_use]
    pub fn delayed(self, there: Time, back: Time) -> Self {
        Self { lands: self.lands.map(|at| at + there), ends: self.ends + there + back, ..self }
    }
}

/// Quality of the connections to the store.
#[derive(Clone, Copy, Debug)]
pub struct MetadataQuality {
    /// Usual maximum delay in each direction.
    pub delay_max: Time,
    /// Timeout of a request.
    pub timeout: Time,
    /// Lost responses per million requests.
    pub answer_lost_ppm: u32,
    /// Lost requests per million.
    pub request_lost_ppm: u32,
    /// Requests per million that arrive after their timeout.
    pub late_ppm: u32,
    /// Maximum delay of such late requests.
    pub late_max: Time,
    /// Maximum delay of a watch event.
    pub watch_max: Time,
    /// Duplicate watch events per million.
    pub watch_twice_ppm: u32,
}

impl MetadataQuality {
    /// A healthy store with short delays.
    pub const GOOD: MetadataQuality = MetadataQuality {
        delay_max: 3 * MS,
        timeout: 500 * MS,
        answer_lost_ppm: 0,
        request_lost_ppm: 0,
        late_ppm: 0,
        late_max: 0,
        watch_max: 10 * MS,
        watch_twice_ppm: 0,
    };
}

/// The store.
#[derive(Debug)]
pub struct MetadataStore {
    rng: Rng,
    /// Current quality of the connections.
    pub manners: MetadataQuality,
    /// The time until which the store is unreachable for all nodes.
    pub outage_until: Time,
    /// Whether the store is kept unreachable after all other faults have ended.
    pub is_away: bool,
    configurations: BTreeMap<GroupId, GroupConfiguration>,
}

impl MetadataStore {
    /// Creates a store with the first configuration of each group.
    #[must_use]
    pub fn new(rng: Rng, manners: MetadataQuality, configurations: BTreeMap<GroupId, GroupConfiguration>) -> Self {
        Self { rng, manners, outage_until: 0, is_away: false, configurations }
    }

    /// Returns the current configuration of a group.
    #[must_use]
    pub fn read(&self, group: GroupId) -> &GroupConfiguration {
        &self.configurations[&group]
    }

    /// Stores the first configuration of a new group.
    pub fn create(&mut self, group: GroupId, first: GroupConfiguration) {
        self.configurations.insert(group, first);
    }

    /// Returns all current configurations.
    #[must_use]
    pub fn all(&self) -> &BTreeMap<GroupId, GroupConfiguration> {
        &self.configurations
    }

    /// Replaces a configuration if it still has the expected store version. New versions can skip numbers, like the
    /// revisions of a real store.
    ///
    /// # Errors
    /// The current configuration, if its version differs.
    #[expect(clippy::result_large_err, reason = "the change is larger than the configuration")]
    pub fn compare_and_swap(
        &mut self,
        at: Time,
        by: NodeId,
        group: GroupId,
        expected: ConfigVersion,
        proposal: GroupConfiguration,
    ) -> Result<Change, GroupConfiguration> {
        let before = self.configurations[&group].clone();
        if before.store_version() != expected {
            return Err(before);
        }
        let after = proposal.stored_in(ConfigVersion(expected.0 + self.rng.range(1, 3)));
        self.configurations.insert(group, after.clone());
        Ok(Change { at, by, group, before, after })
    }

    /// Chooses the delivery outcome of a request. `reaches` is true if the node can send to the store. `hears` is true
    /// if the node can receive from the store.
    pub fn passage(&mut self, now: Time, reaches: bool, hears: bool) -> RequestDelivery {
        let manners = self.manners;
        let gives_up = now + manners.timeout;
        let late = gives_up + self.rng.skewed(MS, manners.late_max.max(MS));
        let lost = RequestDelivery { lands: None, ends: gives_up, answered: false };
        if !reaches || self.rng.ppm(manners.request_lost_ppm) {
            return lost;
        }
        if now < self.outage_until {
            let kept = manners.late_max > 0 && self.rng.percent(50);
            return RequestDelivery { lands: kept.then(|| late.max(self.outage_until)), ..lost };
        }
        if self.rng.ppm(manners.late_ppm) {
            return RequestDelivery { lands: Some(late), ..lost };
        }
        let lands = now + self.rng.skewed(MS / 2, manners.delay_max);
        let ends = lands + self.rng.skewed(MS / 2, manners.delay_max);
        let answered = hears && ends < gives_up && !self.rng.ppm(manners.answer_lost_ppm);
        RequestDelivery { lands: Some(lands), ends: if answered { ends } else { gives_up }, answered }
    }

    /// Returns the arrival times of a change's watch event and of its duplicate, if any.
    pub fn watch_arrivals(&mut self, now: Time) -> (Time, Option<Time>) {
        let manners = self.manners;
        let first = now.max(self.outage_until) + self.rng.skewed(MS, manners.watch_max);
        let twice = self.rng.ppm(manners.watch_twice_ppm);
        (first, twice.then(|| first + self.rng.skewed(MS, manners.watch_max.max(MS) * 4)))
    }

    /// Ends all faults of the store and its connections.
    pub fn heal(&mut self) {
        self.outage_until = 0;
        self.manners = MetadataQuality::GOOD;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_of_two_concurrent_swaps_succeeds() {
        let group = GroupId(1);
        let first = GroupConfiguration { version: ConfigVersion(1), ..GroupConfiguration::default() };
        let mut store =
            MetadataStore::new(Rng::new(1), MetadataQuality::GOOD, BTreeMap::from([(group, first.clone())]));
        let won = store.compare_and_swap(0, NodeId(1), group, ConfigVersion(1), first.clone()).unwrap();
        assert!(won.after.version > won.before.version);
        let lost = store.compare_and_swap(1, NodeId(2), group, ConfigVersion(1), first).unwrap_err();
        assert_eq!(lost, won.after);
    }
}

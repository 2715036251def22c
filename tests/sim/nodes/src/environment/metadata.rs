//! The simulated metadata store: one linearizable copy of each group's configuration. The connection to the store can
//! lose a request or its response. A request can also take effect long after the node has timed out with an unknown
//! outcome.

use crate::environment::rng::Rng;
use crate::environment::time::{MS, Time};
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
    pub arrives_at: Option<Time>,
    /// The time at which the node receives the result. The result is "unknown" unless `is_answered` is set.
    pub ends_at: Time,
    /// Whether the response arrives.
    pub is_answered: bool,
}

impl RequestDelivery {
    /// Adds the delays of the way to the store and of the way back.
    #[must_use]
    pub fn delayed(self, there: Time, back: Time) -> Self {
        Self { arrives_at: self.arrives_at.map(|at| at + there), ends_at: self.ends_at + there + back, ..self }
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
    pub response_lost_ppm: u32,
    /// Lost requests per million.
    pub request_lost_ppm: u32,
    /// Requests per million that arrive after their timeout.
    pub late_ppm: u32,
    /// Maximum delay of such late requests.
    pub late_max: Time,
    /// Further timeouts per million compare-and-swaps, as in a store that still serves reads but writes too slowly.
    pub swap_timeout_ppm: u32,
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
        response_lost_ppm: 0,
        request_lost_ppm: 0,
        late_ppm: 0,
        late_max: 0,
        swap_timeout_ppm: 0,
        watch_max: 10 * MS,
        watch_twice_ppm: 0,
    };
}

/// The store.
#[derive(Debug)]
pub struct MetadataStore {
    rng: Rng,
    /// Current quality of the connections.
    pub quality: MetadataQuality,
    /// The time until which the store is unreachable for all nodes.
    pub outage_until: Time,
    /// Whether the store is kept unreachable after all other faults have ended.
    pub is_unreachable: bool,
    configurations: BTreeMap<GroupId, GroupConfiguration>,
}

impl MetadataStore {
    /// Creates a store with the first configuration of each group.
    #[must_use]
    pub fn new(rng: Rng, quality: MetadataQuality, configurations: BTreeMap<GroupId, GroupConfiguration>) -> Self {
        Self { rng, quality, outage_until: 0, is_unreachable: false, configurations }
    }

    /// Returns the current configuration of a group.
    #[must_use]
    pub fn read(&self, group: GroupId) -> &GroupConfiguration {
        &self.configurations[&group]
    }

    /// Returns whether no process reaches the store.
    #[must_use]
    pub fn is_down(&self, now: Time) -> bool {
        self.is_unreachable || now < self.outage_until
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

    /// Draws the delivery of a request. The flags describe the links from and to the sender.
    pub fn draw_delivery(&mut self, now: Time, can_send: bool, can_receive: bool) -> RequestDelivery {
        let quality = self.quality;
        let times_out_at = now + quality.timeout;
        let late = times_out_at + self.rng.skewed(MS, quality.late_max.max(MS));
        let lost = RequestDelivery { arrives_at: None, ends_at: times_out_at, is_answered: false };
        if !can_send || self.rng.ppm(quality.request_lost_ppm) {
            return lost;
        }
        if now < self.outage_until {
            let kept = quality.late_max > 0 && self.rng.percent(50);
            return RequestDelivery { arrives_at: kept.then(|| late.max(self.outage_until)), ..lost };
        }
        if self.rng.ppm(quality.late_ppm) {
            return RequestDelivery { arrives_at: Some(late), ..lost };
        }
        let arrives_at = now + self.rng.skewed(MS / 2, quality.delay_max);
        let ends_at = arrives_at + self.rng.skewed(MS / 2, quality.delay_max);
        let is_answered = can_receive && ends_at < times_out_at && !self.rng.ppm(quality.response_lost_ppm);
        RequestDelivery {
            arrives_at: Some(arrives_at),
            ends_at: if is_answered { ends_at } else { times_out_at },
            is_answered,
        }
    }

    /// Lets some compare-and-swaps time out that would get a response. The store still applies half of these.
    pub fn time_out_swap(&mut self, delivery: RequestDelivery) -> RequestDelivery {
        let MetadataQuality { swap_timeout_ppm, timeout, .. } = self.quality;
        if !delivery.is_answered || swap_timeout_ppm == 0 || !self.rng.ppm(swap_timeout_ppm) {
            return delivery;
        }

        let arrives_at = delivery.arrives_at.filter(|_| self.rng.percent(50));
        RequestDelivery { arrives_at, ends_at: delivery.ends_at + timeout, is_answered: false }
    }

    /// Returns the arrival times of a change's watch event and of its duplicate, if any.
    pub fn watch_arrivals(&mut self, now: Time) -> (Time, Option<Time>) {
        let quality = self.quality;
        let first = now.max(self.outage_until) + self.rng.skewed(MS, quality.watch_max);
        let is_duplicated = self.rng.ppm(quality.watch_twice_ppm);
        (first, is_duplicated.then(|| first + self.rng.skewed(MS, quality.watch_max.max(MS) * 4)))
    }

    /// Ends all faults of the store and its connections.
    pub fn heal(&mut self) {
        self.outage_until = 0;
        self.quality = MetadataQuality::GOOD;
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

//! Decides from the results of probes whether calls to a node go through a relay. It does no I/O.
//!
//! A node gets a relay if it misses two direct probes in a row, but answers through that relay. It keeps the relay until
//! it has answered 10 direct probes in a row, so that an unstable link does not make the route flap.

use fulcrum_routing_policy::rotate;
use fulcrum_types::NodeId;

/// Calls return to the direct path after it has worked in this many consecutive rounds.
const STABLE_ROUNDS: u32 = 10;
/// Maximum number of relays through which one round probes a node.
const CANDIDATES_MAX: usize = 3;

/// The paths on which a node has answered in one round.
pub(crate) struct ProbeResults {
    pub(crate) direct: bool,
    /// The fastest relay comes first.
    pub(crate) relays: Vec<NodeId>,
}

/// The choice of the path to one node.
#[derive(Debug, Default)]
pub(crate) struct RelayChoice {
    relay: Option<NodeId>,
    /// Number of consecutive rounds in which the node has answered directly.
    direct_rounds: u32,
    rounds: u64,
}

impl RelayChoice {
    pub(crate) fn relay(&self) -> Option<NodeId> {
        self.relay
    }

    /// Whether the node has answered its last direct probe.
    pub(crate) fn answers_directly(&self) -> bool {
        self.direct_rounds > 0
    }

    /// Returns the relays to probe in the next round: the current one, and a changing part of the `reachable` nodes.
    pub(crate) fn candidates(&self, reachable: &[NodeId]) -> Vec<NodeId> {
        let mut candidates = Vec::from_iter(self.relay);
        if self.rounds > 0 && !self.answers_directly() {
            let others = reachable.iter().copied().filter(|node| Some(*node) != self.relay);
            let count = CANDIDATES_MAX - candidates.len();
            candidates.extend(rotate(others, self.rounds * count as u64).take(count));
        }
        candidates
    }

    /// Takes the results of a round. If no path works, the node is probably down, and the choice stays.
    pub(crate) fn record(&mut self, results: &ProbeResults) {
        self.rounds += 1;
        self.direct_rounds = if results.direct { self.direct_rounds.saturating_add(1) } else { 0 };

        let relay_works = self.relay.is_some_and(|relay| results.relays.contains(&relay));
        if relay_works && self.direct_rounds < STABLE_ROUNDS {
            return;
        }
        if results.direct {
            self.relay = None;
        } else if let Some(fastest) = results.relays.first() {
            self.relay = Some(*fastest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIRECT: u64 = 0;

    /// Runs a round among 9 reachable nodes, in which only the `working` paths answer. Returns the chosen path.
    fn round(choice: &mut RelayChoice, working: &[u64]) -> u64 {
        let reachable: Vec<_> = (1..=9).map(NodeId).collect();
        let mut relays = choice.candidates(&reachable);
        relays.retain(|relay| working.contains(&relay.0));
        choice.record(&ProbeResults { direct: working.contains(&DIRECT), relays });
        choice.relay().map_or(DIRECT, |relay| relay.0)
    }

    #[test]
    fn a_node_that_stalls_gets_no_relay() {
        let mut choice = RelayChoice::default();
        let all: Vec<u64> = (0..=9).collect();
        for working in [&all[..], &all[1..], &all[..], &[], &[], &all[..]] {
            assert_eq!(round(&mut choice, working), DIRECT);
        }
    }

    #[test]
    fn an_unstable_link_keeps_its_relay() {
        let mut choice = RelayChoice { relay: Some(NodeId(4)), ..RelayChoice::default() };
        for _ in 0..3 {
            assert_eq!(round(&mut choice, &[1, 2, 3, 4]), 4);
            for _ in 1..STABLE_ROUNDS {
                assert_eq!(round(&mut choice, &[DIRECT, 4]), 4);
            }
        }
        assert_eq!(round(&mut choice, &[DIRECT, 4]), DIRECT);
    }

    #[test]
    fn a_failed_relay_is_replaced_by_any_path_that_works() {
        let mut choice = RelayChoice::default();
        for only in [7, 2, 9, 1] {
            assert!((0..4).any(|_| round(&mut choice, &[only]) == only), "relay {only}");
        }
        assert_eq!(round(&mut choice, &[DIRECT]), DIRECT);
    }
}

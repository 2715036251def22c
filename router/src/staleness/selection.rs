//! Picks the samples among the requests, without bias.
//!
//! The requests of one keyspace and level form a **stratum**, so a busy keyspace cannot displace a quiet one. A stratum
//! is divided into blocks, and one random request stands for its block. At low rates, each block has one request.

use foldhash::fast::FixedState;
use fulcrum_types::{KeyspaceId, splitmix};
use std::collections::HashMap;

/// All strata together get this many times the samples of one.
const FULL_STRATA: u64 = 4;
/// Each stratum gets this many samples per round, however many strata there are.
const TARGET_MIN: u64 = 2;

/// A sample: its place among the offered requests, and the number of requests that it stands for.
pub(super) struct Pick {
    pub(super) place: usize,
    pub(super) weight: u64,
}

/// The state of one stratum in one round. Requests are numbered from 0.
struct Stratum {
    offered: u64,
    picked: u64,
    block_size: u64,
    block_end: u64,
    next_pick: u64,
}

impl Stratum {
    fn new(block_size: u64, seed: &mut u64) -> Self {
        let mut stratum = Self { offered: 0, picked: 0, block_size, block_end: 0, next_pick: 0 };
        stratum.begin_block(seed);
        stratum
    }

    fn begin_block(&mut self, seed: &mut u64) {
        *seed += 1;
        self.next_pick = self.block_end + splitmix::hash(*seed) % self.block_size;
        self.block_end += self.block_size;
    }
}

/// Picks about `TARGET` samples per stratum and round.
#[derive(Default)]
pub(super) struct Selection<const TARGET: u64> {
    strata: HashMap<(KeyspaceId, &'static str), Stratum, FixedState>,
    seed: u64,
}

impl<const TARGET: u64> Selection<TARGET> {
    fn target(strata: usize) -> u64 {
        (TARGET * FULL_STRATA / strata.max(1) as u64).clamp(TARGET_MIN, TARGET)
    }

    /// Counts requests, and returns those that are samples.
    pub(super) fn offer(&mut self, keyspace: KeyspaceId, level: &'static str, requests: usize) -> Vec<Pick> {
        let strata = self.strata.len();
        let stratum = self.strata.entry((keyspace, level)).or_insert_with(|| Stratum::new(1, &mut self.seed));
        let first = stratum.offered;
        stratum.offered += requests as u64;

        let mut picks = Vec::new();
        while stratum.next_pick < stratum.offered {
            picks.push(Pick { place: (stratum.next_pick - first) as usize, weight: stratum.block_size });
            stratum.picked += 1;
            // The samples of a burst grow only with the logarithm of its size.
            if stratum.picked.is_multiple_of(Self::target(strata)) {
                stratum.block_size *= 2;
            }
            stratum.begin_block(&mut self.seed);
        }
        picks
    }

    /// Fits the blocks to the rates of the round that has ended, and drops the strata without requests.
    pub(super) fn next_round(&mut self) {
        self.strata.retain(|_, stratum| stratum.offered > 0);
        let target = Self::target(self.strata.len());
        for stratum in self.strata.values_mut() {
            *stratum = Stratum::new(stratum.offered.div_ceil(target), &mut self.seed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quiet_keyspace_is_sampled_fully_beside_a_busy_one() {
        let mut selection = Selection::<100>::default();
        for samples_max in [1_500, 100] {
            let busy = selection.offer(KeyspaceId(1), "eventual", 1_000_000);
            assert!(busy.len() <= samples_max, "{}", busy.len());
            assert!(busy.iter().map(|pick| pick.weight).sum::<u64>().abs_diff(1_000_000) < 10_000);
            assert_eq!(selection.offer(KeyspaceId(2), "eventual", 90).len(), 90);
            selection.next_round();
        }
    }

    #[test]
    fn each_place_of_a_periodic_load_gets_its_share() {
        let mut selection = Selection::<100>::default();
        let mut weights = [0_u64; 4];
        for _ in 0..100 {
            for pick in (0..200).flat_map(|_| selection.offer(KeyspaceId(1), "eventual", 4)) {
                weights[pick.place] += pick.weight;
            }
            selection.next_round();
        }
        assert!(weights.iter().all(|weight| weight.abs_diff(20_000) < 1_500), "{weights:?}");
    }
}

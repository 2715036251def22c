//! Finds the most frequent items of a stream in bounded memory.
//!
//! **Guarantee.** With `N` counters, every item with more than 1/`N` of the total weight has a counter. Its reported
//! weight is never too high, and at most that share too low.
//!
//! **Source.** The algorithm Space-Saving, by Metwally, Agrawal and El Abbadi (2005).

/// The weights of at most `N` items.
#[derive(Debug)]
pub struct HeavyHitters<T, const N: usize> {
    counters: Vec<Counter<T>>,
}

#[derive(Debug)]
struct Counter<T> {
    id: u64,
    item: T,
    /// Includes `inherited`.
    weight: f64,
    /// The weight of the items that had this counter before.
    inherited: f64,
}

impl<T, const N: usize> Default for HeavyHitters<T, N> {
    fn default() -> Self {
        Self { counters: Vec::new() }
    }
}

impl<T, const N: usize> HeavyHitters<T, N> {
    /// Adds weight to the item with this id or hash. Calls `item` only if the item has no counter.
    pub fn add(&mut self, id: u64, weight: f64, item: impl FnOnce() -> T) {
        if let Some(counter) = self.counters.iter_mut().find(|counter| counter.id == id) {
            counter.weight += weight;
        } else if self.counters.len() < N {
            self.counters.push(Counter { id, item: item(), weight, inherited: 0.0 });
        } else if let Some(lightest) = self.counters.iter_mut().min_by(|one, other| one.weight.total_cmp(&other.weight))
        {
            *lightest = Counter { id, item: item(), weight: lightest.weight + weight, inherited: lightest.weight };
        }
    }

    /// Multiplies all weights by `factor`, so that old additions count less.
    pub fn decay(&mut self, factor: f64) {
        for counter in &mut self.counters {
            counter.weight *= factor;
            counter.inherited *= factor;
        }
    }

    /// The weight of all items, including those without a counter.
    #[must_use]
    pub fn total(&self) -> f64 {
        self.counters.iter().map(|counter| counter.weight).sum()
    }

    /// The items with their weights, heaviest first.
    #[must_use]
    pub fn ranked(&self) -> Vec<(&T, f64)> {
        let mut ranked: Vec<_> =
            self.counters.iter().map(|counter| (&counter.item, counter.weight - counter.inherited)).collect();
        ranked.sort_by(|one, other| other.1.total_cmp(&one.1));
        ranked
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_frequent_item_stands_out_among_many_rare_ones() {
        let mut hitters = HeavyHitters::<u64, 8>::default();
        for n in 1..=10_000 {
            let item = if n > 5_000 && n % 2 == 0 { 0 } else { n };
            hitters.add(item, 1.0, || item);
        }
        hitters.decay(0.5);
        let ranked = hitters.ranked();
        assert_eq!((ranked.len(), hitters.total()), (8, 5_000.0));
        assert!(*ranked[0].0 == 0 && (1_200.0..=1_250.0).contains(&ranked[0].1), "{ranked:?}");
        assert_eq!(ranked[1].1, 0.5, "a rare item must not get the weight of its predecessors");
    }
}

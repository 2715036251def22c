//! The Zipfian distribution: a few items are requested very often.
//!
//! Item `i` of `n` has a probability proportional to `1 / (i + 1)^0.99`. The constant 0.99 is that of YCSB. The
//! algorithm is from Gray et al., *Quickly generating billion-record synthetic databases* (SIGMOD 1994).

use fastrand::Rng;

/// Skew of the distribution, as in YCSB.
const THETA: f64 = 0.99;

/// Draws ranks. Rank 0 is the most popular.
#[derive(Clone, Debug)]
pub(super) struct Zipfian {
    items: u64,
    /// The sum of the weights of all items.
    zeta: f64,
    /// The constant of the paper's approximation for the ranks from 2.
    eta: f64,
}

impl Zipfian {
    /// Creates the distribution for this number of items, at least one.
    pub(super) fn new(items: u64) -> Self {
        let items = items.max(1);
        Self::with_zeta(items, zeta(0, items, 0.0))
    }

    fn with_zeta(items: u64, zeta_all: f64) -> Self {
        let zeta_two = zeta(0, 2, 0.0);
        let eta = (1.0 - (2.0 / items as f64).powf(1.0 - THETA)) / (1.0 - zeta_two / zeta_all);
        Zipfian { items, zeta: zeta_all, eta }
    }

    /// Extends the distribution to more items. Reuses the sum over the existing items.
    pub(super) fn grow(&mut self, items: u64) {
        if items > self.items {
            *self = Self::with_zeta(items, zeta(self.items, items, self.zeta));
        }
    }

    /// Returns the next rank. It is below the number of items.
    pub(super) fn draw(&self, rng: &mut Rng) -> u64 {
        let uniform = rng.f64();

        // The first two ranks get their exact probabilities.
        let scaled = uniform * self.zeta;
        if scaled < 1.0 || self.items == 1 {
            return 0;
        }
        if scaled < 1.0 + 0.5_f64.powf(THETA) || self.items == 2 {
            return 1;
        }

        // The other ranks follow a continuous approximation.
        let rank = self.items as f64 * (self.eta * uniform - self.eta + 1.0).powf(1.0 / (1.0 - THETA));
        (rank as u64).min(self.items - 1)
    }
}

/// Adds the weights of the items `from..to` to `known`, which is the sum for the items before them.
fn zeta(from: u64, to: u64, known: f64) -> f64 {
    (from..to).fold(known, |sum, item| sum + 1.0 / ((item + 1) as f64).powf(THETA))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shares(zipfian: &Zipfian, draws: usize) -> Vec<f64> {
        let mut rng = Rng::with_seed(3);
        let mut counts = vec![0.0; zipfian.items as usize];
        for _ in 0..draws {
            counts[zipfian.draw(&mut rng) as usize] += 1.0 / draws as f64;
        }
        counts
    }

    #[test]
    fn the_first_items_have_the_expected_share() {
        let zipfian = Zipfian::new(1000);
        let shares = shares(&zipfian, 200_000);
        for rank in [0, 1] {
            let expected = 1.0 / ((rank + 1) as f64).powf(THETA) / zipfian.zeta;
            assert!((shares[rank] - expected).abs() < 0.005, "{rank}: {} for {expected}", shares[rank]);
        }
        assert!(shares[..100].iter().sum::<f64>() > 0.6, "a tenth of the items receives most requests");
        assert!(shares[500..].iter().sum::<f64>() > 0.03, "the long tail is also requested");
    }

    #[test]
    fn a_grown_distribution_equals_a_new_one_of_that_size() {
        let mut grown = Zipfian::new(10);
        grown.grow(500);
        grown.grow(20);
        let fresh = Zipfian::new(500);
        assert_eq!(grown.items, 500);
        assert!((grown.zeta - fresh.zeta).abs() < 1e-9);
        assert!((grown.eta - fresh.eta).abs() < 1e-9);
    }

    #[test]
    fn ranks_stay_in_range_for_few_items() {
        let mut rng = Rng::with_seed(9);
        for items in 0..5 {
            let zipfian = Zipfian::new(items);
            assert!((0..1000).all(|_| zipfian.draw(&mut rng) < items.max(1)));
        }
    }
}

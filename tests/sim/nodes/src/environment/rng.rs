//! Random numbers from a seed: xoshiro256** with a state from splitmix64 (Blackman and Vigna).
//! It uses only integers and exact floating-point operations, so a seed gives the same numbers on every platform.

use fulcrum_types::splitmix::{INCREMENT, mix};

/// A stream of random numbers. Streams that are forked from one seed do not affect each other.
#[derive(Clone, Debug)]
pub struct Rng {
    state: [u64; 4],
}

fn splitmix(state: &mut u64) -> u64 {
    *state = state.wrapping_add(INCREMENT);
    mix(*state)
}

impl Rng {
    /// Creates a random number generator from a seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let mut fill = seed;
        Self { state: std::array::from_fn(|_| splitmix(&mut fill)) }
    }

    /// Creates the stream with this name. It is independent of all other streams of the seed.
    #[must_use]
    pub fn named(seed: u64, name: &str) -> Self {
        let mut state = seed;
        for byte in name.bytes() {
            state = splitmix(&mut state) ^ u64::from(byte);
        }
        Self::new(state)
    }

    /// Creates an independent stream.
    pub fn fork(&mut self) -> Self {
        Self::new(self.next())
    }

    /// Returns the next 64 bits.
    #[allow(clippy::should_implement_trait, reason = "the stream never ends, so `Option` would be useless")]
    pub fn next(&mut self) -> u64 {
        let [s0, s1, s2, s3] = &mut self.state;
        let result = s1.wrapping_mul(5).rotate_left(7).wrapping_mul(9);
        let shifted = *s1 << 17;
        *s2 ^= *s0;
        *s3 ^= *s1;
        *s1 ^= *s2;
        *s0 ^= *s3;
        *s2 ^= shifted;
        *s3 = s3.rotate_left(45);
        result
    }

    /// Returns a number in `0..n`, or 0 if `n` is 0.
    pub fn below(&mut self, n: u64) -> u64 {
        ((u128::from(self.next()) * u128::from(n)) >> 64) as u64
    }

    /// Returns an index into a list of this length.
    pub fn index(&mut self, len: usize) -> usize {
        self.below(len as u64) as usize
    }

    /// Returns a number in `-limit..=limit`.
    pub fn signed(&mut self, limit: u64) -> i64 {
        self.range(0, 2 * limit) as i64 - limit as i64
    }

    /// Returns a number in `low..=high`.
    pub fn range(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high.saturating_sub(low) + 1)
    }

    /// Returns a number in `low..=high`. Most numbers are close to `low`, with a long tail.
    pub fn skewed(&mut self, low: u64, high: u64) -> u64 {
        let unit = self.below(1 << 20) as f64 / f64::from(1u32 << 20);
        low + (high.saturating_sub(low) as f64 * unit * unit * unit) as u64
    }

    /// Returns true with a probability of `ppm` per million.
    pub fn ppm(&mut self, ppm: u32) -> bool {
        self.below(1_000_000) < u64::from(ppm)
    }

    /// Returns true in `percent` percent of the calls, on average.
    pub fn percent(&mut self, percent: u32) -> bool {
        self.below(100) < u64::from(percent)
    }

    /// Returns a random element, or `None` if there is none.
    pub fn pick<T: Copy>(&mut self, from: &[T]) -> Option<T> {
        from.get(self.index(from.len())).copied()
    }

    /// Returns a random element of a list that is not empty.
    pub fn one_of<T: Copy>(&mut self, from: &[T]) -> T {
        from[self.index(from.len())]
    }

    /// Puts the items into random order.
    pub fn shuffle<T>(&mut self, items: &mut [T]) {
        for at in (1..items.len()).rev() {
            items.swap(at, self.index(at + 1));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stream_of_a_seed_never_changes() {
        let mut rng = Rng::new(1);
        assert_eq!([rng.next(), rng.next()], [12_966_619_160_104_079_557, 9_600_361_134_598_540_522]);
    }

    #[test]
    fn numbers_stay_within_their_bounds() {
        let mut rng = Rng::new(7);
        for _ in 0..10_000 {
            assert!(rng.below(3) < 3);
            assert!((5..=9).contains(&rng.range(5, 9)));
            assert!((5..=9).contains(&rng.skewed(5, 9)));
        }
        assert_eq!(rng.below(0), 0);
    }
}

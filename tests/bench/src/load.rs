//! The result of a load.

/// The result of one round.
#[derive(Clone, Debug, Default)]
pub(crate) struct Load {
    pub(crate) per_second: f64,
    pub(crate) p50_us: f64,
    pub(crate) p99_us: f64,
    pub(crate) slowest_us: f64,
    pub(crate) answered: u64,
}

/// Returns `load` with the percentiles of `latencies` filled in. The latencies are in microseconds.
pub(crate) fn with_latencies(load: Load, mut latencies: Vec<u32>) -> Load {
    latencies.sort_unstable();
    let at = |share: f64| {
        let position = (latencies.len() as f64 * share) as usize;
        let position = position.min(latencies.len().saturating_sub(1));
        latencies.get(position).copied().unwrap_or(0)
    };
    Load { p50_us: f64::from(at(0.50)), p99_us: f64::from(at(0.99)), slowest_us: f64::from(at(1.0)), ..load }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_come_from_the_sorted_latencies() {
        let load = with_latencies(Load::default(), (1..=1000).rev().collect());
        assert_eq!((load.p50_us, load.p99_us, load.slowest_us), (501.0, 991.0, 1000.0));
        assert_eq!(with_latencies(Load::default(), Vec::new()).p99_us, 0.0);
    }
}

//! Reads a profile that callgrind has written with `--compress-strings=no`.

use anyhow::{Result, ensure};

/// The prefixes of mimalloc's functions that allocate.
const ALLOCATING: [&str; 3] = ["mi_malloc", "mi_zalloc", "mi_realloc"];

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Profile {
    pub(super) instructions: u64,
    /// Calls into the allocator, including those that resize.
    pub(super) allocations: u64,
}

impl Profile {
    pub(super) fn parse(text: &str) -> Result<Self> {
        let mut profile = Self::default();
        let mut is_in_allocator = false;
        let mut is_allocating = false;
        for (field, value) in text.lines().filter_map(|line| line.split_once(['=', ':'])) {
            let number = || value.split_whitespace().next().unwrap_or_default().parse::<u64>();
            match field {
                "totals" => profile.instructions = number()?,
                "fn" => is_in_allocator = value.trim_start_matches('_').starts_with("mi_"),
                "cfn" => is_allocating = ALLOCATING.iter().any(|prefix| value.starts_with(prefix)),
                "calls" if is_allocating && !is_in_allocator => profile.allocations += number()?,
                _ => {}
            }
        }
        ensure!(profile.instructions > 0 && profile.allocations > 0, "the profile is incomplete: {profile:?}");
        Ok(profile)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_calls_from_outside_the_allocator_count() {
        let text = "fn=node::apply\ncfn=mi_malloc_aligned\ncalls=7 0\n0 90\ncfn=mi_free\ncalls=5 0\n0 40\n\
                    fn=mi_realloc_aligned\ncfn=mi_malloc\ncalls=3 0\n0 30\ntotals: 1234\n";
        assert_eq!(Profile::parse(text).unwrap(), Profile { instructions: 1234, allocations: 7 });
        assert!(Profile::parse("totals: 1234\n").is_err());
    }
}

//! The mixing function of SplitMix64 (Steele, Lea and Flood, 2014). It is not cryptographic.
//!
//! Slot tables, data ids and checksums depend on its results, so they must never change.

/// The number that SplitMix64 adds to its state for each result.
pub const INCREMENT: u64 = 0x9e37_79b9_7f4a_7c15;

/// A bijection in which every input bit changes about half of the output bits.
#[inline]
#[must_use]
pub const fn mix(x: u64) -> u64 {
    let x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

/// The first result of SplitMix64 for a seed. Unlike [`mix`], it does not map 0 to 0.
#[inline]
#[must_use]
pub const fn hash(seed: u64) -> u64 {
    mix(seed.wrapping_add(INCREMENT))
}

// The first result of the reference implementation.
const _: () = assert!(hash(0) == 0xe220_a839_7b1d_cdaf);

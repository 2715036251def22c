//! Encodings and hashes that only `leaderless` groups need, in addition to [`fulcrum_types::codec`].

/// An actor's id consists of its era in the upper bits and this many random bits.
pub(super) const RANDOM_BITS: u32 = 32;

/// For `#[serde(with)]`: encodes the first actor of an era, which has no random bits.
pub(super) mod era {
    use super::RANDOM_BITS;
    use fulcrum_types::DataId;
    use serde::{Deserialize, Deserializer, Serializer};

    pub fn serialize<S: Serializer>(era: &DataId, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_u64(era.0 >> RANDOM_BITS)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<DataId, D::Error> {
        Ok(DataId(u64::deserialize(from)? << RANDOM_BITS))
    }
}

/// Mixes a number into a hash, with the finalizer of `SplitMix64`. The hash is not cryptographic.
pub(super) fn mix(hash: u64, number: u64) -> u64 {
    let mut mixed = (hash.rotate_left(23) ^ number).wrapping_add(0x9e37_79b9_7f4a_7c15);
    mixed = (mixed ^ mixed >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ mixed >> 31
}

/// Mixes bytes and their length into a hash.
pub(super) fn mix_bytes(hash: u64, bytes: &[u8]) -> u64 {
    bytes.chunks(8).fold(mix(hash, bytes.len() as u64), |hash, chunk| {
        let mut word = [0; 8];
        word[..chunk.len()].copy_from_slice(chunk);
        mix(hash, u64::from_le_bytes(word))
    })
}

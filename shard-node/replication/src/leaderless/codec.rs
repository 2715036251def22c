//! Encodings and hashes that only `leaderless` groups need, in addition to [`fulcrum_types::codec`].

use fulcrum_types::splitmix;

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

/// Mixes a number into a hash. The hash is not cryptographic.
pub(super) fn mix(hash: u64, number: u64) -> u64 {
    splitmix::hash(hash.rotate_left(23) ^ number)
}

/// Mixes bytes and their length into a hash.
pub(super) fn mix_bytes(hash: u64, bytes: &[u8]) -> u64 {
    bytes.chunks(8).fold(mix(hash, bytes.len() as u64), |hash, chunk| {
        let mut word = [0; 8];
        word[..chunk.len()].copy_from_slice(chunk);
        mix(hash, u64::from_le_bytes(word))
    })
}

//! The keys of appends: a prefix, and one integer part of a tuple key. `clients/README.md` defines that part.

use bytes::Bytes;

const INTEGER_TAG: u8 = 0x04;
/// Flipping this bit makes negative numbers sort first. No append has one.
const SIGN: u64 = 1 << 63;

/// Size of the part that an append adds to its prefix.
pub const SUFFIX_BYTES: usize = 17;

/// Returns the key that an append to `prefix` gets with this number.
#[must_use]
pub fn key_of(prefix: &[u8], number: u64) -> Bytes {
    [prefix, &[INTEGER_TAG], format!("{:016x}", number ^ SIGN).as_bytes()].concat().into()
}

/// Returns the number of a key that begins with the key of an append to `prefix`.
#[must_use]
pub fn number_of(prefix: &[u8], key: &[u8]) -> Option<u64> {
    let [INTEGER_TAG, digits @ ..] = key.strip_prefix(prefix)?.get(..SUFFIX_BYTES)? else { return None };
    let number = u64::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()? ^ SIGN;
    (number < SIGN).then_some(number)
}

/// Returns the prefix of the appends that could get this key.
#[must_use]
pub fn prefix_of(key: &[u8]) -> Option<&[u8]> {
    let (prefix, suffix) = key.split_last_chunk::<SUFFIX_BYTES>()?;
    (suffix[0] == INTEGER_TAG).then_some(prefix)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_integer_that_is_not_negative_is_a_number() {
        assert_eq!(key_of(b"p", 0xab), "p\x0480000000000000ab");
        assert_eq!(number_of(b"p", b"p\x0480000000000000ab/more"), Some(0xab));
        for other in ["p\x047fffffffffffffff", "p\x0580000000000000ab", "p\x0480000000000000zz", "p\x0480", "q"] {
            assert_eq!(number_of(b"p", other.as_bytes()), None, "{other:?}");
        }
    }
}

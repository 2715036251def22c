//! The binary encoding of stored records, of commands, and of messages between Fulcrum's own processes.
//!
//! Types derive their encoding with `serde`, in the format of `postcard`. The format has no field tags, so the order of
//! fields and variants is part of it. `internals/upgrades.md` lists the changes that are allowed.
//!
//! Decoding trusts no input and never panics. It copies byte strings, except for [`shared`] fields and [`take_bytes`].

use bytes::{Buf, BufMut, Bytes};
use postcard::ser_flavors::{Flavor, Size};
use postcard::{DecodeError, DeserializerError, UnexpectedEnd};
use serde::de::{DeserializeOwned, Error};
use serde::{Deserialize, Deserializer, Serialize};
use std::cell::RefCell;
use std::convert::Infallible;

/// For `#[serde(with)]`: encodes a number with all its bytes. A random number is shorter that way.
pub use postcard::fixint::be as fixed;

/// Version of the encoding. It is the first byte of every command, message and record with a checksum.
pub const FORMAT: u8 = 8;

/// A shorter [`shared`] field is copied, because a slice keeps its whole input in memory.
const SHARED_MIN: usize = 256 * 1024;
/// Within [`borrowing`], a [`shared`] field below this size is a slice too.
pub const BORROWED_BELOW: usize = 16 * 1024;

/// The input of a running decoder.
struct Input {
    bytes: Bytes,
    lends_short_fields: bool,
}

thread_local! {
    /// `serde` has no argument that could carry the input to a field.
    static INPUT: RefCell<Option<Input>> = const { RefCell::new(None) };
}

/// Why bytes cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Malformed {
    /// The data ends too early.
    #[error("too short")]
    TooShort,
    /// Data is left over at the end.
    #[error("too long")]
    TooLong,
    /// The checksum does not match.
    #[error("checksum mismatch")]
    Checksum,
    /// The data has this version instead of [`FORMAT`].
    #[error("format {0} is unknown; this release reads format {FORMAT}")]
    Format(u8),
    /// A value is out of range, or a variant is unknown.
    #[error("a value is out of range, or only a newer release knows it")]
    Invalid,
}

/// Lets `postcard` write to a buffer.
struct Sink<'a, B>(&'a mut B);

impl<B: BufMut> Flavor for Sink<'_, B> {
    type Output = ();
    type PushError = Infallible;
    type FinalizeError = Infallible;

    fn try_extend(&mut self, bytes: &[u8]) -> Result<(), Infallible> {
        self.0.put_slice(bytes);
        Ok(())
    }

    fn try_push(&mut self, byte: u8) -> Result<(), Infallible> {
        self.0.put_u8(byte);
        Ok(())
    }

    fn finalize(self) -> Result<(), Infallible> {
        Ok(())
    }
}

fn serialize<F: Flavor>(value: &(impl Serialize + ?Sized), to: F) -> F::Output {
    postcard::serialize_with_flavor(value, to).expect("every encoded list knows its length")
}

/// Size of the encoded value, in bytes.
#[must_use]
pub fn size(value: &(impl Serialize + ?Sized)) -> usize {
    serialize(value, Size::default())
}

/// Appends a value.
pub fn put(buffer: &mut impl BufMut, value: &(impl Serialize + ?Sized)) {
    serialize(value, Sink(buffer));
}

/// Appends a byte string, in the encoding of [`Bytes`].
pub fn put_bytes(buffer: &mut impl BufMut, bytes: &[u8]) {
    put(buffer, &bytes.len());
    buffer.put_slice(bytes);
}

/// Encodes a value.
#[must_use]
pub fn encode(value: &(impl Serialize + ?Sized)) -> Bytes {
    let mut buffer = Vec::with_capacity(size(value));
    put(&mut buffer, value);
    buffer.into()
}

/// Encodes [`FORMAT`], followed by a value.
#[must_use]
pub fn encode_versioned(value: &impl Serialize) -> Bytes {
    encode(&(FORMAT, value))
}

/// Decodes the value at the start of `bytes`. Also returns the number of bytes after it.
pub fn decode_prefix<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<(T, usize), Malformed> {
    match postcard::take_from_bytes(bytes) {
        Ok((value, rest)) => Ok((value, rest.len())),
        Err(DeserializerError::Decode(DecodeError::Pop(UnexpectedEnd))) => Err(Malformed::TooShort),
        Err(_) => Err(Malformed::Invalid),
    }
}

/// Decodes a value that fills all of `bytes`.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Malformed> {
    let (value, left) = decode_prefix(bytes)?;
    if left == 0 { Ok(value) } else { Err(Malformed::TooLong) }
}

/// Decodes the output of [`encode_versioned`].
pub fn decode_versioned<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Malformed> {
    match bytes {
        [FORMAT, value @ ..] => decode(value),
        [other, ..] => Err(Malformed::Format(*other)),
        [] => Err(Malformed::TooShort),
    }
}

/// Runs a decoder so that large [`shared`] fields become slices of `input`.
pub fn sharing<T>(input: &Bytes, decode: impl FnOnce(&[u8]) -> T) -> T {
    if input.len() < SHARED_MIN {
        return decode(input);
    }
    with_input(input, false, decode)
}

/// Like [`sharing`], but fields below [`BORROWED_BELOW`] become slices too. The caller must copy those that it keeps.
pub fn borrowing<T>(input: &Bytes, decode: impl FnOnce(&[u8]) -> T) -> T {
    with_input(input, true, decode)
}

fn with_input<T>(input: &Bytes, lends_short_fields: bool, decode: impl FnOnce(&[u8]) -> T) -> T {
    let outer = INPUT.replace(Some(Input { bytes: input.clone(), lends_short_fields }));
    let value = decode(input);
    INPUT.set(outer);
    value
}

/// For `#[serde(deserialize_with)]`: decodes a byte string that [`sharing`] and [`borrowing`] need not copy.
pub fn shared<'de, D: Deserializer<'de>>(from: D) -> Result<Bytes, D::Error> {
    let bytes = <&[u8]>::deserialize(from)?;
    Ok(INPUT.with_borrow(|input| {
        let Some(input) = input else { return Bytes::copy_from_slice(bytes) };
        let may_share = bytes.len() >= SHARED_MIN || (input.lends_short_fields && bytes.len() < BORROWED_BELOW);
        let is_within_input = input.bytes.as_ptr_range().contains(&bytes.as_ptr());
        if may_share && is_within_input { input.bytes.slice_ref(bytes) } else { Bytes::copy_from_slice(bytes) }
    }))
}

/// Copies byte strings into one allocation, which lives as long as any of the copies.
pub fn pack<'a, I: Iterator<Item = &'a [u8]> + Clone>(parts: I) -> impl Iterator<Item = Bytes> + use<'a, I> {
    let mut buffer = Vec::with_capacity(parts.clone().map(<[u8]>::len).sum());
    for part in parts.clone() {
        buffer.extend_from_slice(part);
    }

    let mut rest = Bytes::from(buffer);
    parts.map(move |part| rest.split_to(part.len()))
}

/// For `#[serde(deserialize_with)]`: decodes a list of byte strings that are dropped together. See [`pack`].
pub(crate) fn packed<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<Bytes>, D::Error> {
    let parts = Vec::<&[u8]>::deserialize(from)?;
    Ok(pack(parts.iter().copied()).collect())
}

/// Removes a value from the start of `rest`.
pub fn take<T: DeserializeOwned>(rest: &mut Bytes) -> Result<T, Malformed> {
    let (value, left) = sharing(rest, |bytes| decode_prefix::<T>(bytes))?;
    rest.advance(rest.len() - left);
    Ok(value)
}

/// Removes a byte string from the start of `rest`. The result shares the memory of `rest`.
pub fn take_bytes(rest: &mut Bytes) -> Result<Bytes, Malformed> {
    let length: usize = take(rest)?;
    if length <= rest.len() { Ok(rest.split_to(length)) } else { Err(Malformed::TooShort) }
}

/// For `#[serde(deserialize_with)]`: decodes a value, and rejects it unless `is_valid` accepts it.
pub fn checked<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    from: D,
    is_valid: impl FnOnce(&T) -> bool,
) -> Result<T, D::Error> {
    let value = T::deserialize(from)?;
    if is_valid(&value) { Ok(value) } else { Err(D::Error::custom("a value is out of range")) }
}

/// For `#[serde(deserialize_with)]`: rejects an empty list.
pub(crate) fn non_empty<'de, D: Deserializer<'de>, T: Deserialize<'de>>(from: D) -> Result<Vec<T>, D::Error> {
    checked(from, |items: &Vec<T>| !items.is_empty())
}

/// For `#[serde(with)]`: encodes a duration as whole milliseconds.
pub mod millis {
    use serde::{Deserialize, Deserializer, Serializer};
    use std::time::Duration;

    /// Rounds down, and saturates.
    pub fn serialize<S: Serializer>(time: &Duration, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_u64(u64::try_from(time.as_millis()).unwrap_or(u64::MAX))
    }

    /// Accepts every number.
    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
        u64::deserialize(from).map(Duration::from_millis)
    }

    /// Rejects 0.
    pub(crate) fn positive<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
        super::checked(from, |ms| *ms > 0).map(Duration::from_millis)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Command, DataId, Dot, Level, Mutation, Operation, SLOTS, Slot, SlotSet, VersionVector, WriteOp, WriteRequest,
    };
    use std::time::Duration;

    #[test]
    fn values_out_of_range_are_rejected() {
        assert_eq!(decode(&encode(&(SLOTS - 1))), Ok(Slot(SLOTS - 1)));
        assert_eq!(decode::<Slot>(&encode(&SLOTS)), Err(Malformed::Invalid));
        assert_eq!(decode::<SlotSet>(&encode(&vec![0_u8; 127])), Err(Malformed::Invalid));
        assert_eq!(decode::<Level>(&encode(&Level::Bounded(Duration::ZERO))), Err(Malformed::Invalid));
        assert_eq!(decode::<Operation>(&encode(&Operation::Write(Vec::new()))), Err(Malformed::Invalid));
    }

    #[test]
    fn a_decoded_version_vector_is_sorted_and_has_no_duplicates() {
        let dots = [(2, 1), (1, 0), (2, 5), (0, 3)].map(|(actor, counter)| Dot { actor: DataId(actor), counter });
        assert_eq!(decode(&encode(&dots[..])), Ok(VersionVector::from_iter([dots[3], dots[2]])));
    }

    #[test]
    fn a_false_length_is_rejected_before_allocation() {
        let mut length = encode(&(usize::MAX / 2));
        assert_eq!(decode::<Vec<Dot>>(&length), Err(Malformed::TooShort));
        assert_eq!(decode::<Bytes>(&length), Err(Malformed::TooShort));
        assert_eq!(take_bytes(&mut length), Err(Malformed::TooShort));
    }

    #[test]
    fn only_a_large_value_shares_the_memory_of_its_command() {
        for (length, is_shared) in [(SHARED_MIN - 1, false), (SHARED_MIN, true)] {
            let op = WriteOp::new("key", Mutation::put(vec![1; length]));
            let encoded = Command::Write(vec![WriteRequest::new(None, vec![op.clone()])]).encode();
            let decoded = Command::decode(&encoded).unwrap().into_writes();
            assert_eq!(encoded.as_ptr_range().contains(&decoded[0].mutation.value().unwrap().as_ptr()), is_shared);
            assert_eq!(decoded, [op]);
        }
    }

    #[test]
    fn a_borrowed_write_copies_only_a_value_of_medium_size() {
        for (length, is_shared) in [(BORROWED_BELOW - 1, true), (BORROWED_BELOW, false), (SHARED_MIN, true)] {
            let op = WriteOp::new("key", Mutation::put(vec![1; length]));
            let encoded = encode(&op);
            let decoded = borrowing(&encoded, decode::<WriteOp>).unwrap();
            assert!(encoded.as_ptr_range().contains(&decoded.key.as_ptr()));
            assert_eq!(encoded.as_ptr_range().contains(&decoded.mutation.value().unwrap().as_ptr()), is_shared);
            assert_eq!(decoded, op);
        }
    }

    #[test]
    fn the_keys_of_a_get_share_one_allocation() {
        let query = crate::Query::get(vec!["ab".into(), "".into(), "c".into()]);
        let decoded: crate::Query = decode(&encode(&query)).unwrap();
        assert_eq!(decoded, query);

        let crate::Query::Get { keys, .. } = decoded else { panic!("{decoded:?}") };
        assert_eq!(keys[0].as_ptr_range().end, keys[2].as_ptr());
    }

    #[test]
    fn the_error_for_another_format_names_it() {
        assert_eq!(decode_versioned::<u8>(&[FORMAT + 1, 0]), Err(Malformed::Format(FORMAT + 1)));
    }
}

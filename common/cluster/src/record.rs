//! Binary encoding of everything that Fulcrum stores, of messages between replicas, and of the commands that replicas
//! execute.
//!
//! Numbers use 7 bits per byte, lowest bits first. Byte strings and lists begin with their length. [`Decoder`] reads
//! what the `put_` functions write. It trusts no input: it never panics, and never allocates memory for a length before
//! checking it.

pub mod command;
pub mod log;
pub mod slot_move;
pub mod transaction;
mod write;

use bytes::{Buf, BufMut, Bytes, BytesMut};

/// Why a record cannot be decoded.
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
    /// A newer version of Fulcrum wrote the record in an unknown format.
    #[error("unknown format {0}")]
    Format(u8),
    /// A tag is unknown.
    #[error("unknown tag {0}")]
    Tag(u8),
    /// A number or length is out of range.
    #[error("number out of bounds")]
    Number,
    /// A text is not UTF-8.
    #[error("text is not UTF-8")]
    Text,
}

/// Writes a number with 7 bits per byte, lowest bits first.
pub fn put_varint(buffer: &mut impl BufMut, mut value: u64) {
    while value >= 0x80 {
        buffer.put_u8((value as u8) | 0x80);
        value >>= 7;
    }
    buffer.put_u8(value as u8);
}

/// Writes a signed number. The sign is the lowest bit, so that small negative numbers are short, too.
pub fn put_signed(buffer: &mut impl BufMut, value: i64) {
    put_varint(buffer, ((value << 1) ^ (value >> 63)).cast_unsigned());
}

/// Writes a length, then the bytes.
pub fn put_bytes(buffer: &mut impl BufMut, bytes: &[u8]) {
    put_varint(buffer, bytes.len() as u64);
    buffer.put_slice(bytes);
}

/// Writes the number of items, then the items.
pub fn put_list<T>(buffer: &mut BytesMut, items: &[T], put: impl Fn(&mut BytesMut, &T)) {
    put_varint(buffer, items.len() as u64);
    for item in items {
        put(buffer, item);
    }
}

/// Writes a presence flag, then the value if there is one.
pub fn put_option<T>(buffer: &mut BytesMut, value: Option<T>, put: impl FnOnce(&mut BytesMut, T)) {
    buffer.put_u8(u8::from(value.is_some()));
    if let Some(value) = value {
        put(buffer, value);
    }
}

/// Reads a list written by [`put_list`].
///
/// # Errors
/// The list is malformed. Each item takes at least one byte, so an item count above the number of remaining bytes is
/// rejected before any memory is allocated.
pub fn get_list<T>(
    decoder: &mut Decoder,
    mut get: impl FnMut(&mut Decoder) -> Result<T, Malformed>,
) -> Result<Vec<T>, Malformed> {
    let count = decoder.varint()?;
    if count > decoder.remaining() as u64 {
        return Err(Malformed::TooShort);
    }
    (0..count).map(|_| get(decoder)).collect()
}

/// Reads a value written by [`put_option`].
///
/// # Errors
/// The value is malformed.
pub fn get_option<T>(
    decoder: &mut Decoder,
    get: impl FnOnce(&mut Decoder) -> Result<T, Malformed>,
) -> Result<Option<T>, Malformed> {
    match decoder.flag()? {
        false => Ok(None),
        true => get(decoder).map(Some),
    }
}

/// Returns what `put` writes.
pub fn encode_with(put: impl FnOnce(&mut BytesMut)) -> Bytes {
    let mut buffer = BytesMut::new();
    put(&mut buffer);
    buffer.freeze()
}

/// Decodes `bytes` with `get`.
///
/// # Errors
/// `get` fails, or leaves bytes unread.
pub fn decode_with<T>(bytes: Bytes, get: impl FnOnce(&mut Decoder) -> Result<T, Malformed>) -> Result<T, Malformed> {
    let mut decoder = Decoder::new(bytes);
    let value = get(&mut decoder)?;
    decoder.finish()?;
    Ok(value)
}

/// Reads an encoded record from its beginning.
pub struct Decoder {
    rest: Bytes,
}

impl Decoder {
    /// Starts to read `bytes`. Returned byte strings share the memory of `bytes`.
    #[must_use]
    pub fn new(bytes: Bytes) -> Self {
        Decoder { rest: bytes }
    }

    /// Whether everything was read.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// Reads one byte.
    pub fn u8(&mut self) -> Result<u8, Malformed> {
        self.rest.try_get_u8().map_err(|_| Malformed::TooShort)
    }

    /// Reads one byte that is 0 or 1.
    pub fn flag(&mut self) -> Result<bool, Malformed> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            other => Err(Malformed::Tag(other)),
        }
    }

    /// Reads eight bytes, big-endian.
    pub fn u64(&mut self) -> Result<u64, Malformed> {
        self.rest.try_get_u64().map_err(|_| Malformed::TooShort)
    }

    /// Reads a number written by [`put_varint`].
    pub fn varint(&mut self) -> Result<u64, Malformed> {
        let mut value = 0u64;
        for shift in (0..64).step_by(7) {
            let byte = self.u8()?;
            let bits = u64::from(byte & 0x7f);
            if shift == 63 && bits > 1 {
                return Err(Malformed::Number);
            }
            value |= bits << shift;
            if byte < 0x80 {
                return Ok(value);
            }
        }
        Err(Malformed::Number)
    }

    /// Reads a number written by [`put_signed`].
    pub fn signed(&mut self) -> Result<i64, Malformed> {
        let bits = self.varint()?;
        Ok((bits >> 1).cast_signed() ^ -(bits & 1).cast_signed())
    }

    /// Reads bytes written by [`put_bytes`].
    pub fn bytes(&mut self) -> Result<Bytes, Malformed> {
        let length = usize::try_from(self.varint()?).map_err(|_| Malformed::Number)?;
        if length > self.rest.len() {
            return Err(Malformed::TooShort);
        }
        Ok(self.rest.split_to(length))
    }

    /// Returns everything not read yet.
    pub fn rest(&mut self) -> Bytes {
        std::mem::take(&mut self.rest)
    }

    /// Number of bytes not read yet.
    #[must_use]
    pub fn remaining(&self) -> usize {
        self.rest.len()
    }

    /// Checks that everything was read.
    pub fn finish(self) -> Result<(), Malformed> {
        if self.rest.is_empty() { Ok(()) } else { Err(Malformed::TooLong) }
    }
}

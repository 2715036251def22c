//! Tuple keys, in the encoding that all packages share. `clients/README.md` defines it.
//!
//! Each part starts with a tag for its kind. Text and bytes follow with [`ESCAPES`], and end with [`END`]. The other
//! kinds follow as a fixed number of hexadecimal digits. Braces enclose the partition key.

use crate::into_bytes::IntoBytes;
use crate::typed_parts::{Float, Timestamp, Uuid};
use bytes::Bytes;
use std::fmt;

/// Ends text or bytes. It is the lowest byte, so a string sorts before its extensions.
const END: u8 = 0x00;
// The tags of the kinds of parts. They are control characters, so that no printable key is a tuple.
const BYTES: u8 = 0x02;
const TEXT: u8 = 0x03;
const INTEGER: u8 = 0x04;
const FLOAT: u8 = 0x05;
const BOOL: u8 = 0x06;
const UUID: u8 = 0x07;
const TIME: u8 = 0x08;
/// Flipping this bit makes negative numbers sort first.
const SIGN: u64 = 1 << 63;
/// The bytes that would end a part or mark a partition key, and their replacements.
const ESCAPES: [(u8, [u8; 2]); 5] =
    [(0x00, [0x01, 1]), (0x01, [0x01, 2]), (b'{', [b'|', 1]), (b'|', [b'|', 2]), (b'}', [b'|', 3])];

/// A decoded tuple key. It prints as `("order", {"alice"}, 7)`, and parses from that form.
///
/// Every call that takes a key, a prefix or a bound also takes a tuple of up to 8 [parts](KeyPart). Such keys sort like
/// their tuples, and a shorter tuple is the prefix of those that extend it. User input in a part can neither end that
/// part nor choose the partition key.
///
/// ```
/// # use fulcrum_keys::{IntoBytes, Part, Partition, TupleKey};
/// let key = ("order", Partition("alice"), 7).into_bytes();
/// assert!(key.starts_with(&("order",).into_bytes()));
/// assert_eq!(TupleKey::decode(&key).unwrap()[2], Part::Integer(7));
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct TupleKey(Vec<Part>);

/// One part of a [`TupleKey`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Part {
    /// Any bytes.
    Bytes(Bytes),
    /// Text.
    Text(String),
    /// An integer.
    Integer(i64),
    /// A float. All floats sort after all integers.
    Float(Float),
    /// A boolean.
    Bool(bool),
    /// A UUID.
    Uuid(Uuid),
    /// A time.
    Time(Timestamp),
    /// The partition key, which is one of the other kinds.
    Partition(Box<Part>),
}

/// Marks the partition key in a tuple. Keys with the same partition key belong to the same group. A tuple with two
/// partition keys does not compile.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Partition<T>(pub T);

/// Types that can be a part of a tuple key: text, bytes, integers that fit an `i64`, `bool`, [`Float`], [`Uuid`],
/// [`Timestamp`], and one [`Partition`] of these.
#[diagnostic::on_unimplemented(
    note = "use text, bytes, an integer, `bool`, `Float`, `Uuid` or `Timestamp`; convert `u64` and `usize` with `i64::try_from`"
)]
pub trait KeyPart {
    /// Number of partition keys in this part.
    #[doc(hidden)]
    const PARTITIONS: usize = 0;

    /// Appends the encoded part. An own type calls this method of the part that represents it.
    fn append_to(&self, key: &mut Vec<u8>);
}

/// Appends text or bytes: the tag, the escaped content and [`END`].
fn append_escaped(tag: u8, bytes: &[u8], key: &mut Vec<u8>) {
    key.push(tag);
    for byte in bytes {
        match ESCAPES.iter().find(|(plain, _)| plain == byte) {
            Some((_, escaped)) => key.extend(escaped),
            None => key.push(*byte),
        }
    }
    key.push(END);
}

/// Implements [`KeyPart`] for types that hold text or bytes.
macro_rules! escaped_parts {
    ($tag:ident: $($type:ty),*) => {
        $(impl KeyPart for $type {
            fn append_to(&self, key: &mut Vec<u8>) {
                append_escaped($tag, self.as_ref(), key);
            }
        })*
    };
}
escaped_parts!(TEXT: str, String);
escaped_parts!(BYTES: [u8], Vec<u8>, Bytes);

impl<const N: usize> KeyPart for [u8; N] {
    fn append_to(&self, key: &mut Vec<u8>) {
        append_escaped(BYTES, self, key);
    }
}

/// Appends the tag, and two hexadecimal digits for each byte.
fn append_digits(tag: u8, bytes: &[u8], key: &mut Vec<u8>) {
    key.push(tag);
    key.extend(hex::encode(bytes).as_bytes());
}

/// Implements [`KeyPart`] for integers. All of them are encoded as `i64`.
macro_rules! integer_parts {
    ($($type:ty),*) => {
        $(impl KeyPart for $type {
            fn append_to(&self, key: &mut Vec<u8>) {
                append_digits(INTEGER, &(i64::from(*self).cast_unsigned() ^ SIGN).to_be_bytes(), key);
            }
        })*
    };
}
integer_parts!(i8, i16, i32, i64, u8, u16, u32);

impl KeyPart for Float {
    fn append_to(&self, key: &mut Vec<u8>) {
        // The bits of a negative float grow with its magnitude, so all of them are flipped.
        let bits = self.get().to_bits();
        let ordered = if bits & SIGN == 0 { bits ^ SIGN } else { !bits };
        append_digits(FLOAT, &ordered.to_be_bytes(), key);
    }
}

impl KeyPart for bool {
    fn append_to(&self, key: &mut Vec<u8>) {
        append_digits(BOOL, &[u8::from(*self)], key);
    }
}

impl KeyPart for Uuid {
    fn append_to(&self, key: &mut Vec<u8>) {
        append_digits(UUID, &self.0, key);
    }
}

impl KeyPart for Timestamp {
    fn append_to(&self, key: &mut Vec<u8>) {
        append_digits(TIME, &(self.0.cast_unsigned() ^ SIGN).to_be_bytes(), key);
    }
}

impl<T: KeyPart + ?Sized> KeyPart for &T {
    const PARTITIONS: usize = T::PARTITIONS;

    fn append_to(&self, key: &mut Vec<u8>) {
        T::append_to(self, key);
    }
}

impl<T: KeyPart> KeyPart for Partition<T> {
    const PARTITIONS: usize = 1 + T::PARTITIONS;

    fn append_to(&self, key: &mut Vec<u8>) {
        key.push(b'{');
        self.0.append_to(key);
        key.push(b'}');
    }
}

/// Implements [`IntoBytes`] for the tuple of these types, and for all shorter ones.
macro_rules! tuples {
    () => {};
    ($first:ident $($rest:ident)*) => {
        impl<$first: KeyPart, $($rest: KeyPart),*> IntoBytes for ($first, $($rest),*) {
            #[allow(non_snake_case, reason = "each part has the name of its type")]
            fn into_bytes(self) -> Bytes {
                const { assert!($first::PARTITIONS $(+ $rest::PARTITIONS)* <= 1, "a key has at most one Partition") };
                let ($first, $($rest),*) = self;
                let mut key = Vec::with_capacity(64);
                $first.append_to(&mut key);
                $($rest.append_to(&mut key);)*
                key.into()
            }
        }
        tuples!($($rest)*);
    };
}
tuples!(A B C D E F G H);

impl TupleKey {
    /// Returns `None` without parts, or with more than one partition key.
    pub(crate) fn checked(parts: Vec<Part>) -> Option<Self> {
        if parts.is_empty() || parts.iter().map(Part::partitions).sum::<usize>() > 1 {
            return None;
        }
        Some(Self(parts))
    }

    /// Returns the parts of a key. `None` if it is not a tuple key.
    #[must_use]
    pub fn decode(mut key: &[u8]) -> Option<Self> {
        let mut parts = Vec::new();
        while !key.is_empty() {
            let Some(mut inside) = key.strip_prefix(b"{") else {
                parts.push(take_plain_part(&mut key)?);
                continue;
            };
            parts.push(Part::Partition(Box::new(take_plain_part(&mut inside)?)));
            key = inside.strip_prefix(b"}")?;
        }
        Self::checked(parts)
    }
}

impl std::ops::Deref for TupleKey {
    type Target = [Part];

    fn deref(&self) -> &[Part] {
        &self.0
    }
}

impl IntoBytes for &TupleKey {
    fn into_bytes(self) -> Bytes {
        let mut key = Vec::new();
        self.iter().for_each(|part| part.encode(&mut key));
        key.into()
    }
}

impl fmt::Display for TupleKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts: Vec<String> = self.iter().map(Part::to_string).collect();
        write!(f, "({})", parts.join(", "))
    }
}

impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Part::Bytes(bytes) => write!(f, "0x{}", hex::encode(bytes)),
            Part::Text(text) => write!(f, "{}", serde_json::Value::from(text.as_str())),
            Part::Integer(number) => write!(f, "{number}"),
            Part::Float(number) => write!(f, r#""{:?}"::float"#, number.get()),
            Part::Bool(value) => write!(f, r#""{value}"::bool"#),
            Part::Uuid(id) => write!(f, r#""{id}"::uuid"#),
            Part::Time(time) => write!(f, r#""{time}"::time"#),
            Part::Partition(inner) => write!(f, "{{{inner}}}"),
        }
    }
}

impl Part {
    /// Number of partition keys in this part, including nested ones.
    fn partitions(&self) -> usize {
        if let Part::Partition(inner) = self { 1 + inner.partitions() } else { 0 }
    }

    fn encode(&self, key: &mut Vec<u8>) {
        match self {
            Part::Bytes(bytes) => bytes.append_to(key),
            Part::Text(text) => text.append_to(key),
            Part::Integer(number) => number.append_to(key),
            Part::Float(number) => number.append_to(key),
            Part::Bool(value) => value.append_to(key),
            Part::Uuid(id) => id.append_to(key),
            Part::Time(time) => time.append_to(key),
            Part::Partition(inner) => {
                key.push(b'{');
                inner.encode(key);
                key.push(b'}');
            }
        }
    }
}

/// Removes a part without braces from the start of `key`.
fn take_plain_part(key: &mut &[u8]) -> Option<Part> {
    match *key.split_off_first()? {
        BYTES => Some(Part::Bytes(take_escaped(key)?.into())),
        TEXT => String::from_utf8(take_escaped(key)?).ok().map(Part::Text),
        INTEGER => take_integer(key).map(Part::Integer),
        FLOAT => {
            let ordered = u64::from_be_bytes(take_digits(key)?);
            let bits = if ordered & SIGN == 0 { !ordered } else { ordered ^ SIGN };
            // -0 would encode as another key.
            if bits == SIGN {
                return None;
            }
            Float::new(f64::from_bits(bits)).ok().map(Part::Float)
        }
        BOOL => take_digits(key).filter(|[byte]| *byte <= 1).map(|[byte]| Part::Bool(byte == 1)),
        UUID => take_digits(key).map(Uuid).map(Part::Uuid),
        TIME => Timestamp::from_nanos(i128::from(take_integer(key)?) * 1000).ok().map(Part::Time),
        _ => None,
    }
}

fn take_integer(key: &mut &[u8]) -> Option<i64> {
    Some((u64::from_be_bytes(take_digits(key)?) ^ SIGN).cast_signed())
}

/// Removes the hexadecimal digits of `N` bytes. Only lower case is valid, so that each value has one encoding.
fn take_digits<const N: usize>(key: &mut &[u8]) -> Option<[u8; N]> {
    let digits = key.split_off(..2 * N)?;
    let mut bytes = [0; N];
    hex::decode_to_slice(digits, &mut bytes).ok()?;
    (!digits.iter().any(u8::is_ascii_uppercase)).then_some(bytes)
}

/// Removes escaped bytes and their [`END`] from the start of `key`. Returns the bytes without the escapes.
fn take_escaped(key: &mut &[u8]) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    loop {
        match *key.split_off_first()? {
            END => return Some(bytes),
            first @ (0x01 | b'{' | b'|' | b'}') => {
                let pair = [first, *key.split_off_first()?];
                bytes.push(ESCAPES.iter().find(|(_, escaped)| *escaped == pair)?.0);
            }
            plain => bytes.push(plain),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::Value;

    fn part(vector: &Value) -> Part {
        let (kind, value) = vector.as_object().unwrap().iter().next().unwrap();
        match (kind.as_str(), value.as_str()) {
            ("bytes", Some(digits)) => Part::Bytes(hex::decode(digits).unwrap().into()),
            ("text", Some(text)) => Part::Text(text.into()),
            ("int", Some(digits)) => Part::Integer(digits.parse().unwrap()),
            ("float", Some(text)) => Part::Float(text.parse().unwrap()),
            ("bool", None) => Part::Bool(value.as_bool().unwrap()),
            ("uuid", Some(text)) => Part::Uuid(text.parse().unwrap()),
            ("time", Some(text)) => Part::Time(text.parse().unwrap()),
            _ => Part::Partition(Box::new(part(value))),
        }
    }

    #[test]
    fn keys_match_the_shared_vectors() {
        let vectors: Value = serde_json::from_str(include_str!("../../../clients/keys.json")).unwrap();
        let mut previous = Bytes::new();
        for vector in vectors["ascending"].as_array().unwrap() {
            let tuple = TupleKey::new(vector["parts"].as_array().unwrap().iter().map(part).collect()).unwrap();
            let key = (&tuple).into_bytes();
            assert_eq!(hex::encode(&key), vector["hex"]);
            assert_eq!(tuple.to_string(), vector["shown"]);
            assert_eq!(TupleKey::decode(&key).as_ref(), Some(&tuple));
            assert_eq!(tuple.to_string().parse::<TupleKey>().unwrap(), tuple);
            assert!(std::mem::replace(&mut previous, key) < previous, "{tuple}");
        }
        for key in vectors["not_tuples"].as_array().unwrap() {
            assert_eq!(TupleKey::decode(&hex::decode(key.as_str().unwrap()).unwrap()), None, "{key}");
        }
    }

    #[test]
    fn a_rust_tuple_has_the_encoding_of_its_parts() {
        let customer = String::from("a}/{x");
        let key = ("order", Partition(&customer), -7, 8_u32, b"\0", vec![1_u8]).into_bytes();
        assert_eq!(TupleKey::decode(&key).unwrap().to_string(), r#"("order", {"a}/{x"}, -7, 8, 0x00, 0x01)"#);
    }

    #[test]
    fn malformed_text_is_no_tuple() {
        for text in ["", "()", "(a)", "(1", "(1) ", "(1 2)", "(1.5)", "(01)", "(0x1)", "({1}, {2})", "({{1}})", "(\"a)"]
        {
            assert!(text.parse::<TupleKey>().is_err(), "{text}");
        }
    }
}

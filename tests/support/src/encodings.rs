//! Guards derived encodings: compares the bytes of every variant with a golden file, and feeds damaged bytes to the
//! decoders.
//!
//! The values come from the derived decoders themselves, so a new field or variant cannot be forgotten.
//! `UPDATE_GOLDEN=1` rewrites the file. After the first release, its lines may be added but never changed.

use crate::Rng;
use fulcrum_types::codec;
use serde::de::value::Error;
use serde::de::{
    DeserializeOwned, DeserializeSeed, EnumAccess, IntoDeserializer, MapAccess, SeqAccess, VariantAccess, Visitor,
};
use serde::{Deserializer, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

type Names = &'static [&'static str];
/// The name of an enum, and the names of its variants.
type Enum = (&'static str, Names);

/// The lines of a golden file: the fields of each struct, and the bytes of a value with each variant.
#[derive(Debug, Default)]
pub struct Encodings {
    lines: Vec<String>,
    known: BTreeSet<Enum>,
}

impl Encodings {
    /// Adds a type, and every struct and variant that it can contain. Checks its decoder with each of these values.
    ///
    /// # Panics
    /// A value does not survive a round trip, or the decoder accepts too few or too many bytes.
    #[must_use]
    pub fn with<T: Serialize + DeserializeOwned>(mut self, name: &str) -> Self {
        let mut waiting = VecDeque::from([(name.to_owned(), BTreeMap::new())]);
        while let Some((label, chosen)) = waiting.pop_front() {
            let mut sampler = Sampler { chosen, ..Sampler::default() };
            let bytes = T::deserialize(&mut sampler).map(|value| codec::encode(&value));
            let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect();
            self.lines.push(format!("{label}: {}", bytes.as_deref().map_or_else(|_| "rejected".to_owned(), hex)));
            if let Ok(bytes) = bytes {
                assert_eq!(codec::decode::<T>(&bytes).map(|value| codec::encode(&value)).as_ref(), Ok(&bytes));
                check_decoder(&bytes, |bytes| codec::decode::<T>(bytes).is_ok());
            }
            for line in sampler.structs {
                if !self.lines.contains(&line) {
                    self.lines.push(line);
                }
            }
            for found in sampler.enums.into_iter().filter(|found| self.known.insert(*found)) {
                for (index, variant) in found.1.iter().enumerate() {
                    let mut chosen = sampler.chosen.clone();
                    chosen.insert(found, index);
                    waiting.push_back((format!("{name} with {}::{variant}", found.0), chosen));
                }
            }
        }
        self
    }

    /// Compares the lines with `tests/encodings.txt` of a crate. `package` is its `env!("CARGO_MANIFEST_DIR")`.
    ///
    /// # Panics
    /// The file differs.
    pub fn assert_golden(self, package: &str) {
        let (path, actual) = (format!("{package}/tests/encodings.txt"), self.lines.join("\n") + "\n");
        if std::env::var_os("UPDATE_GOLDEN").is_some() {
            std::fs::write(&path, &actual).expect("the golden file must be writable");
        }
        let expected = std::fs::read_to_string(&path).expect("the golden file must be readable");
        let first = expected.lines().zip(actual.lines()).find(|(expected, actual)| expected != actual);
        assert!(expected == actual, "an encoding differs from {path}: {first:#?}");
    }
}

/// Checks that a decoder accepts `valid`, rejects it with missing or extra bytes, and survives arbitrary bytes.
///
/// # Panics
/// A check fails.
pub fn check_decoder(valid: &[u8], accepts: impl Fn(&[u8]) -> bool) {
    assert!(accepts(valid) && !accepts(&[valid, &[0]].concat()), "{valid:?}");
    assert!((0..valid.len()).all(|length| !accepts(&valid[..length])), "{valid:?}");
    let mut rng = Rng::new(1);
    for changes in [1, 3, 2 * valid.len()].repeat(300) {
        let mut damaged = valid.to_vec();
        for _ in 0..changes {
            // Small numbers are valid tags and lengths, so the decoder gets further.
            let limit = if rng.chance(50) { 4 } else { 256 };
            damaged[rng.index(valid.len())] = rng.below(limit) as u8;
        }
        accepts(&damaged);
    }
}

/// Makes up a value. Numbers count up, options are present, and lists have one element.
#[derive(Default)]
struct Sampler {
    /// The variant to use for each enum. The default is the first one.
    chosen: BTreeMap<Enum, usize>,
    count: u8,
    enums: Vec<Enum>,
    structs: Vec<String>,
}

impl Sampler {
    fn next(&mut self) -> u8 {
        self.count += 1;
        self.count
    }

    fn fields<'de, V: Visitor<'de>>(&mut self, name: &str, fields: Names, visitor: V) -> Result<V::Value, Error> {
        self.structs.push(format!("{name} {{ {} }}", fields.join(", ")));
        visitor.visit_seq(Elements(self, fields.len()))
    }
}

impl<'de> Deserializer<'de> for &mut Sampler {
    type Error = Error;

    serde::forward_to_deserialize_any!(i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str);
    serde::forward_to_deserialize_any!(unit_struct tuple_struct identifier ignored_any);

    fn is_human_readable(&self) -> bool {
        false
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_u8(self.next())
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_bool(true)
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_str("text")
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_bytes(b"bytes")
    }

    /// Sets of slots and large values borrow their bytes. A set of slots needs this length.
    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_borrowed_bytes(&[1; 128])
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_tuple(1, visitor)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(Elements(self, length))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_map(Elements(self, 1))
    }

    fn deserialize_struct<V: Visitor<'de>>(self, name: &str, fields: Names, visitor: V) -> Result<V::Value, Error> {
        self.fields(name, fields, visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(self, name: &'static str, of: Names, visitor: V) -> Result<V::Value, Error> {
        self.enums.push((name, of));
        let index = self.chosen.get(&(name, of)).copied().unwrap_or(0);
        visitor.visit_enum(Variant { sampler: self, index, name: format!("{name}::{}", of[index]) })
    }
}

/// So many more elements of a list, a struct or a map.
struct Elements<'a>(&'a mut Sampler, usize);

impl<'de> SeqAccess<'de> for Elements<'_> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        let Some(left) = self.1.checked_sub(1) else { return Ok(None) };
        self.1 = left;
        seed.deserialize(&mut *self.0).map(Some)
    }
}

impl<'de> MapAccess<'de> for Elements<'_> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(&mut *self.0)
    }
}

struct Variant<'a> {
    sampler: &'a mut Sampler,
    index: usize,
    name: String,
}

impl<'de> EnumAccess<'de> for Variant<'_> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), Error> {
        seed.deserialize(self.index.into_deserializer()).map(|variant| (variant, self))
    }
}

impl<'de> VariantAccess<'de> for Variant<'_> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(self.sampler)
    }

    fn tuple_variant<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value, Error> {
        self.sampler.deserialize_tuple(length, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, fields: Names, visitor: V) -> Result<V::Value, Error> {
        self.sampler.fields(&self.name, fields, visitor)
    }
}

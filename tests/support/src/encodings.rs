//! Guards formats: compares their bytes with a golden file, and feeds damaged bytes to the derived decoders.
//!
//! The values of derived encodings come from the decoders themselves, so a new field or variant cannot be forgotten.
//!
//! A golden file has a section for each cluster version. `UPDATE_GOLDEN=1` only adds the section of a new version. To
//! change a version that no release has published yet, delete its section first.
//!
//! `cargo xtask verify` rejects every change of a released version's section. A format that a release already had, but
//! that lacks its lines, therefore needs a new file. Correct the version in its header before you commit it.

use crate::Rng;
use fulcrum_types::{ClusterVersion, codec, release};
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

    /// Adds the bytes of a format that is not derived.
    #[must_use]
    pub fn with_bytes(self, name: &str, bytes: &[u8]) -> Self {
        self.with_text(name, &hex(bytes))
    }

    /// Adds a text format, or the description of a constant that all replicas must share.
    #[must_use]
    pub fn with_text(mut self, name: &str, text: &str) -> Self {
        self.lines.push(format!("{name}: {}", text.replace('\n', "\\n")));
        self
    }

    /// Compares the lines with the file `tests/NAME.txt` of a crate. `package` is its `env!("CARGO_MANIFEST_DIR")`.
    ///
    /// # Panics
    /// The file differs.
    pub fn assert_golden(self, package: &str, name: &str) {
        let path = format!("{package}/tests/{name}.txt");
        let stored = std::fs::read_to_string(&path).unwrap_or_default();
        let extended = extended(&stored, &self.lines, release::NEWEST).unwrap_or_else(|why| panic!("{path}: {why}"));
        if extended != stored {
            assert!(std::env::var_os("UPDATE_GOLDEN").is_some(), "{path} lacks a version; set UPDATE_GOLDEN=1");
            std::fs::write(&path, extended).expect("the golden file must be writable");
        }
    }
}

/// Returns the golden file with a section for the lines that it lacks. Fails if an existing version would change.
fn extended(stored: &str, actual: &[String], newest: ClusterVersion) -> Result<String, String> {
    let header = format!("# cluster version {newest}");
    let known: BTreeSet<&str> = stored.lines().collect();
    let added: Vec<&str> = actual.iter().map(String::as_str).filter(|line| !known.contains(line)).collect();
    let advice = "raise NEWEST in common/types/src/release.rs, or delete the section of an unpublished version";
    match stored.lines().find(|line| !line.starts_with('#') && !actual.iter().any(|actual| actual == line)) {
        Some(old) => {
            Err(format!("a format has changed from\n{old}\nto\n{added:#?}\nkeep it, add another, and {advice}"))
        }
        None if added.is_empty() => Ok(stored.to_owned()),
        None if known.contains(&*header) => Err(format!("these need a new cluster version: {added:#?}\n{advice}")),
        None => Ok(format!("{stored}{header}\n{}\n", added.join("\n"))),
    }
}

/// Shortens long runs of zeros to their length.
fn hex(bytes: &[u8]) -> String {
    let show = |run: &[u8]| match run {
        [0, ..] if run.len() > 16 => format!("({} zeros)", run.len()),
        _ => run.iter().map(|byte| format!("{byte:02x}")).collect(),
    };
    bytes.chunk_by(|one, next| one == next).map(show).collect()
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

    /// Sets of slots, large values and the keys of a get borrow their bytes. A set of slots needs this length.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_format_never_changes_and_a_new_one_needs_a_new_version() {
        let stored = "# cluster version 1\nA: 01\n";
        let check = |lines: &[&str], newest| {
            let lines: Vec<String> = lines.iter().map(ToString::to_string).collect();
            extended(stored, &lines, ClusterVersion(newest))
        };
        assert_eq!(check(&["A: 01"], 1).as_deref(), Ok(stored));
        assert!(check(&["A: 01", "B: 02"], 1).unwrap_err().contains("need a new cluster version"));
        assert_eq!(check(&["A: 01", "B: 02"], 2), Ok(format!("{stored}# cluster version 2\nB: 02\n")));
        assert!(check(&["A: 02"], 2).unwrap_err().contains("has changed"));
    }
}

//! JSON that keeps the value of every number, or fails. `clients/README.md` defines the rules of all packages.

use super::CodecError;
use super::finite::FiniteCheck;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::borrow::Cow;
use std::collections::{HashMap, HashSet};

pub(super) fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>, CodecError> {
    let text = serde_json::to_string(value)?;
    value.serialize(FiniteCheck)?;
    // Different keys of a map, or flattened fields, can have the same name.
    scan(&text)?;
    Ok(text.into_bytes())
}

pub(super) fn decode<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    let stored = str::from_utf8(bytes)?;
    let value = serde_json::from_str(stored)?;

    // Only `T` knows which numbers it has rounded, and its encoding shows them. Without one, nothing is written back.
    let numbers = scan(stored)?;
    if !numbers.is_empty()
        && let Ok(encoded) = serde_json::to_string(&value)
        && encoded != stored
        && let Some(number) = find_rounded(&numbers, &scan(&encoded)?)
    {
        return Err(format!("the type would round the number {number:.40}; use a wider type, or `RawValue`").into());
    }
    Ok(value)
}

/// Returns the numbers of valid JSON. Fails if an object has a name twice, because a decoder keeps only one value.
fn scan(json: &str) -> Result<Vec<&str>, CodecError> {
    let mut numbers = Vec::new();
    let mut open_objects: Vec<HashSet<Cow<str>>> = Vec::new();
    let mut rest = json;
    while let Some(start) = rest.find(|c| matches!(c, '{' | '}' | '"' | '-' | '0'..='9')) {
        let (token, after) = rest[start..].split_at(token_length(&rest[start..]));
        rest = after;
        match token {
            "{" => open_objects.push(HashSet::new()),
            "}" => drop(open_objects.pop()),
            _ if !token.starts_with('"') => numbers.push(token),
            _ if rest.trim_start().starts_with(':') => {
                let name = unquote(token)?;
                if open_objects.last_mut().is_some_and(|names| !names.insert(name)) {
                    return Err(format!("an object has the name {token:.40} twice").into());
                }
            }
            _ => {}
        }
    }
    Ok(numbers)
}

/// Returns the length of the brace, string or number with which the text begins.
fn token_length(text: &str) -> usize {
    if text.starts_with(['{', '}']) {
        return 1;
    }
    if !text.starts_with('"') {
        return text.find(|c| !matches!(c, '0'..='9' | '-' | '+' | '.' | 'e' | 'E')).unwrap_or(text.len());
    }

    let mut index = 1;
    while let Some(byte) = text.as_bytes().get(index) {
        match byte {
            b'"' => return index + 1,
            b'\\' => index += 2,
            _ => index += 1,
        }
    }
    text.len()
}

fn unquote(string: &str) -> serde_json::Result<Cow<'_, str>> {
    if string.contains('\\') {
        return serde_json::from_str(string).map(Cow::Owned);
    }
    Ok(Cow::Borrowed(string.trim_matches('"')))
}

/// Returns a stored number that the encoding has replaced with a nearly equal one.
///
/// Positions do not count, because a type can rename, reorder, omit and add fields.
fn find_rounded<'a>(stored: &[&'a str], encoded: &[&str]) -> Option<&'a str> {
    let mut surplus: HashMap<Decimal, isize> = HashMap::new();
    for (numbers, change) in [(stored, -1), (encoded, 1)] {
        for number in numbers {
            *surplus.entry(Decimal::of(number)).or_default() += change;
        }
    }

    let surplus_of = |number: &str| surplus[&Decimal::of(number)];
    let new = encoded.iter().filter(|number| surplus_of(number) > 0);
    let new: HashSet<u32> = new.flat_map(|number| nearest_floats(number)).collect();
    let mut lost = stored.iter().copied().filter(|number| surplus_of(number) < 0);
    lost.find(|number| nearest_floats(number).iter().any(|float| new.contains(float)))
}

/// Returns the bits of the nearest `f32`, without and with a rounding to `f64` before. The two rarely differ.
fn nearest_floats(number: &str) -> [u32; 2] {
    let floats = [number.parse().unwrap_or(f32::NAN), number.parse().unwrap_or(f64::NAN) as f32];
    // The sum turns -0 into 0.
    floats.map(|float| (float + 0.0).to_bits())
}

/// The exact value of a number, which all its spellings share: `0.digits` times 10 to the power of `exponent`.
#[derive(PartialEq, Eq, Hash)]
struct Decimal {
    is_negative: bool,
    digits: String,
    exponent: i64,
}

impl Decimal {
    fn of(number: &str) -> Self {
        let (mantissa, exponent) = number.split_once(['e', 'E']).unwrap_or((number, "0"));
        let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
        let all_digits = [whole, fraction].concat();
        let digits = all_digits.trim_start_matches(['-', '0']);

        // No float has an exponent near the limits of `i32`.
        let written = i64::from(exponent.parse().unwrap_or(i32::MAX));
        let exponent = if digits.is_empty() { 0 } else { written + digits.len() as i64 - fraction.len() as i64 };
        Self { is_negative: number.starts_with('-'), digits: digits.trim_end_matches('0').to_owned(), exponent }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde::Deserialize;
    use serde_json::Value;
    use serde_json::value::RawValue;
    use std::collections::BTreeMap;

    #[derive(Deserialize)]
    struct Vectors {
        kept: Vec<Vec<String>>,
        limited: Vec<Limited>,
    }

    #[derive(Deserialize)]
    struct Limited {
        json: String,
        kept_by: Vec<String>,
    }

    fn rewrite<T: Serialize + DeserializeOwned>(stored: &str) -> Option<String> {
        let encoded = encode(&decode::<T>(stored.as_bytes()).ok()?).ok()?;
        Some(String::from_utf8(encoded).unwrap())
    }

    #[test]
    fn values_match_the_shared_vectors() {
        type Doubles = BTreeMap<String, Vec<f64>>;
        let vectors: Vectors = serde_json::from_str(include_str!("../../../../values.json")).unwrap();
        let nest = |json: &String| format!(r#"{{"n":[{json}]}}"#);

        for spellings in vectors.kept {
            let spellings: Vec<String> = spellings.iter().map(nest).collect();
            for stored in &spellings {
                for encoded in [rewrite::<Value>(stored), rewrite::<Doubles>(stored)] {
                    assert!(encoded.as_ref().is_some_and(|json| spellings.contains(json)), "{stored}: {encoded:?}");
                }
            }
        }
        for Limited { json, kept_by } in vectors.limited {
            let is_kept = kept_by.iter().any(|package| package == "rust");
            assert_eq!(rewrite::<Value>(&json), is_kept.then(|| json.clone()), "{json}");
            assert_eq!(rewrite::<Value>(&nest(&json)), is_kept.then(|| nest(&json)), "{json}");
            assert_eq!(rewrite::<Doubles>(&nest(&json)), None, "{json}");
        }
    }

    #[test]
    fn every_float_reads_back_as_it_was_written() {
        for step in 0..20_000_u64 {
            let bits = step.wrapping_mul(0x9e37_79b9_7f4a_7c15);
            let floats = (f64::from_bits(bits), f32::from_bits((bits >> 32) as u32));
            if floats.0.is_finite() && floats.1.is_finite() {
                assert_eq!(decode::<(f64, f32)>(&encode(&floats).unwrap()).unwrap(), floats);
            }
        }
    }

    #[test]
    fn a_type_may_rename_omit_and_add_fields_but_not_round_them() {
        #[derive(Serialize, Deserialize)]
        struct Item {
            #[serde(alias = "cost")]
            price: f32,
            #[serde(default)]
            stock: u32,
        }

        let rewritten = rewrite::<Item>(r#"{"id": 123456789012345678901, "cost": 0.10}"#);
        assert_eq!(rewritten.unwrap(), r#"{"price":0.1,"stock":0}"#);
        for price in ["16777217", "0.123456789", "1e-60", "1e60"] {
            assert_eq!(rewrite::<Item>(&format!(r#"{{"cost":{price},"stock":16777217}}"#)), None, "{price}");
        }
        assert_eq!(rewrite::<Vec<Box<RawValue>>>("[ 1e400 ]").unwrap(), "[1e400]");
        assert_eq!(rewrite::<Vec<u128>>("[ 18446744073709551617 ]").unwrap(), "[18446744073709551617]");
    }

    #[test]
    fn values_that_json_would_change_are_rejected() {
        #[derive(Serialize)]
        enum Shape {
            Circle { radius: Option<f32> },
            Line(f64, f64),
        }
        #[derive(Serialize)]
        struct Flattened {
            id: u8,
            #[serde(flatten)]
            others: BTreeMap<&'static str, u8>,
        }

        assert!(encode(&f64::NAN).is_err());
        assert!(encode(&[Shape::Circle { radius: Some(f32::INFINITY) }]).is_err());
        assert!(encode(&BTreeMap::from([(1, vec![Shape::Line(0.0, f64::NEG_INFINITY)])])).is_err());
        assert!(encode(&Flattened { id: 1, others: [("id", 2)].into() }).is_err());
        assert!(encode(&(Shape::Circle { radius: None }, Flattened { id: 1, others: [("n", 2)].into() })).is_ok());
    }
}

//! JSON Lines format: one JSON object per line.
//!
//! The fields `key` and `value` hold text. The fields `key_base64` and `value_base64` hold binary data. A value that
//! expires has `expires_at_ms`. If `value` is a number, an object or `null`, its JSON text is stored verbatim.
//! A tuple key has its readable form in `key_tuple`.
//!
//! In any other file, the user names the field of the key. No number is parsed, so none is rounded.

use super::{KeyValueRecord, ParsedRecord, quoted_names};
use crate::key::parse_tuple;
use crate::render::bytes_field;
use crate::value::Encoding;
use anyhow::{anyhow, bail};
use fulcrum_client::TupleKey;
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::json;
use serde_json::value::RawValue;
use std::fmt;

/// The fields of a line. Duplicate and unknown fields are errors.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct JsonRecord<'a> {
    key: Option<String>,
    key_base64: Option<String>,
    key_tuple: Option<String>,
    #[serde(borrow, default, deserialize_with = "null_as_value")]
    value: Option<&'a RawValue>,
    value_base64: Option<String>,
    #[serde(default)]
    expires_at_ms: u64,
}

/// Accepts `null` as a value. By default, serde would treat it as a missing field.
fn null_as_value<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<&'de RawValue>, D::Error> {
    <&RawValue>::deserialize(deserializer).map(Some)
}

/// The fields of any object. A map would hide duplicate names.
struct Fields<'a>(Vec<(String, &'a RawValue)>);

impl<'a> Visitor<'a> for Fields<'a> {
    type Value = Self;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'a>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(field) = map.next_entry()? {
            self.0.push(field);
        }
        Ok(self)
    }
}

impl<'a> Deserialize<'a> for Fields<'a> {
    fn deserialize<D: Deserializer<'a>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Fields(Vec::new()))
    }
}

impl Fields<'_> {
    fn get(&self, wanted: &str) -> anyhow::Result<&RawValue> {
        let mut found = self.0.iter().filter(|(name, _)| name == wanted);
        match (found.next(), found.next()) {
            (Some((_, value)), None) => Ok(value),
            (Some(_), Some(_)) => bail!("duplicate field {wanted:?}"),
            (None, _) => bail!("no field {wanted:?} among {}", quoted_names(self.0.iter().map(|(name, _)| name))),
        }
    }
}

fn parse_object<'a, T: Deserialize<'a>>(line: &'a [u8]) -> anyhow::Result<T> {
    let text = std::str::from_utf8(line).map_err(|error| anyhow!("not UTF-8 at byte {}", error.valid_up_to()))?;
    // Reject anything but a JSON object here, because serde would also accept an array of the field values.
    if !text.trim_start().starts_with('{') {
        bail!("not a JSON object; convert an array of objects to lines, for example with `jq -c '.[]'`");
    }

    serde_json::from_str(text).map_err(|error| {
        let why = error.to_string().replace(" at line 1 column ", " at column ");
        let remedy =
            if error.is_data() { "name the key's field with --key-column" } else { "write one object per line" };
        anyhow!("invalid JSON record: {why}; {remedy}")
    })
}

/// Parses any object. Without `value_field`, the value is the line itself.
pub(super) fn parse_by_name(line: &[u8], key_field: &str, value_field: Option<&str>) -> ParsedRecord {
    let fields: Fields = parse_object(line)?;
    let key = fields.get(key_field)?;
    if !key.get().starts_with(|first: char| matches!(first, '"' | '-' | '0'..='9')) {
        bail!("the key in {key_field:?} is neither a string nor a number");
    }
    let value = match value_field {
        Some(name) => value_text(fields.get(name)?)?.into_bytes(),
        None => line.trim_ascii().to_vec(),
    };
    KeyValueRecord::checked(value_text(key)?.into_bytes(), value, 0)
}

/// Parses a line of an export.
pub(super) fn parse(line: &[u8]) -> ParsedRecord {
    let fields: JsonRecord = parse_object(line)?;
    let key = match (fields.key_tuple, fields.key, fields.key_base64) {
        (None, plain, base64) => text_or_base64("key", plain, base64)?,
        (Some(tuple), None, None) => parse_tuple(&tuple).map_err(|why| anyhow!("\"key_tuple\": {why}"))?,
        _ => bail!("both \"key_tuple\" and another form of the key are set; use only one of them"),
    };
    let plain_value = fields.value.map(value_text).transpose()?;
    let value = text_or_base64("value", plain_value, fields.value_base64)?;
    KeyValueRecord::checked(key, value, fields.expires_at_ms)
}

/// Returns the content of a JSON string, or the JSON text of any other value.
fn value_text(value: &RawValue) -> anyhow::Result<String> {
    let text = value.get();
    if !text.starts_with('"') {
        return Ok(text.to_owned());
    }
    serde_json::from_str(text).map_err(|error| anyhow!("invalid JSON string: {error}"))
}

/// Decodes the field `name`, which must have exactly one of its two forms.
fn text_or_base64(name: &str, plain: Option<String>, base64: Option<String>) -> anyhow::Result<Vec<u8>> {
    match (plain, base64) {
        (None, None) => bail!("missing field: set \"{name}\" or \"{name}_base64\""),
        (Some(_), Some(_)) => bail!("both \"{name}\" and \"{name}_base64\" are set; use only one of them"),
        (Some(text), None) => Ok(text.into_bytes()),
        (None, Some(text)) => Encoding::Base64.decode(&text).map_err(|why| anyhow!("\"{name}_base64\": {why}")),
    }
}

pub(super) fn write(record: &KeyValueRecord, line: &mut Vec<u8>) {
    let mut fields = json!({});
    match TupleKey::decode(&record.key) {
        Some(tuple) => fields["key_tuple"] = tuple.to_string().into(),
        None => bytes_field(&mut fields, "key", &record.key, Encoding::Text),
    }
    bytes_field(&mut fields, "value", &record.value, Encoding::Text);
    if record.expires_at_ms != 0 {
        fields["expires_at_ms"] = record.expires_at_ms.into();
    }
    line.extend_from_slice(fields.to_string().as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_base64_and_json_values_are_parsed() {
        let record = parse(br#"{"key":"k","value":"v\u00e9"}"#).unwrap();
        assert_eq!((&record.key[..], &record.value[..]), (&b"k"[..], "vé".as_bytes()));
        let record = parse(br#"{"value_base64":"/wA=","key_base64":"AAE="}"#).unwrap();
        assert_eq!((&record.key[..], &record.value[..]), (&b"\x00\x01"[..], &b"\xff\x00"[..]));
        let record = parse(br#"{"key":"k","value":{"a":[1,2]}}"#).unwrap();
        assert_eq!(record.value, r#"{"a":[1,2]}"#);
    }

    #[test]
    fn named_fields_keep_their_text() {
        let line = r#"{"z": 1.10, "id": 123456789012345678901, "name": "\u00e9", "none": null, "two": 1, "two": 2}"#;
        let read = |key, value| parse_by_name(line.as_bytes(), key, value).map(|record| [record.key, record.value]);
        assert_eq!(read("id", None).unwrap(), ["123456789012345678901", line]);
        assert_eq!(read("name", Some("z")).unwrap(), ["é", "1.10"]);
        for (key, value, why) in [("none", None, "neither"), ("two", None, "duplicate"), ("id", Some("x"), "no field")]
        {
            assert!(read(key, value).unwrap_err().to_string().contains(why), "{why}");
        }
        assert!(parse_by_name(br#"{"id":1}{"id":2}"#, "id", None).unwrap_err().to_string().contains("trailing"));
        assert!(parse(line.as_bytes()).unwrap_err().to_string().contains("--key-column"));
    }

    #[test]
    fn errors_explain_malformed_lines() {
        for (line, why) in [
            (&b""[..], "not a JSON object"),
            (b"[\"k\",null,\"v\"]", "not a JSON object"),
            (br#"{"key":"k","key_tuple":"(7)","value":"v"}"#, "both"),
            (br#"{"key_tuple":"k","value":"v"}"#, "not a tuple"),
            (b"{", "invalid JSON record"),
            (b"{\"key\":\"k\"}", "set \"value\" or \"value_base64\""),
            (b"{\"key\":1,\"value\":\"v\"}", "expected a string"),
            (b"{\"key\":\"\",\"value\":\"v\"}", "the key is empty"),
            (b"{\"key\":\"k\",\"key_base64\":\"Zg==\",\"value\":\"v\"}", "both"),
            (b"{\"key\":\"k\",\"value_base64\":\"Z\"}", "not base64"),
            (b"{\"key\":\"k\",\"value\":\"v\",\"ttl\":1}", "unknown field `ttl`"),
            (b"{\"key\":\"\xff\"}", "not UTF-8 at byte 8"),
        ] {
            let error = parse(line).unwrap_err().to_string();
            assert!(error.contains(why), "{error}");
        }
    }
}

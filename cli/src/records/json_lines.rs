//! JSON Lines format: one JSON object per line.
//!
//! The fields `key` and `value` hold text. The fields `key_base64` and `value_base64` hold binary data. A value that
//! expires has `expires_at_ms`. If `value` is a number, an object or `null`, its JSON text is stored verbatim.
//! A tuple key has its readable form in `key_tuple`.
//!
//! In any other file, the user names the fields of the key. No number is parsed, so none is rounded.

use super::{KeyTemplate, KeyValueRecord, ParsedRecord, quoted_names};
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

/// An error names at most so many fields.
const LISTED_FIELDS: usize = 100;
const NO_COMMENTS: &str = "JSON has no comments; remove them";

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

impl<'a> Fields<'a> {
    /// Returns the fields of an object. The elements of an array have their indexes as names.
    fn of(value: &'a RawValue) -> Option<Self> {
        let Ok(elements) = serde_json::from_str::<Vec<&RawValue>>(value.get()) else {
            return serde_json::from_str(value.get()).ok();
        };
        Some(Fields((0_u64..).map(|index| index.to_string()).zip(elements).collect()))
    }

    /// Returns the field with this name. If there is none, dots separate the names of nested fields.
    fn get(&self, wanted: &str) -> anyhow::Result<&'a RawValue> {
        if self.0.is_empty() {
            bail!("no field {wanted:?}, nor any other");
        }
        let ends = wanted.rmatch_indices('.').map(|(dot, _)| dot);
        for end in [wanted.len()].into_iter().chain(ends) {
            let (outer, rest) = wanted.split_at(end);
            let mut found = self.0.iter().filter(|(name, _)| name == outer);
            let Some((_, value)) = found.next() else { continue };
            if found.next().is_some() {
                bail!("duplicate field {outer:?}");
            }
            let Some(inner) = rest.strip_prefix('.') else { return Ok(value) };
            let Some(fields) = Fields::of(value) else {
                bail!("{outer:?} is {:.40}, which has no fields", value.get())
            };
            return fields.get(inner).map_err(|why| anyhow!("in {outer:?}: {why}"));
        }
        bail!("no field {wanted:?} among {}", quoted_names(self.0.iter().take(LISTED_FIELDS).map(|(name, _)| name)))
    }

    /// Returns the text of a field for a key.
    fn key_text(&self, name: &str) -> anyhow::Result<String> {
        let value = self.get(name)?;
        if value.get().starts_with(|first: char| matches!(first, '"' | '-' | '0'..='9' | 't' | 'f')) {
            return value_text(value);
        }
        let inner = Fields::of(value).and_then(|fields| fields.0.into_iter().next());
        let remedy = inner.map(|(inner, _)| format!("; name a nested field, such as <{name}.{inner}>"));
        bail!(
            "the key in {name:?} is {:.40}, neither a string, a number nor a boolean{}",
            value.get(),
            remedy.unwrap_or_default()
        )
    }
}

fn is_comment(text: &[u8]) -> bool {
    matches!(text, [b'#', ..] | [b'/', b'/' | b'*', ..])
}

fn parse_object<'a, T: Deserialize<'a>>(line: &'a [u8]) -> anyhow::Result<T> {
    let text = std::str::from_utf8(line).map_err(|error| anyhow!("not UTF-8 at byte {}", error.valid_up_to()))?;
    // Reject anything but a JSON object here, because serde would also accept an array of the field values.
    if !text.trim_start().starts_with('{') {
        if is_comment(line.trim_ascii_start()) {
            bail!(NO_COMMENTS);
        }
        bail!("not a JSON object; the file must have one object per line, or be one array of objects");
    }

    serde_json::from_str(text).map_err(|error| {
        if error.is_syntax() && line.get(error.column().saturating_sub(1)..).is_some_and(is_comment) {
            return anyhow!(NO_COMMENTS);
        }
        let why = error.to_string().replace(" at line 1 column ", " at byte ");
        let remedy = if error.is_data() {
            "name the key's fields with --key"
        } else {
            "write one object per line, or one array of objects"
        };
        anyhow!("invalid JSON record: {why}; {remedy}")
    })
}

/// Parses any object. Without `value_field`, the value is the line itself.
pub(super) fn parse_by_name(line: &[u8], key: &KeyTemplate, value_field: Option<&str>) -> ParsedRecord {
    let fields: Fields = parse_object(line)?;
    let key = key.fill(|name| fields.key_text(name))?;
    let value = match value_field {
        Some(name) => value_text(fields.get(name)?)?.into_bytes(),
        None => line.trim_ascii().to_vec(),
    };
    KeyValueRecord::checked(key, value, 0)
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
        let read = |key, value| {
            parse_by_name(line.as_bytes(), &KeyTemplate::of_field(key), value).map(|record| [record.key, record.value])
        };
        assert_eq!(read("id", None).unwrap(), ["123456789012345678901", line]);
        let flag = parse_by_name(br#"{"on":false}"#, &KeyTemplate::parse(r#"("<on>"::bool)"#).unwrap(), None);
        assert_eq!(flag.unwrap().key, fulcrum_client::IntoBytes::into_bytes((false,)));
        assert_eq!(read("name", Some("z")).unwrap(), ["é", "1.10"]);
        for (key, value, why) in [("none", None, "neither"), ("two", None, "duplicate"), ("id", Some("x"), "no field")]
        {
            assert!(read(key, value).unwrap_err().to_string().contains(why), "{why}");
        }
        assert!(
            parse_by_name(br#"{"id":1}{"id":2}"#, &KeyTemplate::of_field("id"), None)
                .unwrap_err()
                .to_string()
                .contains("trailing")
        );
        assert!(parse(line.as_bytes()).unwrap_err().to_string().contains("--key"));
    }

    #[test]
    fn dots_select_nested_fields() {
        let line = br#"{"_id":{"$oid":"5f"},"a":{"b":0},"a.b":1,"c.d":{"e":[2,{"f":"3"}]},"n":null}"#;
        let read = |key| parse_by_name(line, &KeyTemplate::parse(key).unwrap(), Some("c.d.e.0"));
        let record = read("u/<_id.$oid>/<a.b>/<c.d.e.1.f>").unwrap();
        assert_eq!([record.key, record.value], ["u/5f/1/3", "2"]);
        for (key, why) in [
            ("<_id>", "such as <_id.$oid>"),
            ("<_id.oid>", r#"in "_id": no field "oid" among "$oid""#),
            ("<n.x>", r#""n" is null"#),
            ("<a.b>/<n>", r#"the key in "n" is null"#),
        ] {
            assert!(read(key).unwrap_err().to_string().contains(why), "{key}");
        }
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

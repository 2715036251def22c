//! The syntax of `fulcrum import --key`: a key in its readable form, with `<name>` in the place of each field.
//!
//! | template | key |
//! | --- | --- |
//! | `user/<_id.$oid>` | `user/50b5` |
//! | `("order", {"<customer>"}, <id>)` | `("order", {"ada"}, 7)` |
//! | `("score", "<points>"::float)` | `("score", "9.5"::float)` |
//!
//! In a tuple, a field without quotes is an integer. One between quotes is text, unless a type follows. The data never
//! decides the type, because one column would then give parts of several types.
//! Angle brackets leave the braces to partition keys.

use crate::key::parse_tuple;
use anyhow::{Context, anyhow, bail};
use serde_json::Value;

const EXAMPLES: &str = r#"'user/<id>' or '("order", <id>, "<name>")'"#;

/// Describes how the fields of a row form its key.
#[derive(Clone, Debug)]
pub struct KeyTemplate {
    fields: Vec<KeyField>,
    /// The text after the last field.
    suffix: String,
    is_tuple: bool,
}

/// A field in a template.
#[derive(Clone, Debug)]
struct KeyField {
    /// The text between the previous field and this one.
    prefix: String,
    name: String,
    /// Whether the name is a number without quotes, which can mean the position of a column.
    is_position: bool,
    is_integer: bool,
}

impl KeyTemplate {
    /// Parses a template. `<<` stands for `<`, and a name can be a JSON string.
    pub(crate) fn parse(template: &str) -> anyhow::Result<Self> {
        let is_tuple = template.trim_start().starts_with('(');
        let mut rest = if is_tuple { template.trim() } else { template };
        let mut fields = Vec::new();
        let mut text = String::new();
        let mut is_in_string = false;
        while let Some((before, after)) = rest.split_once('<') {
            text.push_str(before);
            if let Some(after) = after.strip_prefix('<') {
                text.push('<');
                rest = after;
                continue;
            }
            let name;
            (name, rest) =
                split_name(after).context("a field lacks its name or its >; write << for the character <")?;
            is_in_string ^= text.replace(r"\\", "").replace(r#"\""#, "").matches('"').count() % 2 == 1;
            let is_position = is_number(&name) && !after.starts_with('"');
            let prefix = std::mem::take(&mut text);
            fields.push(KeyField { prefix, name, is_position, is_integer: is_tuple && !is_in_string });
        }
        if fields.is_empty() {
            bail!("all rows would get this one key; name their fields in angle brackets, as in {EXAMPLES}");
        }

        let template = KeyTemplate { fields, suffix: text + rest, is_tuple };
        if is_tuple && parse_tuple(&template.sample()).is_err() {
            bail!(
                r#"not a tuple such as ("order", {{"<customer>"}}, <id>, "<at>"::time), with at most one part in braces"#
            );
        }
        Ok(template)
    }

    /// Returns the template with 0 in each field. It omits the types, because no text is valid for all of them.
    fn sample(&self) -> String {
        let texts: Vec<&str> = self.fields.iter().map(|field| field.prefix.as_str()).chain([&*self.suffix]).collect();
        let types = ["float", "bool", "uuid", "time"];
        types.iter().fold(texts.join("0"), |text, name| text.replace(&format!("\"::{name}"), "\""))
    }

    /// Returns the template `<name>`.
    pub(super) fn of_field(name: &str) -> Self {
        let field =
            KeyField { prefix: String::new(), name: name.to_owned(), is_position: is_number(name), is_integer: false };
        KeyTemplate { fields: vec![field], suffix: String::new(), is_tuple: false }
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.fields.iter().map(|field| field.name.as_str())
    }

    /// Returns the first name that can mean the position of a column.
    pub(super) fn position(&self) -> Option<&str> {
        self.fields.iter().find(|field| field.is_position).map(|field| field.name.as_str())
    }

    /// Returns whether the key is one field without further text.
    pub(super) fn is_one_field(&self) -> bool {
        matches!(&self.fields[..], [field] if field.prefix.is_empty()) && self.suffix.is_empty()
    }

    /// Returns what to do if rows get the same key.
    pub(super) fn remedy_for_repeats(&self) -> &'static str {
        if self.is_tuple || self.fields.len() == 1 {
            return "to keep all, name more fields in --key";
        }
        "to keep all, name more fields in --key, or use a tuple, because different fields can join to the same text"
    }

    /// Returns the key of a row. `text_of` returns the text of the field with this name.
    pub(super) fn fill<T: AsRef<str>>(&self, text_of: impl Fn(&str) -> anyhow::Result<T>) -> anyhow::Result<Vec<u8>> {
        let mut key = String::new();
        let mut is_empty = true;
        for KeyField { prefix, name, is_integer, .. } in &self.fields {
            let text = text_of(name)?;
            let text = text.as_ref();
            if *is_integer && !text.parse().is_ok_and(|number: i64| number.to_string() == text) {
                bail!(
                    "{name:?} is \"{text:.40}\", but the key needs an integer of 64 bits without leading zeros; for \
                     text, put quotes around its angle brackets in --key; for a float, also add ::float after them"
                );
            }
            is_empty &= text.is_empty();
            key.push_str(prefix);
            if self.is_tuple {
                // The escapes of JSON keep a field from ending its part.
                let quoted = Value::from(text).to_string();
                key.push_str(&quoted[1..quoted.len() - 1]);
            } else {
                key.push_str(text);
            }
        }
        if is_empty {
            bail!("the key is empty: the row has no text in {}", super::quoted_names(self.names()));
        }
        key.push_str(&self.suffix);
        if self.is_tuple { parse_tuple(&key).map_err(|why| anyhow!("the key is {why}")) } else { Ok(key.into()) }
    }
}

/// Splits the text after `<` into the name and the text after `>`.
fn split_name(text: &str) -> Option<(String, &str)> {
    if !text.starts_with('"') {
        let (name, rest) = text.split_once('>').filter(|(name, _)| !name.is_empty())?;
        return Some((name.to_owned(), rest));
    }
    let mut strings = serde_json::Deserializer::from_str(text).into_iter();
    let name = strings.next()?.ok()?;
    Some((name, text[strings.byte_offset()..].strip_prefix('>')?))
}

fn is_number(name: &str) -> bool {
    name.parse::<i64>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_client::{Float, IntoBytes, Partition, Timestamp, Uuid};

    /// Fills the template with a row in which each field contains its name.
    fn key(template: &str) -> anyhow::Result<Vec<u8>> {
        KeyTemplate::parse(template)?.fill(|name| Ok(name.to_owned()))
    }

    #[test]
    fn a_name_can_have_any_character() {
        assert_eq!(key(r#"{<a.b>}/<first {name}>:<"x>\"y"><<>"#).unwrap(), br#"{a.b}/first {name}:x>"y<>"#);
    }

    #[test]
    fn tuples_equal_those_of_the_packages_and_sort_by_number() {
        let expected = ("o\"", Partition("ada"), -7, "v-7", "\\", 10).into_bytes();
        assert_eq!(key(r#"("o\"", {"<ada>"}, <-7>, "v-<7>", "\\", <10>)"#).unwrap(), expected);
        assert!(key("(<9>)").unwrap() < key("(<10>)").unwrap());
    }

    #[test]
    fn a_type_after_the_quotes_converts_a_field() {
        let id = "0194b6a0-5c00-7000-8000-00000000002a";
        let template = format!(r#"({{"<{id}>"::uuid}}, "<10>"::float, "<t>"::bool, "<1970-01-01>T00:00:00Z"::time)"#);
        let time = Timestamp::new(std::time::UNIX_EPOCH).unwrap();
        let expected = (Partition(id.parse::<Uuid>().unwrap()), Float::new(10.0).unwrap(), true, time);
        assert_eq!(key(&template).unwrap(), expected.into_bytes());
        assert!(key(r#"("<2027-01-31 12:00:00>"::time)"#).unwrap_err().to_string().contains("a zone"));
        for template in [r#"("<a>"::date)"#, "(<a>::float)"] {
            assert!(KeyTemplate::parse(template).unwrap_err().to_string().contains("not a tuple"), "{template}");
        }
    }

    #[test]
    fn a_field_cannot_add_parts_to_a_tuple() {
        let text = "a\", {\"b\"}, \"\\\0";
        assert_eq!(KeyTemplate::parse(r#"("<x>")"#).unwrap().fill(|_| Ok(text)).unwrap(), (text,).into_bytes());
        for name in ["1, 2", "007", "+7", "1.0", "0x00", "9223372036854775808", "ada"] {
            assert!(key(&format!("(<{name}>)")).unwrap_err().to_string().contains("needs an integer"), "{name}");
        }
    }

    #[test]
    fn a_prefix_does_not_hide_an_empty_key() {
        let error = KeyTemplate::parse("user/<id>").unwrap().fill(|_| Ok("")).unwrap_err();
        assert_eq!(error.to_string(), r#"the key is empty: the row has no text in "id""#);
    }

    #[test]
    fn errors_explain_malformed_templates() {
        for (templates, why) in [
            (&["", "id", "user/{id}", "<<id>"][..], "angle brackets"),
            (&["<id", "<>", r#"<"id>"#, r#"<"a"b>"#], "lacks its name or its >"),
            (&["(order, <id>)", "(<a>, <b>", "('a', <b>)", "({<a>}, {<b>})", "(<a><b>)"], "not a tuple"),
        ] {
            for template in templates {
                assert!(KeyTemplate::parse(template).unwrap_err().to_string().contains(why), "{template}");
            }
        }
    }
}

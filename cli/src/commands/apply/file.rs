//! Reads and validates the file of `fulcrum apply`.

use crate::args::{set_option, show_option};
use crate::exit::{CliError, OrFail};
use crate::text_input;
use anyhow::{anyhow, bail};
use fulcrum_cluster::keyspace::{OPTIONS, validate_name};
use fulcrum_cluster::{KeyspaceOptions, KeyspaceSpec};
use fulcrum_server::messages::toml_error;
use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    keyspaces: UniqueMap<UniqueMap<Value>>,
}

/// A map that rejects a repeated name. A plain map would keep only the last entry of a JSON object.
struct UniqueMap<V>(BTreeMap<String, V>);

impl<'de, V: Deserialize<'de>> Visitor<'de> for UniqueMap<V> {
    type Value = Self;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a map")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(name) = map.next_key::<String>()? {
            if self.0.contains_key(&name) {
                return Err(A::Error::custom(format!("duplicate key `{name}`")));
            }
            self.0.insert(name, map.next_value()?);
        }
        Ok(self)
    }
}

impl<'de, V: Deserialize<'de>> Deserialize<'de> for UniqueMap<V> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(UniqueMap(BTreeMap::new()))
    }
}

/// One keyspace of the file.
#[derive(Debug)]
pub(crate) struct Declaration {
    pub name: String,
    /// The options that the file sets.
    pub spec: KeyspaceSpec,
    /// The options of a new keyspace: `spec` with the defaults.
    pub options: KeyspaceOptions,
}

impl Declaration {
    /// Whether the file sets this option.
    pub fn sets(&self, name: &str) -> bool {
        OPTIONS.iter().any(|option| option.name == name && show_option(&self.spec, option).is_some())
    }

    /// The part of `spec` that `fulcrum keyspace alter` accepts.
    pub fn alteration(&self) -> KeyspaceSpec {
        self.spec.clone().changeable()
    }
}

/// Reads a file, or standard input if `path` is `-`.
pub(crate) fn read(path: &Path) -> Result<Vec<Declaration>, CliError> {
    let (name, text) = match path.to_str() {
        Some("-") => {
            ("standard input".to_owned(), text_input::decode(std::io::stdin()).and_then(std::io::read_to_string))
        }
        _ => (path.display().to_string(), text_input::read(path)),
    };
    let text = text.or_fail(format!("cannot read {name}"))?;
    parse(&text).map_err(|why| CliError::usage(format!("{name} is invalid; nothing was applied"), why))
}

/// Parses JSON if the text starts with `{`, and otherwise TOML. Each keyspace must be valid in an empty cluster.
pub(super) fn parse(text: &str) -> anyhow::Result<Vec<Declaration>> {
    let file: File = if text.trim_start().starts_with('{') {
        serde_json::from_str(text)?
    } else {
        toml::from_str(text).map_err(|error| anyhow!(toml_error(text, &error)))?
    };

    let mut declarations = Vec::new();
    for (name, UniqueMap(values)) in file.keyspaces.0 {
        validate_name(&name)?;
        let spec = parse_options(values).map_err(|why| anyhow!("keyspace '{name}': {why}"))?;
        let options = spec.resolve().map_err(|error| anyhow!("keyspace '{name}': {error}"))?;
        declarations.push(Declaration { name, spec, options });
    }
    Ok(declarations)
}

/// Reads each value by the rules of its flag. A null omits the option. The zones can also be a list.
fn parse_options(values: BTreeMap<String, Value>) -> anyhow::Result<KeyspaceSpec> {
    let mut spec = KeyspaceSpec::default();
    for (name, value) in values {
        let Some(option) = OPTIONS.iter().find(|option| option.name == name) else {
            let known = Vec::from_iter(OPTIONS.iter().map(|option| option.name)).join("`, `");
            bail!("unknown field `{name}`, expected one of `{known}`");
        };

        let text = match value {
            Value::Null => continue,
            Value::String(text) => text,
            list @ Value::Array(_) if name == "zones" => serde_json::from_value::<Vec<String>>(list)?.join(","),
            other => other.to_string(),
        };
        set_option(&mut spec, option, &text).map_err(|why| anyhow!("{name}: {why}"))?;
    }
    Ok(spec)
}

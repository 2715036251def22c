//! Reads and validates the file of `fulcrum apply`.

use crate::args::KeyspaceOptionArgs;
use crate::commands::keyspace;
use crate::exit::{CliError, OrFail};
use fulcrum_cluster::keyspace::validate_name;
use fulcrum_cluster::{KeyspaceOptions, KeyspaceSpec};
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::Path;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    keyspaces: BTreeMap<String, KeyspaceOptionArgs>,
}

/// One keyspace of the file.
#[derive(Debug)]
pub(super) struct Declaration {
    pub name: String,
    /// The options that the file sets.
    pub spec: KeyspaceSpec,
    /// The options of a new keyspace: `spec` with the defaults.
    pub options: KeyspaceOptions,
    /// `spec` by the names of the options. An omitted option is null.
    by_name: Value,
}

impl Declaration {
    /// Whether the file sets this option.
    pub fn sets(&self, option: &str) -> bool {
        !self.by_name[option].is_null()
    }

    /// The part of `spec` that `fulcrum keyspace alter` accepts.
    pub fn alteration(&self) -> KeyspaceSpec {
        let spec = self.spec.clone();
        KeyspaceSpec {
            mode: spec.mode,
            replication_factor: spec.replication_factor,
            default_level: spec.default_level,
            min_in_sync: spec.min_in_sync,
            wait_after_restart: spec.wait_after_restart,
            primary_zone: spec.primary_zone,
            max_groups: spec.max_groups,
            history: spec.history,
            history_bytes: spec.history_bytes,
            ..KeyspaceSpec::default()
        }
    }
}

/// Reads a file, or standard input if `path` is `-`.
pub(super) fn read(path: &Path) -> Result<Vec<Declaration>, CliError> {
    let (name, text) = match path.to_str() {
        Some("-") => ("standard input".to_owned(), std::io::read_to_string(std::io::stdin())),
        _ => (path.display().to_string(), std::fs::read_to_string(path)),
    };
    let text = text.or_fail(format!("cannot read {name}"))?;
    parse(&text).map_err(|why| CliError::usage(format!("{name} is invalid; nothing was applied"), why.trim_end()))
}

/// Parses JSON if the text starts with `{`, and otherwise TOML. Each keyspace must be valid in an empty cluster.
pub(super) fn parse(text: &str) -> Result<Vec<Declaration>, String> {
    let file: File = if text.trim_start().starts_with('{') {
        serde_json::from_str(text).map_err(|error| error.to_string())?
    } else {
        toml::from_str(text).map_err(|error| error.to_string())?
    };

    let mut declarations = Vec::new();
    for (name, args) in file.keyspaces {
        validate_name(&name).map_err(|error| error.to_string())?;
        let spec = keyspace::spec(&args);
        let options = spec.resolve().map_err(|error| format!("keyspace '{name}': {error}"))?;
        declarations.push(Declaration { name, spec, options, by_name: json!(args) });
    }
    Ok(declarations)
}

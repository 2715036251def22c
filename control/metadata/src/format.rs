//! Stored form of the values of [`ClusterStore`](super::ClusterStore): derived JSON with a format number.
//!
//! The names of fields are part of the format, and durations are in milliseconds. `testdata/` has one value of each
//! kind. A change that older processes cannot read needs a new cluster version and a new [`FORMAT`].

use super::KeyValue;
use super::store_error::StoreError;
use crate::TokenTable;
use bytes::Bytes;
use fulcrum_cluster::map::MapError;
use fulcrum_types::{ConfigVersion, GroupConfiguration, Release};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};

const FORMAT: u32 = 3;

/// A value with the number of its format.
#[derive(Serialize, Deserialize)]
struct Envelope<T> {
    format: u32,
    value: Option<T>,
}

/// A running process. Every release must be able to read this value, so later releases may only add fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Process {
    /// The id of a node, or the kind and address of another process.
    pub name: String,
    /// The release of its program.
    pub release: Release,
}

/// Encodes a value, and checks that it decodes again. An undecodable value in the store could not be read or changed.
pub(super) fn encode<T: Serialize + DeserializeOwned>(key: &str, value: &T) -> Result<Bytes, StoreError> {
    let unstorable = |why: String| MapError::Unstorable(format!("cannot store metadata key {key}: {why}"));
    let stored = Envelope { format: FORMAT, value: Some(value) };
    let bytes = serde_json::to_vec(&stored).map_err(|error| unstorable(error.to_string()))?;
    decode::<T>(key, &bytes).map_err(|error| unstorable(reason_of(error)))?;
    Ok(bytes.into())
}

pub(super) fn decode<T: DeserializeOwned>(key: &str, bytes: &[u8]) -> Result<T, StoreError> {
    let found = parse::<IgnoredAny>(key, bytes)?.format;
    if found > FORMAT {
        return Err(StoreError::NewerFormat { key: key.to_owned(), found, supported: FORMAT });
    }
    parse(key, bytes)?.value.ok_or_else(|| corrupt(key, "the field `value` is missing"))
}

fn parse<T: DeserializeOwned>(key: &str, bytes: &[u8]) -> Result<Envelope<T>, StoreError> {
    serde_json::from_slice(bytes).map_err(|error| corrupt(key, error))
}

/// Returns why a value is unreadable, without the advice to restore the store.
pub(super) fn reason_of(error: StoreError) -> String {
    match error {
        StoreError::Corrupt { detail, .. } => detail,
        other => other.to_string(),
    }
}

pub(super) fn corrupt(key: &str, detail: impl ToString) -> StoreError {
    StoreError::Corrupt { key: key.to_owned(), detail: detail.to_string() }
}

/// Decodes a stored configuration. `revision` is the revision of its key.
fn decode_configuration(key: &str, bytes: &[u8], revision: ConfigVersion) -> Result<GroupConfiguration, StoreError> {
    Ok(decode::<GroupConfiguration>(key, bytes)?.stored_in(revision))
}

pub(super) fn configuration_from(found: &KeyValue) -> Result<GroupConfiguration, StoreError> {
    decode_configuration(&found.key, &found.value, ConfigVersion(found.mod_revision.0))
}

pub(super) fn tokens_from(found: &KeyValue) -> Result<TokenTable, StoreError> {
    Ok(TokenTable { revision: found.mod_revision, tokens: decode(&found.key, &found.value)? })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::TokenRecord;
    use crate::stored_map::Part;
    use fulcrum_api::secret::TokenId;
    use fulcrum_placement::PlacementTimeouts;
    use fulcrum_types::{Epoch, ModeChange};
    use std::collections::BTreeMap;

    type Tokens = BTreeMap<TokenId, TokenRecord>;
    const CONFIGURATION: &str = include_str!("../testdata/configuration.json");
    const TOKENS: &str = include_str!("../testdata/tokens.json");

    /// Decodes a golden file and encodes the value again. In the file, `SLOTS` stands for 1,024 positions.
    fn assert_golden<T: Serialize + DeserializeOwned>(file: &str) {
        let golden = file.split_whitespace().collect::<String>().replace(r#""SLOTS""#, &["0,1"; 512].join(","));
        let value: T = decode("key", golden.as_bytes()).unwrap();
        assert_eq!(encode("key", &value).unwrap(), golden);
        for length in 0..golden.len() {
            assert!(decode::<T>("key", &golden.as_bytes()[..length]).is_err());
        }
    }

    #[test]
    fn values_match_the_golden_files() {
        assert_golden::<GroupConfiguration>(CONFIGURATION);
        assert_golden::<Tokens>(TOKENS);
        assert_golden::<PlacementTimeouts>(include_str!("../testdata/placement.json"));
        assert_golden::<fulcrum_cluster::ClusterMap>(include_str!("../testdata/head.json"));
        assert_golden::<crate::Process>(include_str!("../testdata/process.json"));
        assert_golden::<Part>(include_str!("../testdata/part.json"));
    }

    /// The stored form omits these fields while they are unset, so `part.json` lacks them.
    #[test]
    fn optional_fields_match_the_golden_file() {
        let part: serde_json::Value = serde_json::from_str(include_str!("../testdata/part.json")).unwrap();
        let mut unset = part["value"]["keyspace"].clone();
        unset["slots"][1] = vec![0; 1024].into();
        let mut keyspace = fulcrum_cluster::Keyspace::deserialize(&unset).unwrap();
        keyspace.options.zones = "eu-a,us-*".parse().unwrap();
        keyspace.options.primary_zone = Some("eu-a".into());
        keyspace.options.history = std::time::Duration::from_secs(1);
        keyspace.options.history_bytes = 2;
        keyspace.options.max_bytes = 3;
        keyspace.former_nodes.insert(fulcrum_types::NodeId(4));
        keyspace.initial_cluster_version = Some(fulcrum_types::ClusterVersion::SECOND);

        let set = serde_json::to_value(&keyspace).unwrap();
        let mut golden = fulcrum_test_support::encodings::Encodings::default();
        for object in ["", "/options"] {
            for (name, value) in set.pointer(object).unwrap().as_object().unwrap() {
                if unset.pointer(object).unwrap().get(name).is_none() {
                    golden = golden.with_text(&format!("keyspace{object}/{name}"), &value.to_string());
                }
            }
        }
        golden.assert_golden(env!("CARGO_MANIFEST_DIR"), "optional-fields");
    }

    #[test]
    fn a_voting_group_keeps_its_version_and_other_groups_take_the_revision() {
        let voting = decode_configuration("g1", CONFIGURATION.as_bytes(), ConfigVersion(9)).unwrap();
        assert_eq!((voting.version, voting.store_version()), (ConfigVersion::first_of(Epoch(3)), ConfigVersion(9)));
        let bytes = encode("g1", &GroupConfiguration::default()).unwrap();
        assert_eq!(decode_configuration("g1", &bytes, ConfigVersion(9)).unwrap().version, ConfigVersion(9));
    }

    #[test]
    fn every_write_raises_the_version_of_a_group_that_has_left_raft() {
        let stored_at = |config: &GroupConfiguration, revision| {
            let bytes = encode("g1", config).unwrap();
            let read = decode_configuration("g1", &bytes, ConfigVersion(revision)).unwrap();
            assert_eq!(read, config.clone().stored_in(ConfigVersion(revision)));
            read
        };
        let frozen = GroupConfiguration {
            version: ConfigVersion::first_of(Epoch(1)).next(),
            epoch: Epoch(1),
            leaving_votes: true,
            ..GroupConfiguration::default()
        };
        let frozen = stored_at(&frozen, 500);
        let to = fulcrum_types::Mode::Sync;
        let proposal = GroupConfiguration {
            mode_change: Some(ModeChange { number: 1, to }),
            leaving_votes: false,
            ..frozen.clone()
        };
        let first = stored_at(&proposal, 501);
        let second = stored_at(&first, 900);
        assert!(frozen.is_voting() && first.has_left_votes() && !second.is_voting());
        assert!(frozen.version < first.version && first.version < second.version);
        assert!(second.version < ConfigVersion::first_of(Epoch(2)));
        assert_eq!(second.store_version(), ConfigVersion(900));
    }

    #[test]
    fn a_token_with_an_invalid_hash_or_right_is_rejected() {
        for (valid, invalid) in [("0a0a", "xx"), ("orders:read", "orders:fly")] {
            assert!(decode::<Tokens>("tokens", TOKENS.replace(valid, invalid).as_bytes()).is_err());
        }
    }

    #[test]
    fn errors_about_unreadable_values_name_the_key() {
        let newer = decode_configuration("g1", br#"{"format":4,"quorums":[]}"#, ConfigVersion(1)).unwrap_err();
        assert!(matches!(newer, StoreError::NewerFormat { found: 4, supported: 3, .. }));
        let unknown_field = CONFIGURATION.replace("primary", "leader");
        for bad in ["", "{}", "[]", r#"{"format":3}"#, &unknown_field, "\u{0}"] {
            let error = decode_configuration("the-group", bad.as_bytes(), ConfigVersion(1)).unwrap_err();
            assert!(error.to_string().contains("the-group"), "{error}");
        }
    }
}
